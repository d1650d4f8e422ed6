//! The TLS mode of a broker, `backup` and `restore` whose URL has no `sslmode`.

use std::process::Command;

use super::server::{Database, PASSWORD, Server};
use super::tls::{REMOTE_HOST, is_encrypted};
use crate::catalog::fixtures::{
    DATABASE_URL, durable, wait_for_degraded_reason, wait_until_connected,
};
use crate::postgres::directories::assert_refuses;
use crate::support::BrokerBuilder;
use crate::support::data_dir::DataDir;

const EXIT_INCOMPATIBLE_DATABASE: i32 = 76;
const REMEDIES: [&str; 3] = ["sslrootcert", "sslmode=require", "sslmode=disable"];

fn url(database: &Database, hosts: &str) -> String {
    let password = PASSWORD.replace('\\', r"\\").replace('\'', r"\'");
    let (port, name) = (database.server.port, &database.name);
    format!("host={hosts} port={port} user=either dbname={name} password='{password}'")
}

fn broker(url: &str) -> BrokerBuilder {
    durable().set(DATABASE_URL, url).set("QUEEN_ALLOW_FSYNC_OFF", "on")
}

fn certificate(database: &Database, name: &str) -> String {
    database.server.certificates.as_ref().expect("TLS server").path(name).display().to_string()
}

#[test]
fn tls_settings_apply_unless_the_url_says_otherwise() {
    let database = Server::dedicated().database();
    let url = url(&database, "127.0.0.1");
    for (name, value) in [("PG_SSLMODE", "require"), ("PG_USE_SSL", "on"), ("PGSSLMODE", "require")]
    {
        let refused = broker(&url).set(name, value).start();
        wait_for_degraded_reason(&refused, "does not support TLS");
        wait_for_degraded_reason(&refused, "sslmode=disable");
        drop(refused);
        wait_until_connected(&broker(&format!("{url} sslmode=disable")).set(name, value).start());
    }
}

#[test]
fn remote_server_without_tls_needs_a_setting() {
    let database = Server::dedicated().database();
    let builder = broker(&url(&database, REMOTE_HOST));
    assert_refuses(&builder, EXIT_INCOMPATIBLE_DATABASE, &REMEDIES);
    // A variable that is meant for other programs does not conflict with the remedy.
    let builder = builder.set("PGSSLROOTCERT", "system");
    wait_until_connected(&builder.set("PG_SSLMODE", "disable").start());
    // Each host of a list has its own default.
    wait_until_connected(&broker(&url(&database, &format!("{REMOTE_HOST},127.0.0.1"))).start());
}

#[test]
fn remote_certificate_is_verified() {
    let server = Server::shared();
    let database = server.database();
    let builder = broker(&url(&database, REMOTE_HOST));
    assert_refuses(&builder, EXIT_INCOMPATIBLE_DATABASE, &REMEDIES);
    let unrelated = builder.set("PG_SSLROOTCERT", certificate(&database, "other-root.crt"));
    assert_refuses(&unrelated, EXIT_INCOMPATIBLE_DATABASE, &REMEDIES);
    let root = certificate(&database, "root.crt");
    for (name, value) in
        [("SSL_CERT_FILE", &*root), ("PG_SSLROOTCERT", &root), ("PG_SSLMODE", "require")]
    {
        let database = server.database();
        let broker = broker(&url(&database, REMOTE_HOST)).set(name, value).start();
        wait_until_connected(&broker);
        assert!(is_encrypted(&database), "{name}");
    }
}

#[test]
fn backup_and_restore_verify_a_remote_server() {
    let server = Server::shared();
    let (source, target) = (server.database(), server.database());
    drop(source.open());
    let scratch = DataDir::empty();
    let run = |command: &str, file: &str, url: String, settings: &[(&str, &str)]| {
        let mut queen = Command::new(env!("CARGO_BIN_EXE_queen"));
        queen.arg(command).arg(scratch.root().join(file)).env(DATABASE_URL, url);
        let output = queen.envs(settings.iter().copied()).output().unwrap();
        (output.status.success(), String::from_utf8(output.stderr).unwrap())
    };
    let root = certificate(&source, "root.crt");
    for (command, database) in [("backup", &source), ("restore", &target)] {
        let (is_done, error) = run(command, "dump", url(database, REMOTE_HOST), &[]);
        assert!(!is_done && REMEDIES.iter().all(|it| error.contains(it)), "{command}: {error}");
        let trusted = [("SSL_CERT_FILE", &*root)];
        let (is_done, error) = run(command, "dump", url(database, REMOTE_HOST), &trusted);
        assert!(is_done, "{command}: {error}");
    }
    let both = url(&source, &format!("{REMOTE_HOST},127.0.0.1"));
    let (is_done, error) = run("backup", "second", both, &[]);
    assert!(is_done, "{error}");
}
