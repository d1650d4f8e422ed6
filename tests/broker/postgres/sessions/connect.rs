//! Opening a session: session settings, server requirements and multi-host fallback.

use std::net::TcpListener;
use std::time::{Duration, Instant};

use queen_postgres::{ConnectOptions, ConnectSettings, ServerRules, Session};

use super::server::{
    PASSWORD, RULES, Server, TIMEOUT, catalog, connection_error, incompatible_error,
    patient_options,
};
use super::store::{declare, remove};
use crate::support::broker::free_port;
use crate::support::poll::step;

#[test]
fn session_sets_application_name() {
    let database = Server::shared().database();
    let mut session = database.open();
    assert!(session.changes(None, &mut || true).is_ok());
    let of_broker = "application_name = 'queen' AND datname = current_database()";
    let sql = format!("SELECT count(*) FROM pg_stat_activity WHERE {of_broker}");
    assert_eq!(database.value(&sql), "1");
}

#[test]
fn session_overrides_database_defaults() {
    let server = Server::shared();
    let database = server.database();
    let mut operator = server.client("postgres");
    for default in [
        "statement_timeout = 1",
        "lock_timeout = 1",
        "idle_in_transaction_session_timeout = 1",
        "idle_session_timeout = 1500",
        "session_replication_role = replica",
        "search_path = nowhere",
        "standard_conforming_strings = off",
        "default_transaction_isolation = serializable",
        "default_transaction_deferrable = on",
        "synchronous_commit = off",
    ] {
        let alter = format!("ALTER DATABASE {} SET {default}", database.name);
        operator.batch_execute(&alter).expect(default);
    }
    let (mut session, mut other) = (database.open(), database.open());
    let known = other.changes(None, &mut || true).expect("query result");
    let known = known.expect("full snapshot").revision;
    assert_eq!(session.store(&[declare("followed", "{}")], TIMEOUT), Ok(()));
    // Exceed the database's `idle_session_timeout`.
    let end = Instant::now() + Duration::from_secs(2);
    while Instant::now() < end {
        step();
    }
    let changes = other.changes(Some(known), &mut || true);
    let changes = changes.expect("query result").expect("change");
    assert_eq!(changes.declared.len(), 1);
    assert_eq!(session.store(&[remove("followed")], TIMEOUT), Ok(()));
}

#[test]
fn fsync_off_is_rejected() {
    let database = Server::shared().database();
    let rules = ServerRules { allow_fsync_off: false, detect_pooler: false };
    let opened = Session::open(&database.target(), &rules, &mut || true);
    let reason = incompatible_error(opened);
    assert!(reason.contains("fsync"), "{reason}");
    // The schema was not created.
    assert_eq!(database.value("SELECT to_regnamespace('queen')"), "");
}

#[test]
fn non_utf8_encoding_is_rejected() {
    let options = "ENCODING 'LATIN1' LC_COLLATE 'C' LC_CTYPE 'C' TEMPLATE template0";
    let database = Server::shared().database_with(options);
    let reason = incompatible_error(database.try_open());
    assert!(reason.contains("LATIN1") && reason.contains("UTF8"), "{reason}");
}

#[test]
fn read_only_database_without_schema_is_reported() {
    let database = Server::shared().database();
    database
        .run(&format!("ALTER DATABASE {} SET default_transaction_read_only = on", database.name));
    let reason = connection_error(database.try_open());
    assert!(reason.contains("read-only") && reason.contains("create the queen schema"), "{reason}");
}

#[test]
fn missing_privilege_error_suggests_grant() {
    let database = Server::shared().database();
    let user = format!("poor_{}", uuid::Uuid::new_v4().simple());
    database.run(&format!("CREATE ROLE {user} LOGIN"));
    let settings = ConnectSettings { user: Some(user.clone()), ..database.settings() };
    let target = patient_options(&settings);
    let open = || Session::open(&target, &RULES, &mut || true);
    let reason = connection_error(open());
    assert!(reason.contains("GRANT CREATE ON DATABASE"), "{reason}");
    // A pre-created schema works without the CREATE privilege.
    database.run(&format!("CREATE SCHEMA queen AUTHORIZATION {user}"));
    let session = open().expect("open session");
    assert!(catalog(session).changes(None, &mut || true).is_ok());
}

#[test]
fn falls_back_to_next_host() {
    let server = Server::shared();
    let database = server.database();
    // The first host refuses connections and the second never responds.
    let closed = TcpListener::bind("127.0.0.1:0").expect("bind port");
    let closed_port = closed.local_addr().expect("local address").port();
    drop(closed);
    let silent = TcpListener::bind("127.0.0.1:0").expect("bind port");
    let silent_port = silent.local_addr().expect("local address").port();
    let hosts = [closed_port, silent_port, server.port].map(|port| format!("127.0.0.1:{port}"));
    // The silent host takes all of this time, but the login on a busy machine must fit in it too.
    let url = format!("postgres://either@{}/{}?connect_timeout=10", hosts.join(","), database.name);
    let settings = ConnectSettings {
        database_url: Some(url),
        password: Some(PASSWORD.to_owned()),
        ..ConnectSettings::default()
    };
    let target = ConnectOptions::parse(&settings).expect("valid settings");
    let rules = ServerRules { detect_pooler: true, ..RULES };
    Session::open(&target, &rules, &mut || true).expect("open session");
}

#[test]
fn unresponsive_host_times_out() {
    let silent = TcpListener::bind("127.0.0.1:0").expect("bind port");
    let port = silent.local_addr().expect("local address").port();
    for mode in ["disable", "prefer", "require"] {
        let settings = ConnectSettings {
            host: Some("127.0.0.1".to_owned()),
            port: Some(port.to_string()),
            ssl_mode: Some(mode.to_owned()),
            ..ConnectSettings::default()
        };
        let target = ConnectOptions::parse(&settings).expect("valid settings");
        let mut calls = 0;
        let opened = Session::open(&target, &RULES, &mut || {
            calls += 1;
            true
        });
        let reason = connection_error(opened);
        // The callback nominally runs every 50 ms; allow for machine load.
        assert!(calls >= 10, "{calls}");
        assert_eq!(reason.matches("no response within 2000 ms").count(), 1, "{mode}: {reason}");
    }
}

#[test]
fn connection_error_numbers_the_hosts_instead_of_naming_them() {
    let database = Server::shared().database();
    let settings = ConnectSettings {
        host: Some("127.0.0.1,127.0.0.1".to_owned()),
        port: Some(format!("{},{}", free_port(), database.server.port)),
        ..database.network_settings("stranger")
    };
    let target = patient_options(&settings);
    let reason = connection_error(Session::open(&target, &RULES, &mut || true));
    assert!(reason.contains("refused") && reason.contains("host 2: no pg_hba.conf"), "{reason}");
    for name in ["127.0.0.1", "stranger", &database.name] {
        assert!(!reason.contains(name), "{reason}");
    }
}
