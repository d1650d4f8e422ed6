//! Creating and restarting an embedded cluster, including interrupted `initdb` runs.

use std::assert_matches;
use std::fs;
use std::ops::ControlFlow;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

use queen_postgres::{EmbeddedError, Progress, Started, Stopped};
use rustix::process::{Pid, getpgid};

use super::owner::Owner;
use crate::support::data_dir::{
    DataDir, STOP_TIMEOUT, connect, is_root, processes_using, rows, show, start, try_start,
    wait_for_process_exit, write_row,
};
use crate::support::poll::eventually_within;

fn mode(path: &Path) -> u32 {
    fs::metadata(path).expect("path exists").permissions().mode() & 0o777
}

#[test]
fn cluster_is_created_and_survives_restart() {
    let data_dir = DataDir::empty();
    let mut cluster = data_dir.open();
    let mut steps = Vec::new();
    let started = cluster.start(&mut |progress| {
        if let Progress::Phase(text) | Progress::Initdb(text) = progress {
            steps.push(text.to_owned());
        }
        ControlFlow::Continue(())
    });
    assert_eq!(started.expect("create cluster"), Started::Created);
    for part in
        ["creating an embedded PostgreSQL", "creating subdirectories", "starting PostgreSQL"]
    {
        assert!(steps.iter().any(|step| step.contains(part)), "{part}: {steps:?}");
    }
    let address = cluster.address().expect("server address");
    let mut client = connect(&address);
    for (setting, value) in [
        ("server_encoding", "UTF8"),
        ("data_checksums", "on"),
        ("listen_addresses", ""),
        ("fsync", "on"),
        ("bgwriter_delay", "10ms"),
    ] {
        assert_eq!(show(&mut client, setting), value, "{setting}");
    }
    let collation = "SELECT datcollate::text FROM pg_database WHERE datname = current_database()";
    assert_eq!(client.query_one(collation, &[]).expect("one row").get::<_, &str>(0), "C");
    drop(client);
    assert_eq!(mode(&data_dir.cluster()), 0o700);
    assert_eq!(mode(&address.socket_dir), 0o700);
    let owner = fs::metadata(&address.socket_dir).expect("path exists").uid();
    assert_eq!(fs::metadata(data_dir.cluster()).expect("path exists").uid(), owner);
    assert_ne!(owner, 0, "PostgreSQL does not run as root");
    if !is_root() {
        assert_eq!(owner, rustix::process::geteuid().as_raw());
    }
    let pid = cluster.pid().expect("process is running");
    let group = getpgid(Pid::from_raw(pid.cast_signed())).expect("process is running");
    assert_eq!(group.as_raw_nonzero().get().unsigned_abs(), pid);
    write_row(&cluster);
    assert_eq!(cluster.stop(STOP_TIMEOUT), Stopped::Fast);
    wait_for_process_exit(pid);
    assert!(!address.socket_dir.exists());
    assert_eq!(cluster.stop(STOP_TIMEOUT), Stopped::NotRunning);

    assert_eq!(start(&mut cluster), Started::Started);
    assert_eq!(rows(&cluster), 1);
    assert_eq!(start(&mut cluster), Started::Adopted);
    assert_eq!(cluster.stop(STOP_TIMEOUT), Stopped::Fast);
    drop(cluster);
    let mut cluster = data_dir.open();
    assert_eq!(start(&mut cluster), Started::Started);
    assert_eq!(rows(&cluster), 1);
    assert_eq!(cluster.stop(STOP_TIMEOUT), Stopped::Fast);
}

#[test]
fn supports_long_and_unusual_paths() {
    let long = "a folder with a rather long name".repeat(5);
    let data_dir = DataDir::named(&format!("{long}/it's \"my\" data, $HOME \u{e9}\\/{long}"));
    data_dir.copy_template_cluster();
    let mut cluster = data_dir.open();
    assert_eq!(start(&mut cluster), Started::Started);
    write_row(&cluster);
    drop(cluster);
    let mut cluster = data_dir.open();
    assert_eq!(start(&mut cluster), Started::Adopted);
    assert_eq!(rows(&cluster), 1);
    assert_eq!(cluster.stop(STOP_TIMEOUT), Stopped::Fast);
}

#[test]
fn recovers_from_kill_during_initdb() {
    let data_dir = DataDir::named("my data");
    let owner = Owner::spawn(data_dir.data());
    owner.wait_for("STEP initdb:");
    let staging = data_dir.unfinished();
    assert_eq!(staging.len(), 1);
    owner.kill();
    assert!(!data_dir.cluster().exists());
    let mut cluster = data_dir.open();
    assert_eq!(start(&mut cluster), Started::Created);
    assert_eq!(data_dir.unfinished(), Vec::<std::path::PathBuf>::new());
    assert_eq!(cluster.stop(STOP_TIMEOUT), Stopped::Fast);
    eventually_within(STOP_TIMEOUT, "the orphaned initdb exits", || {
        processes_using(&staging[0]).is_empty()
    });
}

#[test]
fn initdb_can_be_cancelled() {
    let data_dir = DataDir::empty();
    let mut cluster = data_dir.open();
    let mut bootstrap_reports = 0;
    let err = cluster.start(&mut |progress| match progress {
        Progress::Initdb(text) if text.contains("bootstrap") => {
            bootstrap_reports += 1;
            ControlFlow::Break(())
        }
        _ => ControlFlow::Continue(()),
    });
    assert_matches!(err, Err(EmbeddedError::Cancelled));
    // The next step is "post-bootstrap initialization".
    assert_eq!(bootstrap_reports, 1);
    assert_eq!(data_dir.unfinished(), Vec::<std::path::PathBuf>::new());
    assert!(!data_dir.cluster().exists());
    assert_eq!(cluster.stop(STOP_TIMEOUT), Stopped::NotRunning);
}

#[test]
fn cancelled_start_can_be_resumed() {
    let data_dir = DataDir::with_cluster();
    let mut cluster = data_dir.open();
    let err = cluster.start(&mut |progress| match progress {
        Progress::Waiting => ControlFlow::Break(()),
        _ => ControlFlow::Continue(()),
    });
    assert_matches!(err, Err(EmbeddedError::Cancelled));
    assert_eq!(start(&mut cluster), Started::Adopted);
    assert_eq!(cluster.stop(STOP_TIMEOUT), Stopped::Fast);
    assert!(try_start(&mut cluster).is_ok());
    assert_eq!(cluster.stop(STOP_TIMEOUT), Stopped::Fast);
}

#[test]
fn large_log_is_rotated() {
    let data_dir = DataDir::with_cluster();
    let log = data_dir.data().join("postgres.log");
    let file = fs::File::create(&log).expect("open log");
    file.set_len(9 * 1024 * 1024).expect("sparse file");
    let mut cluster = data_dir.open();
    assert_eq!(start(&mut cluster), Started::Started);
    assert_eq!(cluster.stop(STOP_TIMEOUT), Stopped::Fast);
    assert!(fs::metadata(&log).expect("open log").len() < 1024 * 1024);
    assert_eq!(mode(&log), 0o600);
    let old = data_dir.data().join("postgres.log.1");
    assert_eq!(fs::metadata(old).expect("the old log").len(), 9 * 1024 * 1024);
}
