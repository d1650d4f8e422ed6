//! Which database `backup` and `restore` use, and who owns the files afterwards.

use std::fs::{self, DirBuilder};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, chown};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use super::cli::{Shell, on_database};
use crate::catalog::fixtures::embedded_broker;
use crate::postgres::directories::{assert_refuses, remove_all_records};
use crate::startup::embedded::with_fsync_cluster;
use crate::support::data_dir::{DataDir, is_root};
use crate::support::{Database, eventually_within};

/// Stands for the user of the Debian package's service. All Linux systems have it.
const SERVICE_USER_ID: u32 = 65_534;

/// Backs up a database whose queue `q` has the message 7, and returns the path of the dump.
fn dump_in(dir: &Path) -> String {
    let database = Database::create();
    Shell::at(&on_database(&database).start()).run(&[("push q 7", 0, "")]);
    let file = dir.join("dump").display().to_string();
    let (name, port) = (database.name(), database.port());
    let output = Shell(vec![("DATABASE_URL", database.url_with_login("queen:s3cret"))]).run(&[(
        &format!("backup {file}"),
        0,
        &format!(" to {file} from database \"{name}\" on 127.0.0.1, port {port}.\n"),
    )]);
    assert!(!output.contains("s3cret"), "{output}");
    file
}

#[test]
fn variables_of_libpq_do_not_choose_the_database() {
    let scratch = DataDir::empty();
    let file = dump_in(scratch.root());
    let (target, other) = (Database::create(), Database::create());
    let (port, other_name) = (target.port(), other.name().to_owned());
    let services = scratch.root().join("services");
    fs::write(&services, format!("[other]\ndbname={other_name}\n")).unwrap();
    Shell(vec![
        ("DATABASE_URL", target.url()),
        ("PGSERVICEFILE", services.display().to_string()),
        ("PGSERVICE", "other".to_owned()),
        // The broker ignores these too, and each of them makes libpq fail.
        ("PGGSSENCMODE", "require".to_owned()),
        ("PGCHANNELBINDING", "require".to_owned()),
        ("PGCLIENTENCODING", "unknown".to_owned()),
    ])
    .run(&[
        (&format!("restore {file}"), 0, &format!("to database \"{}\" on", target.name())),
        (&format!("backup {file}.2"), 0, &format!("from database \"{}\" on", target.name())),
    ]);

    // Without a name in the URL, the database is named after the user, and does not exist.
    let without_name = format!("postgres://queen@127.0.0.1:{port}");
    Shell(vec![("DATABASE_URL", without_name), ("PGDATABASE", other_name.clone())]).run(&[(
        &format!("restore {file}"),
        1,
        "database \"...\" does not exist",
    )]);
    let schema = "SELECT FROM pg_namespace WHERE nspname = 'queen'";
    assert!(other.client().query(schema, &[]).unwrap().is_empty());
}

#[test]
fn errors_do_not_quote_the_password_of_a_mistyped_url() {
    let scratch = DataDir::empty();
    let file = dump_in(scratch.root());
    let database = Database::create();
    let (name, port) = (database.name(), database.port());
    for (url, code) in [
        (format!("postgres://queen;s3cret@127.0.0.1:{port}/{name}"), 1),
        (format!("postgres://queen@127.0.0.1:{port}/{name}:s3cret"), 1),
        ("postgres:///db?host=/nowhere/queen:s3cret".to_owned(), 1),
        (format!("postgres://queen@127.0.0.1:{port}/{name}&password=s3cret"), 78),
        ("postgres://db.example/db?sslrootcert=/ca.pem;password=s3cret".to_owned(), 78),
        ("host=127.0.0.1;user=queen;Password=s3cret".to_owned(), 78),
    ] {
        let shell = Shell(vec![("DATABASE_URL", url)]);
        for command in [format!("backup {file}.2"), format!("restore {file}")] {
            let output = shell.run(&[(&command, code, "")]);
            assert!(!output.contains("s3cret"), "{output}");
        }
    }
}

#[test]
#[ignore = "needs root"]
fn restore_by_root_gives_the_cluster_to_the_owner_of_the_data_directory() {
    assert!(is_root(), "this test needs root");
    let (data_dir, binary_dir) = (DataDir::in_memory("data"), DataDir::empty());
    let file = dump_in(data_dir.root());
    DirBuilder::new().mode(0o700).create(data_dir.data()).unwrap();
    chown(data_dir.data(), Some(SERVICE_USER_ID), Some(SERVICE_USER_ID)).unwrap();
    let data = data_dir.data().display().to_string();
    Shell(vec![("QUEEN_DATA_DIR", data)]).run(&[(&format!("restore {file}"), 0, "Restored ")]);

    let service = embedded_broker(&data_dir).run_as(SERVICE_USER_ID, binary_dir.root()).start();
    Shell::at(&service).run(&[("pop q", 0, "7")]);
    service.terminate();
}

