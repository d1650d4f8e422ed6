//! Embedded PostgreSQL stops within the timeout, regardless of its state.

use std::assert_matches;
use std::fs;
use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use queen_postgres::{Started, Stopped};
use rustix::process::Signal;

use super::adoption::backend;
use crate::support::data_dir::{
    DataDir, STOP_TIMEOUT, connect, rows, signal, start, wait_for_process_exit, write_row,
};

/// Allowance for a busy machine. The suspended processes never exit by themselves.
const MARGIN: Duration = Duration::from_secs(15);

#[test]
fn open_sessions_do_not_block_stop() {
    let data_dir = DataDir::with_cluster();
    let mut cluster = data_dir.open();
    start(&mut cluster);
    write_row(&cluster);
    let mut client = connect(&cluster.address().expect("server address"));
    client.batch_execute("BEGIN; INSERT INTO kept VALUES (2)").expect("transaction");
    assert_eq!(cluster.stop(STOP_TIMEOUT), Stopped::Fast);
    assert!(client.batch_execute("COMMIT").is_err());
    assert_eq!(start(&mut cluster), Started::Started);
    assert_eq!(rows(&cluster), 1);
    assert_eq!(cluster.stop(STOP_TIMEOUT), Stopped::Fast);
}

#[test]
fn stop_escalates_for_hung_backend() {
    let data_dir = DataDir::with_cluster();
    let mut cluster = data_dir.open();
    start(&mut cluster);
    write_row(&cluster);
    let mut client = connect(&cluster.address().expect("server address"));
    let session = backend(&mut client);
    signal(session, Signal::STOP);
    let timeout = Duration::from_secs(4);
    let started_at = Instant::now();
    let stopped = cluster.stop(timeout);
    assert!(started_at.elapsed() < timeout + MARGIN, "{:?}", started_at.elapsed());
    assert_matches!(stopped, Stopped::Immediate | Stopped::Killed);
    wait_for_process_exit(session);
    assert_eq!(start(&mut cluster), Started::Started);
    assert_eq!(rows(&cluster), 1);
    assert_eq!(cluster.stop(STOP_TIMEOUT), Stopped::Fast);
}

#[test]
#[ignore = "slow"]
fn stop_kills_hung_postmaster() {
    let data_dir = DataDir::with_cluster();
    let mut cluster = data_dir.open();
    start(&mut cluster);
    write_row(&cluster);
    let pid = cluster.pid().expect("process is running");
    signal(pid, Signal::STOP);
    // SIGKILL gets a tenth of this, which must be enough on a busy machine.
    let timeout = Duration::from_secs(15);
    let started_at = Instant::now();
    assert_eq!(cluster.stop(timeout), Stopped::Killed);
    assert!(started_at.elapsed() < timeout + MARGIN, "{:?}", started_at.elapsed());
    wait_for_process_exit(pid);
    assert_eq!(start(&mut cluster), Started::Started);
    assert_eq!(rows(&cluster), 1);
    assert_eq!(cluster.stop(STOP_TIMEOUT), Stopped::Fast);
}

#[test]
fn stop_cleans_up_after_killed_server() {
    let data_dir = DataDir::with_cluster();
    let mut cluster = data_dir.open();
    start(&mut cluster);
    let socket_dir = cluster.address().expect("server address").socket_dir;
    let pid = cluster.pid().expect("process is running");
    signal(pid, Signal::KILL);
    wait_for_process_exit(pid);
    assert_eq!(cluster.stop(STOP_TIMEOUT), Stopped::NotRunning);
    assert!(!socket_dir.exists());
}

#[test]
fn stop_cleans_up_after_data_dir_removal() {
    for is_adopted in [false, true] {
        let data_dir = DataDir::with_cluster();
        let mut cluster = data_dir.open();
        start(&mut cluster);
        if is_adopted {
            drop(cluster);
            cluster = data_dir.open();
            assert_eq!(start(&mut cluster), Started::Adopted);
        }
        let socket_dir = cluster.address().expect("server address").socket_dir;
        let pid = cluster.pid().expect("process is running");
        signal(pid, Signal::KILL);
        wait_for_process_exit(pid);
        fs::remove_dir_all(data_dir.data()).expect("remove data directory");
        let err = cluster.start(&mut |_| ControlFlow::Continue(()));
        let text = err.expect_err("start should fail").to_string();
        // The message must not vary between attempts, so that it is logged only once.
        assert!(text.contains("creating a directory in"), "{text}");
        assert!(!text.contains("unfinished"), "{text}");
        assert_eq!(cluster.stop(STOP_TIMEOUT), Stopped::NotRunning);
        assert!(!socket_dir.exists(), "{is_adopted}");
    }
}
