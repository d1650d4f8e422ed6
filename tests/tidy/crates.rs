//! Checks the dependencies between crates against the code map in `docs/internals/architecture.md`.

use std::collections::{BTreeMap, BTreeSet};

use crate::assert_none;
use crate::source::{files, read_text};

const IO_CRATES: [&str; 10] = [
    "queen-runtime",
    "monoio",
    "glommio",
    "tokio",
    "mio",
    "io-uring",
    "queen-postgres",
    "postgres-protocol",
    "rustls",
    "ureq",
];

/// A row of the code map.
struct Row<'a> {
    layer: u32,
    may_use: Vec<&'a str>,
    /// Every crate of a lower layer is allowed.
    may_use_any: bool,
}

fn code_spans(text: &str) -> impl Iterator<Item = &str> {
    text.split('`').skip(1).step_by(2)
}

/// The rows of the code map, by folder.
fn code_map(page: &str) -> BTreeMap<&str, Row<'_>> {
    let mut rows = BTreeMap::new();
    for line in page.lines() {
        let cells = Vec::from_iter(line.split('|').map(str::trim));
        if let ["", layer, folder, _, may_use, ""] = cells[..]
            && let Ok(layer) = layer.parse()
        {
            let may_use_any = may_use == "All lower layers";
            let may_use = code_spans(may_use).chain(["tls", "types"]).collect();
            rows.insert(folder.trim_matches(['`', '/']), Row { layer, may_use, may_use_any });
        }
    }
    rows
}

/// The packages that `package` depends on, directly or not. `Cargo.lock` covers all features and
/// platforms, and the dev-dependencies of our own crates.
fn all_dependencies<'a>(lock: &'a str, package: &str) -> BTreeSet<&'a str> {
    let mut found = BTreeSet::new();
    let mut unvisited = vec![package];
    while let Some(name) = unvisited.pop() {
        let start = format!("\nname = \"{name}\"\n");
        let entries = lock.split("[[package]]").filter(|entry| entry.starts_with(&start));
        for line in entries.flat_map(str::lines) {
            if let Some(dependency) = line.strip_prefix(" \"")
                && let Some(dependency) = dependency.split([' ', '"']).next()
                && found.insert(dependency)
                // It is built only for WebAssembly.
                && dependency != "js-sys"
            {
                unvisited.push(dependency);
            }
        }
    }
    found
}

#[test]
fn manifests_follow_the_code_map() {
    let page = read_text("docs/internals/architecture.md");
    let rows = code_map(&page);
    let mut violations = Vec::new();
    for file in files() {
        let folder = file.path.strip_circumfix("src/", "/Cargo.toml");
        let Some(folder) = folder else {
            continue;
        };
        let row = rows.get(folder).unwrap_or_else(|| panic!("{folder}/ is not in the code map"));
        let ours = file.text.lines().filter_map(|line| line.strip_prefix("queen-"));
        for name in ours.filter_map(|rest| rest.split(['.', ' ']).next()) {
            // The crates in clients/rust depend on no crate of the map.
            if (folder, name) == ("cli", "rpc") || ["dial", "wire"].contains(&name) {
                continue;
            }
            let is_lower = rows.get(name).is_some_and(|other| other.layer < row.layer);
            if !is_lower || !(row.may_use_any || row.may_use.contains(&name)) {
                violations.push(format!("{}: queen-{name}", file.path));
            }
        }
    }
    assert_none("dependencies that docs/internals/architecture.md does not allow", &violations);
}

#[test]
fn ephemeral_and_messaging_need_no_io_crate() {
    let lock = read_text("Cargo.lock");
    let of_server = all_dependencies(&lock, "queen-server");
    let of_messaging = all_dependencies(&lock, "queen-messaging");
    assert!(of_messaging.contains("queen-ephemeral"));
    for name in IO_CRATES {
        assert!(of_server.contains(name), "remove {name} from IO_CRATES");
        assert!(!of_messaging.contains(name), "queen-messaging depends on {name}");
    }
}

#[test]
fn ephemeral_durable_and_cluster_are_independent() {
    let lock = read_text("Cargo.lock");
    let names = ["queen-ephemeral", "queen-durable", "queen-cluster"];
    for name in names {
        let dependencies = all_dependencies(&lock, name);
        assert!(dependencies.contains("queen-types"), "{name} is not in Cargo.lock");
        for other in names {
            assert!(!dependencies.contains(other), "{name} depends on {other}");
        }
    }
}
