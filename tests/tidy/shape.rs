//! Rules for Rust files that no lint can check. The lints are in `Cargo.toml` and `.clippy.toml`.

use crate::assert_none;
use crate::source::{File, rust_files};

const FILE_LINES_MAX: usize = 800;

#[test]
fn no_file_is_too_long() {
    let long = |file: &File| {
        let lines = file.text.lines().count();
        (lines > FILE_LINES_MAX).then(|| format!("{}: {lines} lines", file.path))
    };
    let violations: Vec<String> = rust_files().into_iter().filter_map(long).collect();
    assert_none("a file has more than 800 lines", &violations);
}

#[test]
fn source_files_have_module_docs() {
    let undocumented = |file: &&File| {
        let is_source = file.path.starts_with("src/") && !file.path.ends_with("_test.rs");
        is_source && !file.text.starts_with("//! ")
    };
    let violations: Vec<String> =
        rust_files().into_iter().filter(undocumented).map(|file| file.path.clone()).collect();
    assert_none("a file does not begin with //!", &violations);
}

fn assert_absent(folder: &str, construct: &str) {
    let has_it = |file: &&File| file.path.starts_with(folder) && file.code().contains(construct);
    let violations =
        Vec::from_iter(rust_files().into_iter().filter(has_it).map(|file| file.path.clone()));
    assert_none(&format!("a file has `{construct}`"), &violations);
}

#[test]
fn drop_is_a_statement_of_its_own() {
    assert_absent("src/", "return drop(");
}

#[test]
fn no_module_is_loaded_from_elsewhere() {
    assert_absent("", "#[path");
}
