//! Passwords never appear in `Debug` output, errors, logs or command lines.

use std::fs;
use std::io::{self, Write};
use std::sync::{Arc, Mutex};

use queen_postgres::{ConnectOptions, ConnectSettings, Session};
use tracing_subscriber::fmt::MakeWriter;

use super::server::{
    Database, PASSWORD, RULES, Server, TIMEOUT, catalog, connection_error, patient_options,
};
use super::store::declare;

fn percent_encode(text: &str) -> String {
    text.bytes().map(|byte| format!("%{byte:02X}")).collect()
}

/// Equivalent settings as a URL, a key/value string and separate variables.
fn settings_variants(database: &Database, password: &str) -> [ConnectSettings; 3] {
    let (port, name) = (database.server.port, &database.name);
    let escaped = password.replace('\\', r"\\").replace('\'', r"\'");
    let from_url =
        |text: String| ConnectSettings { database_url: Some(text), ..ConnectSettings::default() };
    [
        from_url(format!("postgres://either:{}@127.0.0.1:{port}/{name}", percent_encode(password))),
        from_url(format!(
            "host=127.0.0.1 port={port} dbname={name} user=either password='{escaped}'"
        )),
        ConnectSettings {
            password: Some(password.to_owned()),
            ..database.network_settings("either")
        },
    ]
}

/// Captures log output.
#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<u8>>>);

impl Write for Log {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().expect("lock log").write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl MakeWriter<'_> for Log {
    type Writer = Log;

    fn make_writer(&self) -> Log {
        self.clone()
    }
}

#[test]
fn login_does_not_leak_password() {
    let database = Server::shared().database();
    let log = Log::default();
    let subscriber = tracing_subscriber::fmt()
        .with_max_level(tracing::Level::TRACE)
        .with_writer(log.clone())
        .finish();
    let mut outputs = Vec::new();
    tracing::subscriber::with_default(subscriber, || {
        for settings in settings_variants(&database, PASSWORD) {
            let target = patient_options(&settings);
            let session = Session::open(&target, &RULES, &mut || true).expect("open session");
            let mut session = catalog(session);
            session.store(&[declare("a", "{}")], TIMEOUT).expect("stored");
            outputs.push(format!("{settings:?} {target:?} {session:?}"));
            outputs.push(command_lines());
        }
        for settings in settings_variants(&database, "wrong-s3cret-pass") {
            let target = patient_options(&settings);
            let opened = Session::open(&target, &RULES, &mut || true);
            let reason = connection_error(opened);
            assert!(reason.contains("password authentication failed"), "{reason}");
            outputs.push(format!("{settings:?} {target:?} {reason}"));
        }
    });
    outputs.push(String::from_utf8_lossy(&log.0.lock().expect("lock log")).into_owned());
    for text in outputs {
        assert!(!text.contains("s3cret-pass"), "{text}");
    }
}

fn command_lines() -> String {
    let entries = fs::read_dir("/proc").expect("/proc").flatten();
    let lines = entries.filter_map(|entry| fs::read(entry.path().join("cmdline")).ok());
    lines
        .map(|line| String::from_utf8_lossy(&line).into_owned())
        .collect::<Vec<String>>()
        .join("\n")
}

#[test]
fn parse_errors_omit_values() {
    let from_url = |text: &str| ConnectSettings {
        database_url: Some(text.to_owned()),
        ..ConnectSettings::default()
    };
    for (settings, text) in [
        (from_url("postgres://u:a@s3cret@h/d"), "DATABASE_URL"),
        (from_url("postgres://u:s3cret/x@h/d"), "DATABASE_URL"),
        (from_url("postgres://u:s3cret@h/d?s3cret=1"), "DATABASE_URL"),
        (from_url("postgres://u:s3cret@h/d?sslmode=s3cret"), "sslmode"),
        (from_url("postgres://u:s3cret@h:70000/d"), "DATABASE_URL"),
        (from_url("host=h password=my s3cret word"), "DATABASE_URL"),
        (from_url("mongodb://u:s3cret@h/d"), "DATABASE_URL"),
        (
            ConnectSettings { port: Some("s3cret".to_owned()), ..ConnectSettings::default() },
            "PG_PORT",
        ),
        (
            ConnectSettings { ssl_mode: Some("s3cret".to_owned()), ..ConnectSettings::default() },
            "PG_SSLMODE",
        ),
    ] {
        let errors = ConnectOptions::parse(&settings).expect_err("settings should be invalid");
        let errors = errors.join("\n");
        assert!(errors.contains(text), "{errors}");
        assert!(!errors.contains("s3cret"), "{errors}");
        assert!(!format!("{settings:?}").contains("s3cret"));
    }
}
