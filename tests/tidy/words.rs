//! Forbids vague names, machine-specific paths and scripts that ignore failures.

use crate::assert_none;
use crate::source::{files, rust_files};

const VAGUE: [&str; 6] = ["util", "utils", "helper", "helpers", "manager", "misc"];
/// Names that dependencies define.
const FOREIGN: [&str; 5] =
    ["futures_util", "http_body_util", "hyper_util", "key_utils", "KeyUtils"];

/// The parts of a snake or camel case name, in lower case.
fn parts(name: &str) -> Vec<String> {
    let mut parts = vec![String::new()];
    let mut previous_lower = false;
    for c in name.chars() {
        if c == '_' || (c.is_uppercase() && previous_lower) {
            parts.push(String::new());
        }
        previous_lower = c.is_lowercase() || c.is_numeric();
        if c != '_' {
            parts.last_mut().expect("never empty").extend(c.to_lowercase());
        }
    }
    parts
}

fn is_vague(name: &str) -> bool {
    parts(name).iter().any(|part| VAGUE.contains(&part.as_str()))
}

#[test]
fn no_file_has_a_vague_name() {
    let vague = |path: &String| {
        path.split('/').any(|part| is_vague(part.split('.').next().unwrap_or(part)))
    };
    let violations: Vec<String> =
        files().into_iter().map(|file| file.path.clone()).filter(vague).collect();
    assert_none("vague file names", &violations);
}

#[test]
fn no_identifier_is_vague() {
    let mut violations = Vec::new();
    for file in rust_files() {
        for (number, line) in file.code().lines().enumerate() {
            let mut names = line.split(|c: char| !c.is_alphanumeric() && c != '_');
            if let Some(name) = names.find(|name| is_vague(name) && !FOREIGN.contains(name)) {
                violations.push(format!("{}:{}: {name}", file.path, number + 1));
            }
        }
    }
    assert_none("vague identifiers", &violations);
}

#[test]
fn no_machine_specific_paths() {
    // Split so that this file passes its own check.
    let forbidden = [
        concat!("../", "shared"),
        concat!("/", "work/"),
        concat!("/", "root/"),
        concat!("/", "home/"),
        concat!("/", "Users/"),
    ];
    let mut violations = Vec::new();
    for file in files() {
        for (number, line) in file.text.lines().enumerate() {
            if let Some(path) = forbidden.iter().find(|path| line.contains(**path)) {
                violations.push(format!("{}:{}: {path}", file.path, number + 1));
            }
        }
    }
    assert_none("machine-specific paths", &violations);
}

#[test]
fn no_script_swallows_a_failure() {
    let mut violations = Vec::new();
    for file in files() {
        let is_script = file.path.ends_with(".sh") || file.text.starts_with("#!/usr/bin/env bash");
        if !is_script {
            continue;
        }
        if !file.text.contains("\nset -euo pipefail\n") {
            violations.push(format!("{}: no `set -euo pipefail`", file.path));
        }
        for (number, line) in file.text.lines().enumerate() {
            if line.contains("|| true") || line.contains("|| :") {
                violations.push(format!("{}:{}", file.path, number + 1));
            }
        }
    }
    assert_none("scripts that ignore a failure", &violations);
}

#[test]
fn identifiers_are_split_into_words() {
    assert_eq!(parts("BudgetManager2"), ["budget", "manager2"]);
    assert_eq!(parts("test_helpers"), ["test", "helpers"]);
    assert!(is_vague("LeaseManager") && is_vague("utils") && !is_vague("utility"));
}
