//! Checks the Cargo manifests and the repository root.

use std::fs;

use crate::assert_none;
use crate::source::{files, project_root, read_text, rust_files};

/// The entries of the repository root, apart from dotfiles and generated directories.
const ROOT_ENTRIES: &[&str] = &[
    "run.sh",
    "clients",
    "docs",
    "examples",
    "Cargo.toml",
    "Cargo.lock",
    // npm installs from a git URL only if it is here.
    "package.json",
    "CHANGELOG.md",
    "LICENSE",
    "README.md",
    "SECURITY.md",
    "src",
    "bench",
    "loadtest",
    "packaging",
    "tests",
    "tuning",
];
const GENERATED_DIRS: [&str; 3] = ["target", "queen-data", "node_modules"];

#[test]
fn root_has_no_stray_entries() {
    let mut violations = Vec::new();
    for entry in fs::read_dir(project_root()).expect("the repository root") {
        let name = entry.expect("an entry").file_name();
        let name = name.into_string().expect("names are UTF-8");
        if !name.starts_with('.')
            && !ROOT_ENTRIES.contains(&&*name)
            && !GENERATED_DIRS.contains(&&*name)
        {
            violations.push(name);
        }
    }
    assert_none("unexpected in the repository root", &violations);
}

/// An inherited dependency has its reason in the root manifest, and our own crates need none.
fn needs_reason(line: &str) -> bool {
    !line.contains("workspace = true") && !line.contains("path = \"src/")
}

#[test]
fn every_dependency_has_a_reason() {
    let mut violations = Vec::new();
    for file in files() {
        if !file.path.ends_with("Cargo.toml") {
            continue;
        }
        let mut in_dependencies = false;
        let mut previous_line = "";
        for line in file.text.lines() {
            if line.starts_with('[') {
                in_dependencies = line.contains("dependencies]");
            } else if in_dependencies
                && line.starts_with(|c: char| c.is_ascii_alphanumeric())
                && line.contains('=')
                && needs_reason(line)
                && !previous_line.starts_with('#')
            {
                violations.push(format!("{}: {line}", file.path));
            }
            previous_line = line;
        }
    }
    assert_none("a dependency without a comment above it", &violations);
}

#[test]
fn every_suite_and_bench_is_in_the_manifest() {
    let manifest = read_text("Cargo.toml");
    let is_target = |path: &str| {
        let depth = path.matches('/').count();
        (path.starts_with("bench/") && depth == 2 && path.ends_with("/main.rs"))
            || (path.starts_with("tests/") && depth == 1 && path.ends_with(".rs"))
            || (path.starts_with("tests/") && depth == 2 && path.ends_with("/main.rs"))
    };
    let members = manifest.lines().find(|line| line.starts_with("default-members"));
    let members = members.expect("the workspace has default members");
    let is_listed = |path: &str| {
        let package = path.trim_end_matches("/main.rs");
        manifest.contains(&format!("path = \"{path}\""))
            || members.contains(&format!("\"{package}\""))
    };
    let violations: Vec<String> = files()
        .into_iter()
        .map(|file| file.path.clone())
        .filter(|path| is_target(path) && !is_listed(path))
        .collect();
    assert_none("a suite or bench that never runs", &violations);
}

/// The scripts select an ignored test by its reason, and only in the suites that are checked here.
#[test]
fn scripts_run_every_ignored_test() {
    let steps = read_text("tests/support/steps.sh");
    let is_provided = |name: &str| steps.contains(&format!(" provide {name} "));
    let is_selected = |path: &str, reason: &str| {
        if !path.starts_with("tests/broker/") {
            return path.starts_with("src/") && reason == "slow";
        }
        match reason.trim_start_matches("slow; ").strip_prefix("needs ") {
            Some(names) => names.split(", ").all(is_provided),
            None => ["slow", "child process"].contains(&reason),
        }
    };
    let mut violations = Vec::new();
    for file in rust_files() {
        for rest in file.text.lines().filter_map(|line| line.trim().strip_prefix("#[ignore")) {
            let reason = rest.split('"').nth(1).unwrap_or_default();
            if !is_selected(&file.path, reason) {
                violations.push(format!("{}: {reason:?}", file.path));
            }
        }
    }
    assert_none("no script runs an ignored test; see docs/internals/contributing.md", &violations);
}

/// In CI, `tests/all.sh` fails if a requirement that it checks is missing.
#[test]
fn all_sh_checks_no_requirement_of_slow_tests_alone() {
    let steps = read_text("tests/support/steps.sh");
    let (_, function) = steps.split_once("install_test_programs() {").expect("the function");
    let (checked, _) = function.split_once("\n}").expect("its end");
    let needed = |prefix: &str| {
        let lines = rust_files().into_iter().flat_map(|file| file.text.lines());
        let lists = lines.filter_map(|line| line.trim().strip_circumfix(prefix, "\"]"));
        Vec::from_iter(lists.flat_map(|names| names.split(", ")).map(str::to_owned))
    };
    let by_other_tests = needed("#[ignore = \"needs ");
    let mut violations = needed("#[ignore = \"slow; needs ");
    violations.retain(|name| {
        !by_other_tests.contains(name) && checked.contains(&format!(" provide {name} "))
    });
    assert_none("move the requirement to `check_slow_test_requirements`", &violations);
}
