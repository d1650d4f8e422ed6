//! Embedded PostgreSQL is adopted or restarted after the broker, the server or both are killed.

use std::assert_matches;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::Duration;

use postgres::Client;
use queen_postgres::{EmbeddedError, EmbeddedPostgres, Started, Stopped};
use rustix::process::Signal;

use super::owner::Owner;
use crate::support::data_dir::{
    DataDir, STOP_TIMEOUT, connect, is_alive, rows, signal, start, try_start,
    wait_for_process_exit, write_row,
};
use crate::support::poll::eventually;

#[test]
fn locked_data_dir_error_names_holder() {
    let data_dir = DataDir::with_cluster();
    let owner = Owner::start(data_dir.data());
    match EmbeddedPostgres::open(data_dir.config()) {
        Err(err @ EmbeddedError::Locked { holder, .. }) => {
            assert_eq!(holder, Some(owner.pid()));
            let text = err.to_string();
            assert!(text.contains(&format!("process {}", owner.pid())), "{text}");
        }
        other => panic!("{other:?}"),
    }
    assert_eq!(owner.finish(), "Fast");
    drop(data_dir.open());
}

#[test]
fn open_waits_for_a_lock_that_is_about_to_be_released() {
    let data_dir = DataDir::empty();
    let (previous, config) = (data_dir.open(), data_dir.config());
    let next = std::thread::spawn(|| EmbeddedPostgres::open(config).map(drop));
    crate::support::poll::sleep(Duration::from_millis(100));
    drop(previous);
    next.join().unwrap().expect("lock data directory");
}

#[test]
fn orphaned_server_is_adopted() {
    let data_dir = DataDir::with_cluster();
    let owner = Owner::start(data_dir.data());
    let pid = data_dir.postmaster().expect("process is running");
    owner.kill();
    assert!(is_alive(pid));
    let mut cluster = data_dir.open();
    assert_eq!(start(&mut cluster), Started::Adopted);
    assert_eq!(cluster.pid(), Some(pid));
    let address = cluster.address().expect("server address");
    write_row(&cluster);
    // An adopted server can be adopted again.
    drop(cluster);
    let mut cluster = data_dir.open();
    assert_eq!(start(&mut cluster), Started::Adopted);
    assert_eq!(rows(&cluster), 1);
    assert_eq!(cluster.stop(STOP_TIMEOUT), Stopped::Fast);
    wait_for_process_exit(pid);
    assert!(!address.socket_dir.exists());
}

#[test]
fn server_is_adopted_during_startup() {
    let data_dir = DataDir::with_cluster();
    let owner = Owner::spawn(data_dir.data());
    owner.wait_for("STEP starting");
    owner.kill();
    let mut cluster = data_dir.open();
    // The first server may not have written its PID file yet. Either way, exactly one must run.
    start(&mut cluster);
    assert_eq!(cluster.pid(), data_dir.postmaster());
    write_row(&cluster);
    assert_eq!(cluster.stop(STOP_TIMEOUT), Stopped::Fast);
}

#[test]
fn killed_server_restarts_and_recovers() {
    let data_dir = DataDir::with_cluster();
    let mut cluster = data_dir.open();
    start(&mut cluster);
    for round in 1..=2 {
        write_row(&cluster);
        let pid = cluster.pid().expect("process is running");
        signal(pid, Signal::KILL);
        eventually("the server exit is detected", || !cluster.is_running());
        assert_eq!(start(&mut cluster), Started::Started);
        assert_ne!(cluster.pid(), Some(pid));
        assert_eq!(rows(&cluster), round);
    }
    assert_eq!(cluster.stop(STOP_TIMEOUT), Stopped::Fast);
}

#[test]
fn broker_and_then_server_killed() {
    let data_dir = DataDir::with_cluster();
    let owner = Owner::start(data_dir.data());
    let pid = data_dir.postmaster().expect("process is running");
    owner.kill();
    let mut cluster = data_dir.open();
    start(&mut cluster);
    write_row(&cluster);
    drop(cluster);
    signal(pid, Signal::KILL);
    wait_for_process_exit(pid);
    let mut cluster = data_dir.open();
    assert_eq!(start(&mut cluster), Started::Started);
    assert_eq!(rows(&cluster), 1);
    assert_eq!(cluster.stop(STOP_TIMEOUT), Stopped::Fast);
}

#[test]
fn server_and_then_broker_killed() {
    let data_dir = DataDir::with_cluster();
    let owner = Owner::start(data_dir.data());
    let pid = data_dir.postmaster().expect("process is running");
    signal(pid, Signal::KILL);
    wait_for_process_exit(pid);
    owner.kill();
    let mut cluster = data_dir.open();
    assert_eq!(start(&mut cluster), Started::Started);
    assert_eq!(cluster.stop(STOP_TIMEOUT), Stopped::Fast);
}

