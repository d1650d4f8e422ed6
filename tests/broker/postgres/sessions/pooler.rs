//! Connections through PgBouncer.

use std::assert_matches;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::process::{Child, Command};
use std::time::Duration;

use queen_postgres::{ConnectSettings, DbError, ServerRules, Session};

use super::server::{RULES, Server, patient_options};
use crate::support::data_dir::is_root;
use crate::support::poll::eventually_within;

struct Pooler(Child, std::path::PathBuf);

impl Drop for Pooler {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
        let _ = fs::remove_dir_all(&self.1);
    }
}

#[test]
#[ignore = "needs pgbouncer"]
fn transaction_pooling_is_rejected_and_no_setting_leaks() {
    let database = Server::shared().database();
    let user = database.value("SELECT current_user");
    let dir = std::env::temp_dir().join(format!("queen-pooler-{}", std::process::id()));
    fs::create_dir(&dir).unwrap();
    fs::set_permissions(&dir, fs::Permissions::from_mode(0o777)).unwrap();
    let sockets = database.server.sockets();
    let upstream = format!(
        "host={} port={} dbname={} user={user}",
        sockets.display(),
        database.server.port,
        database.name
    );
    let config = format!(
        "[databases]\nshared = {upstream} pool_mode=transaction pool_size=1\n\
         dedicated = {upstream} pool_mode=session\n\
         [pgbouncer]\nunix_socket_dir = {}\nlisten_port = 6432\nauth_type = any\n",
        dir.display()
    );
    fs::write(dir.join("pgbouncer.ini"), config).unwrap();
    let mut command = Command::new("pgbouncer");
    command.env("PATH", std::env::var("PATH").unwrap() + ":/usr/sbin");
    // PgBouncer does not run as root. It changes the user itself, because another user may have no
    // access to the program that tests/all.sh has found.
    if is_root() {
        let owner = Command::new("stat").arg("--printf=%U").arg(&sockets).output().unwrap();
        command.arg("-u").arg(String::from_utf8(owner.stdout).unwrap());
    }
    command.arg("-q").arg(dir.join("pgbouncer.ini"));
    let _pooler = Pooler(command.spawn().expect("tests/all.sh installs PgBouncer"), dir.clone());
    eventually_within(Duration::from_secs(20), "PgBouncer listens", || {
        UnixStream::connect(dir.join(".s.PGSQL.6432")).is_ok()
    });

    let address =
        |name: &str| format!("host={} port=6432 user={user} dbname={name}", dir.display());
    let open = |name| {
        let settings =
            ConnectSettings { database_url: Some(address(name)), ..ConnectSettings::default() };
        Session::open(
            &patient_options(&settings),
            &ServerRules { detect_pooler: true, ..RULES },
            &mut || true,
        )
    };
    let rejected = open("shared");
    assert_matches!(
        &rejected,
        Err(DbError::Incompatible { reason }) if reason.contains("PgBouncer")
    );
    let mut other = postgres::Client::connect(&address("shared"), postgres::NoTls).unwrap();
    // PgBouncer itself sets these two for each client.
    let leaked = "SELECT name FROM pg_settings WHERE source = 'session' AND name NOT IN ('application_name', 'client_encoding')";
    assert_eq!(other.execute(leaked, &[]).unwrap(), 0);
    open("dedicated").expect("session pooling works");
}
