//! Opens the database, the spool and the backup that each stored format's own build has written.
//!
//! `tests/make_fixture.py` makes a fixture. Its `checks.jsonl` has the settings, and then requests
//! with the fields that their responses must have.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use queen_postgres::Schema;
use serde::Deserialize;

use crate::support::data_dir::{DataDir, copy};
use crate::tenant::*;

#[derive(Deserialize)]
struct Header {
    settings: BTreeMap<String, String>,
}

#[derive(Debug, Deserialize)]
struct Check {
    /// `None` for the operator.
    tenant: Option<String>,
    method: String,
    path: String,
    body: Option<Value>,
    expected: Value,
    /// The request is repeated until it passes.
    #[serde(default)]
    poll: bool,
    /// The last fencing token of the lock that the request acquires.
    token_above: Option<u64>,
}

impl Check {
    fn send(&self, broker: &Broker) -> Value {
        let tenant = self.tenant.clone().unwrap_or_else(|| Uuid::nil().to_string());
        let body = self.body.as_ref().map(Value::to_string).unwrap_or_default();
        let response =
            Tenant { id: tenant, ..Tenant::on(broker) }.request(&self.method, &self.path, body);
        if response.status == 204 { Value::Null } else { response.json() }
    }

    fn run(&self, broker: &Broker) {
        if self.poll {
            let passes = || has_fields(&self.send(broker), &self.expected);
            return eventually_within(WAIT_TIMEOUT, &format!("{self:?}"), passes);
        }
        let response = self.send(broker);
        let Check { method, path, expected, .. } = self;
        assert!(
            has_fields(&response, expected),
            "{method} {path}\nexpected {expected}\n   found {response}"
        );
        if self.token_above.is_some() {
            assert!(response["results"][0]["token"].as_u64() > self.token_above, "{response}");
        }
    }
}

fn fixtures_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/formats/fixtures")
}

pub(crate) fn fixture_names() -> Vec<String> {
    let entries = fs::read_dir(fixtures_dir()).unwrap();
    Vec::from_iter(entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()))
}

/// The dumps are compressed, which keeps their old SQL out of searches.
fn decompress(fixture: &str, name: &str) -> Vec<u8> {
    let path = fixtures_dir().join(fixture).join(name);
    let output = Command::new("zcat").arg(path).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    output.stdout
}

/// The statements that create a fixture's database.
pub(crate) fn database_sql(fixture: &str) -> String {
    String::from_utf8(decompress(fixture, "database.sql.gz")).unwrap()
}

/// Starts a broker on `database` and a copy of the fixture's spool, and runs all checks.
fn assert_is_served(fixture: &str, database: &Database) {
    let dir = fixtures_dir().join(fixture);
    let text = fs::read_to_string(dir.join("checks.jsonl")).unwrap();
    let (header, checks) = text.split_once('\n').unwrap();
    let scratch = DataDir::empty();
    let spool = scratch.root().join("spool");
    copy(&dir.join("spool"), &spool);

    let mut builder = durable_broker(database).set("QUEEN_SPOOL_DIR", spool.display());
    for (name, value) in serde_json::from_str::<Header>(header).unwrap().settings {
        builder = builder.set(&name, value);
    }
    let broker = builder.start();
    wait_until_connected(&broker);
    let checks =
        Vec::<Check>::from_iter(checks.lines().map(|line| serde_json::from_str(line).unwrap()));
    assert!(checks.len() > 50, "{fixture} has {} checks", checks.len());
    checks.iter().for_each(|check| check.run(&broker));
    assert!(!broker.output().contains(" ERROR "), "the broker has logged an error");
}

fn assert_opens(fixture: &str) {
    let database = Database::create();
    database.execute(&database_sql(fixture));
    assert_is_served(fixture, &database);

    // The prototype has no command for backups.
    if fixture != "prototype" {
        let database = Database::create();
        let scratch = DataDir::empty();
        let backup = scratch.root().join("backup.dump");
        fs::write(&backup, decompress(fixture, "backup.dump.gz")).unwrap();
        let output = Command::new(env!("CARGO_BIN_EXE_queen"))
            .arg("restore")
            .arg(backup)
            .env("DATABASE_URL", database.url())
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
        assert_is_served(fixture, &database);
    }
}

macro_rules! fixtures {
    ($($test:ident: $fixture:literal,)*) => {
        const TESTED: &[&str] = &[$($fixture),*];
        $(#[test]
        fn $test() {
            assert_opens($fixture);
        })*
    };
}

fixtures! {
    opens_the_prototype: "prototype",
    opens_0_1_0: "0.1.0",
    opens_0_2_0: "0.2.0",
    opens_0_3_0: "0.3.0",
    opens_0_5_0: "0.5.0",
    opens_0_6_0: "0.6.0",
    opens_0_7_3: "0.7.3",
    opens_0_7_5: "0.7.5",
    opens_schema_23: "schema_23",
    opens_schema_30: "schema_30",
}

#[test]
fn every_fixture_is_opened() {
    for name in fixture_names() {
        assert!(TESTED.contains(&name.as_str()), "add {name} to `fixtures!`");
    }
}

#[test]
fn current_schema_has_a_fixture() {
    let row = format!("INSERT INTO queen.schema_version VALUES ({},", Schema::current().version());
    let has_row = |fixture: &&str| database_sql(fixture).contains(&row);
    assert!(TESTED.iter().any(has_row), "make one with tests/make_fixture.py");
}