/// A stuck backend stays attached to shared memory, which prevents a new postmaster from starting.
#[test]
fn orphaned_backend_is_killed() {
    let data_dir = DataDir::with_cluster();
    let mut cluster = data_dir.open();
    start(&mut cluster);
    let mut client = connect(&cluster.address().expect("server address"));
    let session = backend(&mut client);
    signal(session, Signal::STOP);
    signal(cluster.pid().expect("process is running"), Signal::KILL);
    eventually("the server exit is detected", || !cluster.is_running());
    assert!(is_alive(session));
    assert_eq!(start(&mut cluster), Started::Started);
    assert!(!is_alive(session));
    assert_eq!(cluster.stop(STOP_TIMEOUT), Stopped::Fast);
}

pub(crate) fn backend(client: &mut Client) -> u32 {
    let row = client.query_one("SELECT pg_backend_pid()", &[]);
    let pid: i32 = row.expect("backend PID").get(0);
    pid.unsigned_abs()
}

#[test]
fn stale_pid_file_does_not_kill_unrelated_process() {
    let data_dir = DataDir::with_cluster();
    let owner = fs::metadata(data_dir.cluster()).expect("stat cluster");
    let mut command = Command::new("sleep");
    command.arg("600");
    if crate::support::data_dir::is_root() {
        command.uid(owner.uid()).gid(owner.gid());
    }
    let mut unrelated = command.spawn().expect("sleep runs");
    let file = data_dir.cluster().join("postmaster.pid");
    let cluster_path = data_dir.cluster();
    let text =
        format!("{}\n{}\n1700000000\n5432\n/tmp\n\n", unrelated.id(), cluster_path.display());
    fs::write(&file, text).expect("access file");
    let mut cluster = data_dir.open();
    let started = try_start(&mut cluster);
    let alive = is_alive(unrelated.id());
    unrelated.kill().expect("kill child");
    unrelated.wait().expect("wait for child");
    assert!(alive, "the unrelated process was killed");
    assert_eq!(started.expect("successful start"), Started::Started);
    assert_eq!(cluster.stop(STOP_TIMEOUT), Stopped::Fast);
}

/// A power cut can leave the file in these states.
#[test]
fn pid_file_without_a_pid_is_removed() {
    let data_dir = DataDir::with_cluster();
    let mut cluster = data_dir.open();
    for bytes in [&[][..], &[0; 90]] {
        fs::write(data_dir.cluster().join("postmaster.pid"), bytes).expect("access file");
        assert_eq!(start(&mut cluster), Started::Started);
        assert_eq!(cluster.stop(STOP_TIMEOUT), Stopped::Fast);
    }
}

#[test]
fn empty_pid_file_of_a_running_server_is_kept() {
    let data_dir = DataDir::with_cluster();
    start(&mut data_dir.open());
    let pid = data_dir.postmaster().expect("the server runs");
    let file = data_dir.cluster().join("postmaster.pid");
    let original = fs::read(&file).expect("access file");
    // A running server would notice the change, and shut down.
    signal(pid, Signal::STOP);
    fs::write(&file, "").expect("access file");
    let started = try_start(&mut data_dir.open());
    let remaining = fs::read(&file).ok();
    fs::write(&file, original).expect("access file");
    signal(pid, Signal::CONT);
    assert_matches!(started, Err(EmbeddedError::StartFailed { .. }));
    assert_eq!(remaining, Some(Vec::new()));
    assert!(is_alive(pid));
}

#[test]
fn hung_server_is_reported_as_stalled() {
    let data_dir = DataDir::with_cluster();
    // The short timeout must not apply to the server's startup.
    start(&mut data_dir.open());
    let mut config = data_dir.config();
    config.stall_timeout = Duration::from_millis(1_500);
    let mut cluster = EmbeddedPostgres::open(config).expect("lock data directory");
    start(&mut cluster);
    let pid = cluster.pid().expect("process is running");
    signal(pid, Signal::STOP);
    let err = try_start(&mut cluster);
    assert_matches!(err, Err(EmbeddedError::Stalled { .. }));
    assert!(cluster.is_running());
    signal(pid, Signal::CONT);
    assert_eq!(start(&mut cluster), Started::Adopted);
    assert_eq!(cluster.pid(), Some(pid));
    assert_eq!(cluster.stop(STOP_TIMEOUT), Stopped::Fast);
}

#[test]
fn server_without_socket_is_restarted() {
    let data_dir = DataDir::with_cluster();
    let mut cluster = data_dir.open();
    start(&mut cluster);
    write_row(&cluster);
    let pid = cluster.pid().expect("process is running");
    let address = cluster.address().expect("server address");
    fs::remove_dir_all(address.socket_dir).expect("remove socket directory");
    assert_eq!(start(&mut cluster), Started::Started);
    assert_ne!(cluster.pid(), Some(pid));
    assert_eq!(rows(&cluster), 1);
    assert_eq!(cluster.stop(STOP_TIMEOUT), Stopped::Fast);
}
