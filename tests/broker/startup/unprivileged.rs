//! Runs the broker as an unprivileged user. Skipped unless the tests run as root.

use std::fs;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::Path;

use serde_json::json;

use super::embedded::with_fsync_cluster;
use crate::catalog::fixtures::{
    broker_on, database, declare, embedded_broker, has_option, wait_until_connected,
};
use crate::support::data_dir::{DataDir, is_alive, is_root, note};

/// The conventional overflow UID, present on all Linux systems.
const USER_ID: u32 = 65_534;

fn chown_recursive(path: &Path) {
    chown(path, Some(USER_ID), Some(USER_ID)).expect("chown");
    if path.is_dir() && !path.is_symlink() {
        for entry in fs::read_dir(path).expect("access directory") {
            chown_recursive(&entry.expect("directory entry").path());
        }
    }
}

#[test]
fn runs_embedded_postgres() {
    if !is_root() {
        note("skipped the unprivileged broker tests: requires root");
        return;
    }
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
fn connects_to_external_server() {
    if !is_root() {
        note("skipped the unprivileged broker tests: requires root");
        return;
    }
    let data_dir = DataDir::empty();
    let database = database();
    let builder = broker_on(&database).set("DATABASE_URL", database.socket_url());
    let broker = builder.run_as(USER_ID, data_dir.root()).start();
    wait_until_connected(&broker);
    declare(&broker.queue("ordinary"), json!({}));
}
