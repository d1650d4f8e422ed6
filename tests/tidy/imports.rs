//! Enforces the import rules inside a crate. `crates` checks those between crates.

use crate::assert_none;
use crate::source::{code_of, rust_files};

/// The layers of `durable`, highest first. A module may import only from lower layers.
const DURABLE_LAYERS: &[&str] = &[
    "engine api",
    "api",
    "streams",
    "transaction locks",
    "groups",
    "dlq traces messages stats retention expiry spool kv timers",
    "state permissions",
    "queue",
    "cache query admin",
    "status",
    "disk_reserve",
    "storage",
    "meter queue_meter last_writes clock",
    "types failures",
    "replay_order",
];

/// The layers of `server`, likewise.
const SERVER_LAYERS: &[&str] = &[
    "lifecycle testing",
    "request",
    "routing",
    "system dashboard",
    "monitoring",
    "core EngineHandle ShardCore",
    "status notifiers Status",
];

/// The layers of `ephemeral`, likewise.
const EPHEMERAL_LAYERS: &[&str] = &["shard", "api registry routing", "types"];

/// The layers of a shard, likewise. `store` lies below `event`, so it cannot reply. The commands
/// lie above `Shard` because they import it, to define its methods.
const SHARD_LAYERS: &[&str] = &[
    "admin due invariants pop push reclaim",
    "Shard",
    "lookup",
    "delivery",
    "event Effect QueueEvent",
    "store Statistics",
    "queue",
    "partition",
    "collections settings ShardSettings",
    "keys",
];

/// The layers of `cli`, likewise.
const CLI_LAYERS: &[&str] = &[
    "invocation",
    "command",
    "groups",
    "admin backup bench connections cpus pop request_reply services status token top",
    "queues messages",
    "lookup producer",
    "activity backup_database",
    "bridge client listing",
    "backup_tools input output",
    "allocator args json signals",
    "token_file",
    "CliError CliResult with_host",
];

/// The first entry that contains both modules decides.
const LAYERS: [(&str, &[&str]); 5] = [
    ("cli", CLI_LAYERS),
    ("durable", DURABLE_LAYERS),
    ("server", SERVER_LAYERS),
    ("ephemeral::shard", SHARD_LAYERS),
    ("ephemeral", EPHEMERAL_LAYERS),
];

/// Further rules: the first module imports nothing from the second, apart from its own items.
const FORBIDDEN: &[(&str, &str)] = &[("ephemeral::shard", "ephemeral::api")];

/// Imports that are allowed despite the rules above.
const EXCEPTIONS: &[(&str, &str)] = &[
    // Commands carry admin operations.
    ("durable::types", "durable::admin::AdminOp"),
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
    if EXCEPTIONS.iter().any(|(from, to)| is_within(module, from) && is_within(path, to)) {
        return true;
    }

    if FORBIDDEN
        .iter()
        .any(|(from, to)| is_within(module, from) && is_within(path, to) && !is_within(path, from))
    {
        return false;
    }
    for (parent, layers) in LAYERS {
        if let Some((from, high)) = layer(parent, layers, module)
            && let Some((to, low)) = layer(parent, layers, path)
        {
            return from == to || high < low;
        }
    }
    true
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
            "crate" => path.truncate(1),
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

/// The absolute form of every `crate::` and `super::` path in a module's code. Modules and paths
/// start with the crate's folder.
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
        if module.ends_with("::lib") || module.ends_with("_test") || module.contains("::tests") {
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

/// Logic and SQL stay independent of the protocol. Admin operations build their own responses, and
/// the durable engine checks ids against scopes, which are plain data.
#[test]
fn only_api_modules_use_the_protocol_crates() {
    let mut violations = Vec::new();
    for file in rust_files() {
        let is_feature = ["src/durable/", "src/ephemeral/", "src/messaging/", "src/catalog/"]
            .iter()
            .any(|folder| file.path.starts_with(folder));
        let is_exempt = ["/api/", "/api.rs", "/permissions/", "/session/", "/tests", "_test.rs"]
            .iter()
            .any(|part| file.path.contains(part));
        if !is_feature || is_exempt {
            continue;
        }
        let mut code =
            file.code().replace("queen_api::JsonResponse", "").replace("queen_api::Failure", "");
        for name in ["queen_auth::Action", "queen_auth::Pattern", "queen_auth::Scope"] {
            code = code.replace(name, "");
        }
        let code = code.split("mod tests {").next().unwrap_or_default();
        let used = ["queen_api", "queen_auth", "queen_http"]
            .into_iter()
            .filter(|name| code.contains(name));
        violations.extend(used.map(|name| format!("{}: {name}", file.path)));
    }
    assert_none("forbidden outside an api module", &violations);
}

#[test]
fn catalog_uses_only_the_shared_state_of_ephemeral() {
    for file in rust_files().into_iter().filter(|file| file.path.starts_with("src/catalog/")) {
        for path in file.code().split("queen_ephemeral::").skip(1) {
            assert!(path.starts_with("types") || path.starts_with("registry"), "{}", file.path);
        }
    }
}

#[test]
fn nested_and_relative_paths_are_resolved() {
    let code = code_of(
        "use crate::{http, a::{self, B as C,}}; use super::super::d; my_crate::no(); // crate::e",
    );
    assert_eq!(imported_paths("x::y::z", &code), ["x::http", "x::a", "x::a::B", "x::d"]);
}

#[test]
fn rules_apply_to_nested_modules() {
    for (module, path, allowed) in [
        ("durable::engine", "durable::storage::Store", true),
        ("durable::storage::commit", "durable::engine", false),
        ("durable::dlq", "durable::groups", false),
        ("server::system::health", "server::request::handler", false),
        ("ephemeral::shard::pop", "ephemeral::shard::partition::Ring", true),
        ("ephemeral::shard::partition::ring", "ephemeral::shard::partition::slots", true),
        ("ephemeral::shard::partition::ring", "ephemeral::shard::Shard", false),
        ("ephemeral::shard::store::rings", "ephemeral::shard::event::Event", false),
        ("ephemeral::shard::delivery::wake", "ephemeral::shard::lookup", false),
        ("ephemeral::shard::lookup::sync", "ephemeral::shard::Shard", false),
        ("ephemeral::shard::pop", "ephemeral::api", false),
        ("ephemeral::registry", "ephemeral::shard", false),
    ] {
        assert_eq!(may_import(module, path), allowed, "{module} imports {path}");
    }
}
