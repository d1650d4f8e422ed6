//! Runs the broker as an unprivileged user. Skipped unless the tests run as root.

use std::fs;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::Path;

use serde_json::json;

use super::embedded::{start_with_initdb, with_fsync_cluster};
use crate::catalog::fixtures::{
    broker_on, declare, embedded_broker, has_option, wait_until_connected,
};
use crate::support::Database;
use crate::support::broker::free_port;
use crate::support::data_dir::{DataDir, installations, is_alive, is_root, write_script};

/// The conventional overflow UID, present on all Linux systems.
const USER_ID: u32 = 65_534;
/// A UID without an entry in `/etc/passwd`, such as OpenShift assigns.
const UNNAMED_USER_ID: u32 = 1_000_660_000;

fn chown_recursive(path: &Path) {
    chown(path, Some(USER_ID), Some(USER_ID)).expect("chown");
    if path.is_dir() && !path.is_symlink() {
        for entry in fs::read_dir(path).expect("access directory") {
            chown_recursive(&entry.expect("directory entry").path());
        }
    }
}

#[test]
#[ignore = "needs root"]
fn runs_embedded_postgres() {
    assert!(is_root(), "this test needs root");
    let data_dir = with_fsync_cluster(DataDir::in_memory("data"));
    chown_recursive(data_dir.data());
    let binary_dir = DataDir::empty();
    let broker = embedded_broker(&data_dir).run_as(USER_ID, binary_dir.root()).start();
    wait_until_connected(&broker);
    let queue = broker.queue("ordinary");
    declare(&queue, json!({"maxLength": 7}));
    let name = queue.name.clone();
    let pid = data_dir.postmaster().expect("the server runs");
    let process = fs::metadata(format!("/proc/{pid}")).expect("process is running");
    assert_eq!(process.uid(), USER_ID);
    broker.kill();
    let broker = broker.restart();
    assert_eq!(data_dir.postmaster(), Some(pid));
    assert!(has_option(&broker.queue_named(&name), "maxLength", 7));
    broker.terminate();
    assert!(!is_alive(pid));
}

#[test]
#[ignore = "needs root, nss_wrapper"]
fn user_without_a_name_needs_only_nss_wrapper() {
    assert!(is_root(), "this test needs root");
    let data_dir = DataDir::in_memory("data");
    fs::create_dir_all(data_dir.data()).expect("create directory");
    chown(data_dir.data(), Some(UNNAMED_USER_ID), None).expect("chown");
    let binary_dir = DataDir::empty();
    let builder = embedded_broker(&data_dir).run_as(UNNAMED_USER_ID, binary_dir.root());

    // These programs behave as if the library were not installed.
    for program in ["initdb", "postgres"] {
        let real = installations()[0].dir().join(program);
        let script = format!(r#"unset LD_PRELOAD; exec '{}' "$@""#, real.display());
        write_script(&binary_dir.root().join(program), &script);
    }
    let without_library = builder.clone().set("QUEEN_PG_BIN", binary_dir.root().display());
    let failure = without_library.start_expecting_failure(free_port());
    assert_eq!(failure.status.and_then(|status| status.code()), Some(73), "{failure:?}");
    assert!(failure.output.contains("libnss-wrapper"), "{failure:?}");

    let broker = start_with_initdb(&builder);
    wait_until_connected(&broker);
    declare(&broker.queue("ordinary"), json!({}));
    broker.terminate();
}

#[test]
#[ignore = "needs root"]
fn connects_to_external_server() {
    assert!(is_root(), "this test needs root");
    let data_dir = DataDir::empty();
    let database = Database::create();
    let builder = broker_on(&database).set("DATABASE_URL", database.socket_url());
    let broker = builder.run_as(USER_ID, data_dir.root()).start();
    wait_until_connected(&broker);
    declare(&broker.queue("ordinary"), json!({}));
}
