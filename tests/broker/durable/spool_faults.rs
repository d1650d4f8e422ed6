//! Spools that cannot be read or written, and files that are removed, replaced or hidden before their replay.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, chown, symlink};
use std::path::{Path, PathBuf};

use serde_json::json;

use super::spool_recovery::{consume, deploy, files, push, replay, set_paused, spool, start};
use crate::durable::fixture::{
    WAIT_TIMEOUT, durable_broker, wait_until_connected, wait_until_drained,
};
use crate::support::data_dir::{DataDir, copy, is_root};
use crate::support::{Broker, BrokerBuilder, Database, eventually_within};

/// The conventional overflow UID, present on all Linux systems.
const USER_ID: u32 = 65_534;

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
}

/// Starts a broker that is subject to file permissions, which root is not.
fn start_unprivileged(database: &Database, data_dir: &DataDir) -> Broker {
    let builder = durable_broker(database).set("QUEEN_DATA_DIR", data_dir.data().display());
    if !is_root() {
        return builder.start();
    }
    let spool_dir = data_dir.data().join("spool");
    let entries = fs::read_dir(&spool_dir).into_iter().flatten().map(|entry| entry.unwrap().path());
    let paths = entries.chain([spool_dir.clone(), data_dir.data().to_owned()]);
    for path in paths.filter(|path| path.exists()) {
        chown(path, Some(USER_ID), None).unwrap();
    }
    builder.run_as(USER_ID, data_dir.root()).start()
}

/// Waits until the broker is ready, and degraded with a reason that names the spool and `error`.
#[track_caller]
fn wait_for_fault(broker: &Broker, data_dir: &DataDir, error: &str) {
    let path = data_dir.data().join("spool").display().to_string();
    eventually_within(WAIT_TIMEOUT, "health reports the spool", || {
        let health = broker.plain_client().get("/health").json();
        let reason = health["reason"].to_string();
        health["status"] == "degraded" && reason.contains(&path) && reason.contains(error)
    });
    eventually_within(WAIT_TIMEOUT, "the broker is ready", || {
        broker.plain_client().get("/readyz").status == 200
    });
}

#[test]
fn unreadable_spool_degrades_health_until_it_is_replayed() {
    let (database, data_dir, mut broker) = deploy();
    for id in ["parent", "directory", "file"] {
        spool(&broker, &[id]);
        broker.terminate();
        let path = match id {
            "parent" => data_dir.data().to_owned(),
            "directory" => data_dir.data().join("spool"),
            _ => files(&data_dir, "spool").remove(0),
        };
        set_mode(&path, 0);
        broker = start_unprivileged(&database, &data_dir);
        // Together with `pending: 0`, `healthy` would mean that the spool can be discarded.
        let mut client = broker.plain_client();
        let pending = client.get("/api/v1/status/buffers").expect(200)["pending"].take();
        assert!(pending != 0 || client.get("/health").json()["status"] == "degraded", "{id}");
        wait_for_fault(&broker, &data_dir, "Permission denied");
        set_paused(&broker, false);
        assert_eq!(push(&broker, &["meanwhile"]), "queued");
        set_mode(&path, 0o700);
        wait_until_drained(&broker);
        assert_eq!(consume(&broker), ["meanwhile", id]);
    }
}

#[test]
fn spool_that_cannot_be_written_is_reported_before_an_outage() {
    let (database, data_dir) = (Database::create(), DataDir::empty());
    let spool_dir = data_dir.data().join("spool");
    fs::create_dir(data_dir.data()).unwrap();
    set_mode(data_dir.data(), 0o500);
    let broker = start_unprivileged(&database, &data_dir);
    wait_for_fault(&broker, &data_dir, "Permission denied");
    set_mode(data_dir.data(), 0o700);
    wait_until_connected(&broker);
    assert!(!spool_dir.exists(), "the check has created the directory");

    spool(&broker, &["a"]);
    replay(&broker);
    set_mode(&spool_dir, 0o500);
    wait_for_fault(&broker, &data_dir, "Permission denied");
    set_mode(&spool_dir, 0o700);
    wait_until_connected(&broker);
}

#[test]
fn spool_is_not_checked_without_the_durable_class() {
    let broker = BrokerBuilder::any().set("QUEEN_SPOOL_DIR", "/dev/null/spool").start();
    assert_eq!(broker.plain_client().get("/health").json()["status"], "healthy");
}

/// Leaves three files, with the messages `a`, `b` and `c`.
fn spool_three_files() -> (Database, DataDir, Broker) {
    let (database, data_dir, mut broker) = deploy();
    for id in ["a", "b"] {
        spool(&broker, &[id]);
        broker.terminate();
        broker = start(&database, &data_dir);
    }
    spool(&broker, &["c"]);
    (database, data_dir, broker)
}

#[test]
fn removed_files_do_not_block_or_lose_other_messages() {
    let (_database, data_dir, broker) = spool_three_files();
    let mut paths = files(&data_dir, "spool");
    paths.sort();
    // The broker still has the last file open.
    for path in [&paths[0], &paths[2]] {
        fs::remove_file(path).unwrap();
    }
    spool(&broker, &["d"]);
    replay(&broker);
    assert_eq!(consume(&broker), ["b", "d"]);
    for path in [&paths[0], &paths[2]] {
        broker.wait_for_log(&format!("{} is gone", path.display()));
    }
}

