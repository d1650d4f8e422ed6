//! Which database `backup` and `restore` use, and who owns the files afterwards.

use std::fs::{self, DirBuilder};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, chown};
use std::path::Path;

use super::cli::{Shell, on_database};
use crate::catalog::fixtures::embedded_broker;
use crate::support::Database;
use crate::support::data_dir::{DataDir, is_root};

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
