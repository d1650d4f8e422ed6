//! Repository lints: import rules, size limits and documentation.

mod crates;
mod docs;
mod imports;
mod manifest;
mod shape;
mod source;
mod words;

/// Reports all violations of a rule at once.
#[track_caller]
fn assert_none(rule: &str, violations: &[String]) {
    assert!(violations.is_empty(), "{rule}:\n  {}", violations.join("\n  "));
}