#[test]
fn missing_or_replaced_directory_blocks_the_replay_until_it_returns() {
    let (_database, data_dir, broker) = spool_three_files();
    let (spool_dir, elsewhere) = (data_dir.data().join("spool"), data_dir.root().join("moved"));
    fs::rename(&spool_dir, &elsewhere).unwrap();
    set_paused(&broker, false);
    broker.wait_for_log("spool replay failed");
    wait_for_fault(&broker, &data_dir, "No such file");
    // An unmounted volume leaves such a directory.
    fs::create_dir(&spool_dir).unwrap();
    wait_for_fault(&broker, &data_dir, "unmounted or replaced");
    fs::rename(&elsewhere, &spool_dir).unwrap();
    wait_until_drained(&broker);
    assert_eq!(consume(&broker), ["a", "b", "c"]);
}

/// Moves the spool's directory away and replaces it by a copy. Returns the original's new path.
fn replace_by_copy(data_dir: &DataDir) -> PathBuf {
    let (spool_dir, original) = (data_dir.data().join("spool"), data_dir.root().join("original"));
    fs::rename(&spool_dir, &original).unwrap();
    copy(&original, &spool_dir);
    original
}

/// Hides the spool's directory behind `other`, as a mount does. Returns its new path.
fn hide_behind(data_dir: &DataDir, other: &Path) -> PathBuf {
    let (spool_dir, hidden) = (data_dir.data().join("spool"), data_dir.root().join("hidden"));
    fs::rename(&spool_dir, &hidden).unwrap();
    fs::rename(other, &spool_dir).unwrap();
    hidden
}

/// Copies the spool files that the spool's directory lacks.
fn copy_back(hidden: &Path, data_dir: &DataDir) {
    for entry in fs::read_dir(hidden).unwrap().map(Result::unwrap) {
        let target = data_dir.data().join("spool").join(entry.file_name());
        if !target.exists() {
            // The replay must not see a part of the file.
            fs::copy(entry.path(), target.with_extension("new")).unwrap();
            fs::rename(target.with_extension("new"), target).unwrap();
        }
    }
}

/// Spools `a` while the volume of an open, empty spool is unmounted, and mounts it again. Returns the
/// hidden directory.
fn spool_beneath_the_volume(broker: &Broker, data_dir: &DataDir) -> PathBuf {
    spool(broker, &["opened"]);
    replay(broker);
    assert_eq!(consume(broker), ["opened"]);
    let volume = replace_by_copy(data_dir);
    spool(broker, &["a"]);
    hide_behind(data_dir, &volume)
}

#[test]
fn pushes_survive_the_replacement_of_the_directory_by_a_copy() {
    let (_database, data_dir, broker) = deploy();
    spool(&broker, &["a"]);
    replace_by_copy(&data_dir);
    for id in ["b", "c"] {
        spool(&broker, &[id]);
    }
    assert_eq!(files(&data_dir, "spool").len(), 2);
    replay(&broker);
    assert_eq!(consume(&broker), ["a", "b", "c"]);
}

#[test]
fn hidden_file_blocks_the_replay_and_its_partitions_until_it_returns() {
    let (_database, data_dir, broker) = deploy();
    let hidden = spool_beneath_the_volume(&broker, &data_dir);
    set_paused(&broker, false);
    wait_for_fault(&broker, &data_dir, "unmounted or replaced");
    let push_to = |queue| {
        let body = json!({"items": [{"queue": queue}]});
        broker.plain_client().post("/api/v1/push", &body).status
    };
    assert_eq!(["q", "bystander"].map(push_to), [503, 201]);
    copy_back(&hidden, &data_dir);
    wait_until_drained(&broker);
    assert_eq!(consume(&broker), ["a"]);
}

#[test]
fn hidden_file_may_be_copied_back_between_two_pushes() {
    let (_database, data_dir, broker) = deploy();
    let hidden = spool_beneath_the_volume(&broker, &data_dir);
    copy_back(&hidden, &data_dir);
    spool(&broker, &["b"]);
    replay(&broker);
    assert_eq!(consume(&broker), ["a", "b"]);
}

#[test]
fn file_in_a_copy_is_not_skipped_when_the_original_directory_returns() {
    let (_database, data_dir, broker) = deploy();
    spool(&broker, &["a"]);
    let original = replace_by_copy(&data_dir);
    spool(&broker, &["b"]);
    let hidden = hide_behind(&data_dir, &original);
    set_paused(&broker, false);
    wait_for_fault(&broker, &data_dir, "unmounted or replaced");
    copy_back(&hidden, &data_dir);
    wait_until_drained(&broker);
    assert_eq!(consume(&broker), ["a", "b"]);
}

#[test]
fn directory_may_be_a_link_but_its_lock_may_not() {
    let (database, data_dir) = (Database::create(), DataDir::empty());
    let (volume, victim) = (data_dir.root().join("volume"), data_dir.root().join("victim"));
    fs::create_dir(data_dir.data()).unwrap();
    symlink(&volume, data_dir.data().join("spool")).unwrap();
    let broker = start(&database, &data_dir);
    wait_for_fault(&broker, &data_dir, "No such file");

    let staged = data_dir.root().join("staged");
    fs::create_dir(&staged).unwrap();
    fs::write(&victim, "kept").unwrap();
    symlink(&victim, staged.join("lock")).unwrap();
    fs::rename(&staged, &volume).unwrap();
    wait_for_fault(&broker, &data_dir, "symbolic links");
    assert_eq!(fs::read_to_string(&victim).unwrap(), "kept");

    fs::remove_file(volume.join("lock")).unwrap();
    wait_until_connected(&broker);
    spool(&broker, &["a"]);
    replay(&broker);
    assert_eq!(consume(&broker), ["a"]);
}
