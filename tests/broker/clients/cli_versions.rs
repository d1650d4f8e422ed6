//! `backup` and `restore` with several major versions of PostgreSQL.

use std::fs;
use std::path::Path;

use super::cli::{Shell, on_database};
use crate::catalog::fixtures::embedded_broker;
use crate::startup::embedded::start_with_initdb;
use crate::support::Database;
use crate::support::data_dir::{DataDir, installations, note, write_script};
use queen_postgres::find_installations;

/// Creates client tools of `version` in `dir`. They run `script`, in which `$real` is the installed
/// program of the same name.
fn fake_tools(dir: &Path, version: u32, script: &str) -> String {
    let real_dir = installations()[0].dir().to_owned();
    for program in ["pg_dump", "pg_restore", "psql"] {
        let real = real_dir.join(program);
        let header = format!(
            "[ $1 = --version ] && exec echo '(PostgreSQL) {version}.1'\nreal='{}'",
            real.display()
        );
        write_script(&dir.join(program), &format!("{header}\n{script}"));
    }
    dir.display().to_string()
}

#[test]
#[ignore = "slow"]
fn tools_suit_an_external_server() {
    let (source, target) = (Database::create(), Database::create());
    Shell::at(&on_database(&source).start()).run(&[("push q 7", 0, "")]);
    let scratch = DataDir::empty();
    let dir = fake_tools(scratch.root(), 11, "echo 'server version mismatch' >&2; exit 1");
    let shell = |url| Shell(vec![("DATABASE_URL", url), ("PATH", format!("{dir}:/usr/bin:/bin"))]);
    shell(source.url()).run(&[(&format!("backup {dir}/dump"), 0, "Wrote ")]);
    shell(target.url()).run(&[(&format!("restore {dir}/dump"), 0, "Restored ")]);

    // `psql` reports a server that is newer than all tools.
    fake_tools(scratch.root(), 98, "echo 990001");
    shell(source.url()).run(&[(&format!("backup {dir}/other"), 1, "postgresql-client-99")]);
}

#[test]
#[ignore = "slow; needs postgresql_before_17"]
fn newer_tools_restore_to_an_older_server() {
    assert!(installations()[0].version() < 17, "the server must not know transaction_timeout");
    let target = Database::create();
    let scratch = DataDir::empty();
    let script = r#"case $0 in *psql) exec "$real" "$@" ;; esac
        echo "SET transaction_timeout = 0;
CREATE SCHEMA queen;
CREATE TABLE queen.t (line text);
COPY queen.t FROM stdin;
SET transaction_timeout = 0;
\\.""#;
    let dir = fake_tools(scratch.root(), 17, script);
    // Only PostgreSQL 17 and later can read this format.
    fs::write(scratch.root().join("dump"), b"PGDMP\x01\x10").unwrap();
    let shell = Shell(vec![("DATABASE_URL", target.url()), ("QUEEN_PG_BIN", dir.clone())]);
    shell.run(&[(&format!("restore {dir}/dump"), 0, "Restored ")]);
    assert_eq!(target.client().query("SELECT FROM queen.t", &[]).unwrap().len(), 1);
}

/// Follows "Major upgrades" in docs/operations/postgresql.md, from the oldest installed version to the newest
/// or to the one in `QUEEN_TEST_NEW_PG_BIN`.
#[test]
#[ignore = "slow"]
fn major_upgrade_keeps_data() {
    let mut found = installations();
    found.sort_by_key(|installation| installation.version());
    if let Some(dir) = std::env::var_os("QUEEN_TEST_NEW_PG_BIN") {
        found.extend(find_installations(Some(dir.as_ref())).unwrap());
    }
    let (old, new) = (&found[0], &found[found.len() - 1]);
    if old.version() == new.version() {
        note("the major upgrade keeps the version, because only one PostgreSQL is installed");
    }
    let data_dir = DataDir::in_memory("data");
    let [old_bin, new_bin] = [old, new].map(|each| each.dir().display().to_string());
    let broker = |bin: &str| embedded_broker(&data_dir).set("QUEEN_PG_BIN", bin);
    let shell = |bin: &str| {
        let data = data_dir.data().display().to_string();
        Shell(vec![("QUEEN_DATA_DIR", data), ("QUEEN_PG_BIN", bin.to_owned())])
    };
    let before = start_with_initdb(&broker(&old_bin));
    Shell::at(&before).run(&[
        ("push q < 1\n2", 0, ""),
        ("pop q", 0, "1"),
        ("kv put n k 3", 0, ""),
        ("timer schedule q later 1h 4", 0, ""),
        ("queue configure e -e retryLimit=77", 0, ""),
    ]);
    before.terminate();

    let file = data_dir.root().join("dump").display().to_string();
    shell(&old_bin).run(&[(&format!("backup {file}"), 0, "")]);
    fs::rename(data_dir.cluster(), data_dir.data().join("cluster.old")).unwrap();
    shell(&new_bin).run(&[(&format!("restore {file}"), 0, "")]);

    let version = fs::read_to_string(data_dir.cluster().join("PG_VERSION")).unwrap();
    assert_eq!(version.trim(), new.version().to_string());
    let after = broker(&new_bin).start();
    Shell::at(&after).run(&[
        ("pop q", 0, "2"),
        ("kv get n k", 0, "3"),
        ("timer list q", 0, "later"),
        ("queue show e -e --json", 0, r#""retryLimit":77"#),
        ("push q 5", 0, ""),
        ("pop q", 0, "5"),
    ]);
    after.terminate();
}
