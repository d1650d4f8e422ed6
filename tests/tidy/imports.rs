//! Enforces the import rules in `docs/architecture.md`.

use crate::assert_none;
use crate::source::{code_of, rust_files};

/// Each module and what it may import besides itself, `types`, `limits` and `tls`.
///
/// The longest matching row applies. A nested module also gets the imports of its top-level row,
/// and a feature's `api` module may import `api`, `http` and `auth`.
const RULES: &[(&str, &str)] = &[
    ("cli", "server config postgres"),
    (
        "server",
        "cluster catalog ephemeral durable api auth net http runtime channel postgres metrics config",
    ),
    ("cluster", "http runtime postgres"),
    ("catalog", "ephemeral::types ephemeral::registry postgres"),
    ("ephemeral", "ephemeral::types"),
    ("ephemeral::api", ""),
    ("ephemeral::shard", "ephemeral::registry ephemeral::routing"),
    ("ephemeral::registry", ""),
    ("ephemeral::routing", ""),
    ("ephemeral::types", ""),
    ("durable", "postgres metrics api::JsonResponse"),
    ("api", "http auth metrics"),
    ("net", "http runtime"),
    ("auth", "http"),
    ("channel", ""),
    ("config", ""),
    ("http", ""),
    ("limits", ""),
    ("metrics", ""),
    ("postgres", ""),
    ("runtime", ""),
    ("tls", ""),
    ("types", ""),
];

/// The layers of `durable`, highest first. A module may import only from lower layers.
const DURABLE_LAYERS: &[&str] = &[
    "engine api",
    "api",
    "streams",
    "transaction locks",
    "groups dlq traces messages stats retention expiry spool kv timers",
    "state",
    "queue",
    "cache query admin",
    "storage status",
    "meter",
    "types",
];

/// The layers of `server`, likewise.
const SERVER_LAYERS: &[&str] = &[
    "lifecycle testing",
    "request",
    "routing",
    "system",
    "core EngineHandle ShardCore",
    "status notifiers pinning CoreNotifiers Database Status",
];

/// Exceptions to the rules above: commands carry admin operations, which build their own responses.
const EXCEPTIONS: &[(&str, &str)] = &[
    ("durable::types", "durable::admin::AdminOp"),
    ("durable::types", "api::JsonResponse"),
    ("durable::admin", "api::JsonResponse"),
];

fn is_within(path: &str, module: &str) -> bool {
    path.strip_prefix(module).is_some_and(|rest| rest.is_empty() || rest.starts_with("::"))
}

/// The child of `parent` that contains a path, and its position in `layers`.
fn layer<'a>(parent: &str, layers: &[&str], path: &'a str) -> Option<(&'a str, usize)> {
    let child = path.strip_prefix(parent)?.strip_prefix("::")?;
    let name = child.split("::").next()?;
    let layer = layers.iter().position(|names| names.split(' ').any(|one| one == name));
    Some((name, layer.unwrap_or_else(|| panic!("{parent}::{name} has no layer"))))
}

fn may_import(module: &str, path: &str) -> bool {
    if EXCEPTIONS.iter().any(|(from, to)| is_within(module, from) && path == *to) {
        return true;
    }

    for (parent, layers) in [("durable", DURABLE_LAYERS), ("server", SERVER_LAYERS)] {
        if let Some((from, high)) = layer(parent, layers, module)
            && let Some((to, low)) = layer(parent, layers, path)
        {
            return from == to || high < low;
        }
    }
    let rules: Vec<_> = RULES.iter().filter(|(name, _)| is_within(module, name)).collect();
    let (own, _) = rules.last().unwrap_or_else(|| panic!("{module} has no import rule"));
    let mut allowed = vec![*own, "types", "limits", "tls"];
    allowed.extend(rules.iter().flat_map(|(_, imports)| imports.split_whitespace()));
    if module.split("::").any(|name| name == "api") {
        allowed.extend(["api", "http", "auth"]);
    }
    allowed.iter().any(|prefix| is_within(path, prefix))
}

/// Reads one path or `use` tree from the front of `code`, and adds its leaves to `paths`.
fn read_tree<'a>(code: &mut &'a str, mut path: Vec<&'a str>, paths: &mut Vec<String>) {
    loop {
        *code = code.trim_start();
        if code.starts_with('{') {
            while !code.starts_with('}') {
                *code = code[1..].trim_start();
                if !code.starts_with('}') {
                    read_tree(code, path.clone(), paths);
                    *code = code.trim_start_matches(|c| c != ',' && c != '}');
                }
            }
            *code = &code[1..];
            return;
        }
        let rest = code.trim_start_matches(is_identifier_char);
        match &code[..code.len() - rest.len()] {
            "crate" => path.clear(),
            "super" => drop(path.pop()),
            "self" | "" => {}
            name => path.push(name),
        }
        *code = rest.strip_prefix("::").unwrap_or(rest);
        if !rest.starts_with("::") {
            return paths.push(path.join("::"));
        }
    }
}

fn is_identifier_char(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

/// The absolute form of every `crate::` and `super::` path in a module's code.
fn imported_paths(module: &str, code: &str) -> Vec<String> {
    let mut paths = Vec::new();
    for (at, _) in code.match_indices("crate::").chain(code.match_indices("super::")) {
        let before = &code[..at];
        if !before.ends_with(|c| is_identifier_char(c) || c == ':') && !before.ends_with("pub(in ")
        {
            read_tree(&mut &code[at..], module.split("::").collect(), &mut paths);
        }
    }
    paths
}

#[test]
fn modules_follow_the_import_rules() {
    let mut violations = Vec::new();
    for file in rust_files() {
        let Some(name) = file.path.strip_prefix("src/") else {
            continue;
        };
        let module = name.trim_end_matches(".rs").trim_end_matches("/mod").replace('/', "::");
        // Unit tests may drive a module through a higher layer.
        if ["lib", "main"].contains(&&*module)
            || module.ends_with("_test")
            || module.contains("::tests")
        {
            continue;
        }
        let code = file.code();
        let code = code.split("mod tests {").next().unwrap_or_default();
        let forbidden =
            imported_paths(&module, code).into_iter().filter(|path| !may_import(&module, path));
        violations.extend(forbidden.map(|path| format!("{}: {path}", file.path)));
    }
    assert_none("forbidden imports", &violations);
}

#[test]
fn nested_and_relative_paths_are_resolved() {
    let code = code_of(
        "use crate::{http, a::{self, B as C,}}; use super::super::d; my_crate::no(); // crate::e",
    );
    assert_eq!(imported_paths("x::y::z", &code), ["http", "a", "a::B", "x::d"]);
}

#[test]
fn rules_apply_to_nested_modules() {
    for (module, path, allowed) in [
        ("durable::engine", "durable::storage::Store", true),
        ("durable::storage::commit", "durable::engine", false),
        ("durable::dlq", "durable::groups", false),
        ("server::system::health", "server::request::handler", false),
        ("durable::dlq::api::list", "api::Request", true),
        ("durable::dlq::replay", "api::Request", false),
        ("durable::queue", "ephemeral::types", false),
        ("ephemeral::registry", "ephemeral::shard", false),
    ] {
        assert_eq!(may_import(module, path), allowed, "{module} imports {path}");
    }
}
