//! Runs the Python SDK and Node.js `fetch` scripts against the broker.

use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::brokers;

pub(crate) fn script_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/clients")
}

/// Defaults to the virtual environment created by the test scripts.
pub(crate) fn python() -> PathBuf {
    let path = env::var_os("QUEEN_TEST_PYTHON").map(PathBuf::from);
    path.unwrap_or_else(|| script_dir().join(".venv/bin/python"))
}

pub(crate) fn node() -> PathBuf {
    env::var_os("QUEEN_TEST_NODE").unwrap_or_else(|| "node".into()).into()
}

/// Runs a script against each broker setup and asserts that it succeeds.
fn run(interpreter: PathBuf, variable: &str, script: &str) {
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
#[ignore = "needs python"]
fn python_queue_lifecycle() {
    run(python(), "QUEEN_TEST_PYTHON", "lifecycle.py");
}

#[test]
#[ignore = "needs python"]
fn python_buffer_keeps_flushing_after_a_burst() {
    run(python(), "QUEEN_TEST_PYTHON", "buffered_burst.py");
}

#[test]
#[ignore = "needs node"]
fn node_queue_lifecycle() {
    run(node(), "QUEEN_TEST_NODE", "lifecycle.mjs");
}
