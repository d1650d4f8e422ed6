//! Runs the Python SDK and Node.js `fetch` scripts against the broker.

use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::brokers;
use crate::support::is_missing;

pub(crate) fn script_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/clients")
}

/// Defaults to the virtual environment created by the test scripts. `None` if that has failed.
pub(crate) fn python() -> Option<PathBuf> {
    let path = env::var_os("QUEEN_TEST_PYTHON").map(PathBuf::from);
    (!is_missing("python")).then(|| path.unwrap_or_else(|| script_dir().join(".venv/bin/python")))
}

/// `None` if the test scripts could not install Node.js or the library's dependencies.
pub(crate) fn node() -> Option<PathBuf> {
    let path = env::var_os("QUEEN_TEST_NODE").unwrap_or_else(|| "node".into());
    (!is_missing("node")).then(|| path.into())
}

/// Runs a script against each broker setup and asserts that it succeeds.
fn run(interpreter: Option<PathBuf>, variable: &str, script: &str) {
    let Some(interpreter) = interpreter else { return };
    for broker in brokers() {
        let output = Command::new(&interpreter)
            .arg(script_dir().join(script))
            .arg(broker.url())
            .output()
            .unwrap_or_else(|err| {
                panic!(
                    "{} cannot be started ({err}): run `bash tests/all.sh` once, which installs \
                     what the tests need, or set {variable}",
                    interpreter.display()
                )
            });
        assert!(
            output.status.success(),
            "{script} failed:\n{}{}",
            String::from_utf8_lossy(&output.stdout),
            String::from_utf8_lossy(&output.stderr)
        );
        let text = String::from_utf8_lossy(&output.stdout);
        assert!(text.trim_end().ends_with("ok"), "{script} printed {text:?}");
    }
}

#[test]
fn python_queue_lifecycle() {
    run(python(), "QUEEN_TEST_PYTHON", "lifecycle.py");
}

#[test]
fn node_queue_lifecycle() {
    run(node(), "QUEEN_TEST_NODE", "lifecycle.mjs");
}
