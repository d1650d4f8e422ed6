//! Embedded PostgreSQL startup errors name the problem and the remedy.

use std::assert_matches;
use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};
use std::path::PathBuf;

use queen_postgres::{EmbeddedConfig, EmbeddedError, EmbeddedPostgres, find_installations};

use crate::support::data_dir::{DataDir, installations, is_root, start, try_start};

fn open_error(config: EmbeddedConfig) -> EmbeddedError {
    match EmbeddedPostgres::open(config) {
        Err(err) => err,
        Ok(cluster) => panic!("{cluster:?}"),
    }
}

#[test]
fn non_cluster_directory_is_rejected_untouched() {
    let data_dir = DataDir::empty();
    fs::create_dir_all(data_dir.cluster()).expect("access directory");
    fs::write(data_dir.cluster().join("precious"), "1").expect("access file");
    if is_root() {
        chown(data_dir.cluster(), Some(65_534), None).expect("chown");
    }
    let err = open_error(data_dir.config());
    assert_matches!(err, EmbeddedError::NotACluster { .. });
    assert!(err.to_string().contains("move it"));
    assert!(data_dir.cluster().join("precious").exists());
}

#[test]
fn version_mismatch_is_rejected() {
    let data_dir = DataDir::with_cluster();
    fs::write(data_dir.cluster().join("PG_VERSION"), "9.6\n").expect("version");
    let err = open_error(data_dir.config());
    assert_matches!(err, EmbeddedError::VersionMismatch { .. });
    let text = err.to_string();
    assert!(text.contains("PostgreSQL 9.6") && text.contains("QUEEN_PG_BIN"), "{text}");
}

#[test]
fn start_failure_includes_server_log() {
    let data_dir = DataDir::with_cluster();
    let conf = data_dir.cluster().join("postgresql.conf");
    let text = fs::read_to_string(&conf).expect("access postgresql.conf");
    fs::write(&conf, format!("{text}\nno_such_setting = 1\n")).expect("access postgresql.conf");
    let mut cluster = data_dir.open();
    let err = try_start(&mut cluster).expect_err("start should fail");
    assert_matches!(err, EmbeddedError::StartFailed { .. });
    let message = err.to_string();
    assert!(message.contains("no_such_setting") && message.contains("postgres.log"), "{message}");
    assert_eq!(cluster.address(), None);
    fs::write(&conf, text).expect("access postgresql.conf");
    start(&mut cluster);
}

#[test]
fn cluster_permissions_are_repaired() {
    let data_dir = DataDir::with_cluster();
    let open = fs::Permissions::from_mode(0o755);
    fs::set_permissions(data_dir.cluster(), open).expect("set permissions");
    let mut cluster = data_dir.open();
    start(&mut cluster);
    let mode = fs::metadata(data_dir.cluster()).expect("stat cluster").mode();
    assert_eq!(mode & 0o777, 0o700);
}

#[test]
fn symlinked_log_is_rejected() {
    let data_dir = DataDir::with_cluster();
    let target = data_dir.root().join("target");
    fs::write(&target, "").expect("access file");
    symlink(&target, data_dir.data().join("postgres.log")).expect("create symlink");
    let mut cluster = data_dir.open();
    let err = try_start(&mut cluster).expect_err("symlink should be rejected");
    assert_matches!(err, EmbeddedError::Io { .. });
    assert_eq!(fs::read_to_string(&target).expect("access file"), "");
}

#[test]
fn uncreatable_data_dir_is_reported() {
    let data_dir = DataDir::empty();
    fs::write(data_dir.data(), "a file").expect("access file");
    let err = open_error(EmbeddedConfig::new(data_dir.data().join("deeper"), installations()));
    assert_matches!(err, EmbeddedError::Io { .. });
    assert!(err.to_string().contains("QUEEN_DATA_DIR"), "{err}");
}

#[test]
fn invalid_pg_bin_is_reported() {
    let err = find_installations(Some(&PathBuf::from("/nowhere"))).expect_err("search should fail");
    assert!(err.to_string().contains("QUEEN_PG_BIN=/nowhere"), "{err}");
}

#[test]
#[ignore = "needs root"]
fn inaccessible_parent_directory_is_reported() {
    assert!(is_root(), "this test needs root");
    let data_dir = DataDir::named("closed/data");
    let closed = data_dir.root().join("closed");
    fs::create_dir(&closed).expect("access directory");
    fs::set_permissions(&closed, fs::Permissions::from_mode(0o700)).expect("set permissions");
    let err = open_error(data_dir.config());
    let text = err.to_string();
    match err {
        EmbeddedError::Inaccessible { blocked_at, .. } => {
            assert_eq!(blocked_at, fs::canonicalize(&closed).expect("path exists"));
        }
        other => panic!("{other:?}"),
    }
    assert!(text.contains("QUEEN_DATA_DIR") && text.contains("/closed; grant access"), "{text}");
    fs::set_permissions(&closed, fs::Permissions::from_mode(0o711)).expect("set permissions");
    drop(data_dir.open());
}

#[test]
#[ignore = "needs root"]
fn root_owned_cluster_is_rejected() {
    assert!(is_root(), "this test needs root");
    let data_dir = DataDir::with_cluster();
    chown(data_dir.cluster(), Some(0), Some(0)).expect("chown");
    let err = open_error(data_dir.config());
    assert_matches!(err, EmbeddedError::WrongOwner { .. });
    assert!(err.to_string().contains("chown -R"), "{err}");
}

#[test]
#[ignore = "needs root"]
fn root_runs_server_as_cluster_owner() {
    assert!(is_root(), "this test needs root");
    let data_dir = DataDir::with_cluster();
    let status = std::process::Command::new("chown")
        .args(["-R", "65534:65534"])
        .arg(data_dir.cluster())
        .status();
    assert!(status.expect("chown runs").success());
    let mut cluster = data_dir.open();
    start(&mut cluster);
    let pid = cluster.pid().expect("process is running");
    let process = fs::metadata(format!("/proc/{pid}")).expect("process is running");
    assert_eq!(process.uid(), 65_534);
}