#[test]
#[ignore = "needs root"]
fn failed_command_changes_no_owner() {
    assert!(is_root(), "this test needs root");
    let data_dir = DataDir::empty();
    let (data, lock) = (data_dir.data(), data_dir.data().join("broker.lock"));
    let shell = Shell(vec![("QUEEN_DATA_DIR", data.display().to_string())]);
    let owner = || fs::metadata(&lock).unwrap().uid();
    // The directory does not reveal the service's user, and PostgreSQL cannot enter it.
    DirBuilder::new().mode(0o700).create(data).unwrap();
    fs::write(&lock, "").unwrap();
    for uid in [0, SERVICE_USER_ID] {
        chown(&lock, Some(uid), None).unwrap();
        shell.run(&[("restore /dev/null", 1, "cannot access the data directory")]);
        assert_eq!(owner(), uid);
    }

    // Root has copied a cluster into the service's directory, which has no lock file yet.
    chown(data, Some(SERVICE_USER_ID), Some(SERVICE_USER_ID)).unwrap();
    fs::create_dir(data_dir.cluster()).unwrap();
    fs::remove_file(&lock).unwrap();
    shell.run(&[("restore /dev/null", 1, "chown -R nobody")]);
    assert_eq!(owner(), SERVICE_USER_ID);
}

fn shell_in(data_dir: &DataDir) -> Shell {
    Shell(vec![("QUEEN_DATA_DIR", data_dir.data().display().to_string())])
}

#[test]
fn leftover_embedded_database_is_neither_dumped_nor_restored() {
    let (data_dir, database) = (with_fsync_cluster(DataDir::in_memory("data")), Database::create());
    embedded_broker(&data_dir).start().terminate();
    let _broker = embedded_broker(&data_dir).on_database(&database).start();
    let file = data_dir.root().join("dump");
    let error = "belongs to an external database; set DATABASE_URL";
    shell_in(&data_dir)
        .run(&[(&format!("backup {}", file.display()), 1, error), ("restore /dev/null", 1, error)]);
    assert!(!file.exists());
}

#[test]
fn failed_restore_removes_what_it_created() {
    let data_dir = DataDir::in_memory("data");
    let failure = ("restore /dev/null", 1, "nothing was restored");
    shell_in(&data_dir).run(&[failure]);
    assert!(!data_dir.data().exists());
    fs::create_dir(data_dir.data()).unwrap();
    shell_in(&data_dir).run(&[failure]);
    fs::remove_dir(data_dir.data()).expect("the directory is still empty");
}

#[test]
fn failed_restore_is_not_followed_by_an_empty_database() {
    let data_dir = with_fsync_cluster(DataDir::in_memory("data"));
    let failure = ("restore /dev/null", 1, "nothing was restored");
    shell_in(&data_dir).run(&[failure]);
    remove_all_records(&data_dir);
    fs::rename(data_dir.cluster(), data_dir.data().join("cluster.old")).unwrap();
    shell_in(&data_dir).run(&[failure]);
    assert!(!data_dir.cluster().exists() && data_dir.unfinished().is_empty());
    assert_refuses(&embedded_broker(&data_dir), 73, &["`cluster` is missing"]);
}

#[test]
fn cluster_of_a_killed_restore_is_refused_until_it_is_repeated() {
    let data_dir = DataDir::in_memory("data");
    let file = dump_in(data_dir.root());
    // The restore waits for its input.
    let mut restore = Command::new(env!("CARGO_BIN_EXE_queen"))
        .args(["restore", "/dev/stdin"])
        .envs(shell_in(&data_dir).0)
        .stdin(Stdio::piped())
        .spawn()
        .unwrap();
    let limit = Duration::from_secs(120);
    eventually_within(limit, "the new server runs", || data_dir.postmaster().is_some());
    restore.kill().unwrap();
    restore.wait().unwrap();
    assert_refuses(&embedded_broker(&data_dir), 73, &["restore that has not finished"]);

    shell_in(&data_dir).run(&[(&format!("restore {file}"), 0, "Restored ")]);
    let broker = embedded_broker(&data_dir).start();
    Shell::at(&broker).run(&[("pop q", 0, "7")]);
    broker.terminate();
}

#[test]
#[ignore = "needs root"]
fn backup_by_root_leaves_only_files_of_the_service() {
    assert!(is_root(), "this test needs root");
    let data_dir = DataDir::in_memory("data");
    let file = dump_in(data_dir.root());
    DirBuilder::new().mode(0o700).create(data_dir.data()).unwrap();
    chown(data_dir.data(), Some(SERVICE_USER_ID), Some(SERVICE_USER_ID)).unwrap();
    shell_in(&data_dir).run(&[(&format!("restore {file}"), 0, "Restored ")]);
    let entries = || fs::read_dir(data_dir.data()).unwrap().map(|entry| entry.unwrap().path());
    entries().filter(|path| path.is_file()).for_each(|path| fs::remove_file(path).unwrap());
    shell_in(&data_dir).run(&[(&format!("backup {file}.2"), 0, "Wrote ")]);
    assert!(data_dir.data().join("uses-embedded-database").exists());
    for path in entries() {
        assert_eq!(fs::metadata(&path).unwrap().uid(), SERVICE_USER_ID, "{}", path.display());
    }
}
