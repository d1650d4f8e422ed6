//! Schema creation and migration, and rejection of databases with a different schema.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fs, thread};

use queen_postgres::{ConnectSettings, DbError, Migration, Schema, Session};

use super::server::{
    Database, RULES, Server, connection_error, incompatible_error, patient_options,
};
use crate::durable::formats::{database_sql, fixture_names};
use crate::support::data_dir::installations;
use crate::support::poll::eventually;

fn open_concurrently(database: &Database, count: usize) {
    thread::scope(|scope| {
        let opening: Vec<_> = (0..count).map(|_| scope.spawn(|| database.open())).collect();
        for handle in opening {
            let mut session = handle.join().expect("open session");
            assert!(session.changes(None, &mut || true).is_ok());
        }
    });
}

#[test]
fn concurrent_brokers_create_schema_once() {
    let server = Server::shared();
    for count in [2, 8, 2, 8, 2] {
        let database = server.database();
        open_concurrently(&database, count);
        let applied = database.value("SELECT count(*) FROM queen.schema_version");
        assert_eq!(applied, Schema::current().version().to_string());
    }
}

/// Asserts that opening a session fails without touching any object, and returns the message.
fn assert_rejected(database: &Database) -> String {
    let objects = "SELECT string_agg(oid || ':' || xmin, ',' ORDER BY oid) FROM (
        SELECT oid, xmin FROM pg_class WHERE relnamespace = 'queen'::regnamespace UNION ALL
        SELECT oid, xmin FROM pg_proc WHERE pronamespace = 'queen'::regnamespace) AS objects";
    let before = database.value(objects);
    let reason = incompatible_error(database.try_open());
    assert!(reason.contains("incompatible queen schema"), "{reason}");
    assert_eq!(database.value(objects), before);
    reason
}

#[test]
fn unknown_numbered_migrations_are_rejected() {
    let database = Server::shared().database();
    database.run(&database_sql("prototype"));
    database.run("INSERT INTO queen.migration VALUES (15, 'unknown')");
    assert!(assert_rejected(&database).contains("migration 15 of a development build"));
}

#[test]
fn prototype_is_converted_only_after_its_brokers_have_stopped() {
    let database = Server::shared().database();
    database.run(&database_sql("prototype"));
    database.run("UPDATE queen.broker SET name = 'old:6632', seen_at = now() + interval '14 s'");
    assert!(connection_error(database.try_open()).contains("stop the older brokers at old:6632"));
    database.run("UPDATE queen.broker SET seen_at = now() - interval '16 s'");
    open_concurrently(&database, 4);
}

#[test]
fn owner_of_the_schema_can_convert_the_prototype() {
    let database = Server::shared().database();
    let (name, user) = (&database.name, format!("{}_owner", database.name));
    database.run(&format!(
        "CREATE ROLE {user} LOGIN; REVOKE TEMPORARY ON DATABASE {name} FROM PUBLIC;
         GRANT CREATE ON DATABASE {name} TO {user}"
    ));
    let tables = database_sql("prototype");
    database.run(&format!("SET ROLE {user}; {tables}; DELETE FROM queen.broker"));
    database.run(&format!("REVOKE CREATE ON DATABASE {name} FROM {user}"));
    let settings = ConnectSettings { user: Some(user), ..database.settings() };
    Session::open(&patient_options(&settings), &RULES, &mut || true).expect("convert");
}

#[test]
fn failed_conversion_of_the_prototype_changes_nothing() {
    let database = Server::shared().database();
    database.run(&database_sql("prototype"));
    database.run("DELETE FROM queen.broker; CREATE VIEW public.mine AS TABLE queen.trace");
    let rows = "SELECT string_agg(payload::text, '' ORDER BY payload) FROM queen.durable_segment";
    let before = (dump(&database, "--schema-only"), database.value(rows));
    assert!(connection_error(database.try_open()).contains("rolled back"));
    assert_eq!((dump(&database, "--schema-only"), database.value(rows)), before);
}

#[test]
fn different_fingerprint_is_rejected() {
    let database = Server::shared().database();
    drop(database.open());
    let fingerprint = "SELECT fingerprint FROM queen.schema_version WHERE version = 1";
    let expected = database.value(fingerprint);
    database.run("UPDATE queen.schema_version SET fingerprint = 'other'");
    let reason = assert_rejected(&database);
    assert!(reason.contains(&format!("other, expected {expected}")), "{reason}");
    assert_eq!(database.value(fingerprint), "other");
}

#[test]
fn foreign_tables_are_rejected() {
    let database = Server::shared().database();
    database.run("CREATE SCHEMA queen; CREATE TABLE queen.ephemeral_grant (mine text)");
    let reason = assert_rejected(&database);
    assert!(reason.contains("ephemeral_grant"), "{reason}");
}

#[test]
fn malformed_version_table_is_rejected() {
    for columns in ["x text", "fingerprint text", "fingerprint uuid"] {
        let database = Server::shared().database();
        database.run(&format!(
            "CREATE SCHEMA queen; CREATE TABLE queen.schema_version ({columns}, version integer);
             INSERT INTO queen.schema_version VALUES ('a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11')"
        ));
        assert_rejected(&database);
    }
}

#[test]
fn dropped_schema_is_recreated() {
    let database = Server::shared().database();
    let mut session = database.open();
    database.run("DROP SCHEMA queen CASCADE");
    connection_error(session.changes(None, &mut || true));
    let mut session = database.open();
    assert!(session.changes(None, &mut || true).is_ok());
}

#[test]
fn operator_columns_are_documented() {
    let database = Server::shared().database();
    drop(database.open());
    let undocumented = "SELECT string_agg(attrelid::regclass || '.' || attname, ', ') FROM pg_attribute
                  WHERE attrelid IN ('queen.ephemeral_grant'::regclass, 'queen.switch'::regclass)
                  AND attnum > 0 AND NOT attisdropped AND col_description(attrelid, attnum) IS NULL";
    assert_eq!(database.value(undocumented), "");
}

const WITH_ROWS: &str = "--exclude-table-data=queen.schema_version";

/// The `queen` schema by object, without `--` comments and indentation. `option` is for `pg_dump`.
fn dump(database: &Database, option: &str) -> BTreeMap<String, String> {
    let output = Command::new(installations()[0].dir().join("pg_dump"))
        .args(["--schema=queen", option, "--no-owner"])
        .args(["--username=queen", "--port", &database.server.port.to_string(), "--host"])
        .arg(database.server.sockets())
        .arg(&database.name)
        .output()
        .expect("run pg_dump");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let text = String::from_utf8(output.stdout).expect("UTF-8");
    let mut objects = BTreeMap::<String, String>::new();
    let mut name = None;
    // A psql command, which starts with a backslash, can contain a random key.
    for line in text.lines().map(str::trim).filter(|line| !line.starts_with('\\')) {
        if line.starts_with("-- Name: ") || line.starts_with("-- Data for Name: ") {
            name = line.split("; Schema: ").next();
        } else if let Some(name) = name
            && !(line.is_empty() || line.starts_with("--"))
        {
            *objects.entry(name.to_owned()).or_default() += &format!("  {line}\n");
        }
    }
    objects
}

#[test]
fn upgrade_replaces_the_functions() {
    let database = Server::shared().database();
    database.run(&database_sql("0.3.0").replace("FROM moment) * 1000000", "FROM moment) * 7"));
    let one_second = || database.value("SELECT queen.unix_us(to_timestamp(1))");
    assert_eq!(one_second(), "7");
    upgrade(&database, &["-- Changes only a function."]).expect("migrate");
    assert_eq!(one_second(), "1000000");
}

#[test]
fn current_definitions_match_the_migrations() {
    let server = Server::shared();
    let defined = server.database();
    defined.try_open().expect("create");
    // The comment is set only by the broker that creates the schema.
    const PREPARE: &str = "DELETE FROM queen.broker; COMMENT ON SCHEMA queen IS NULL";
    defined.run(PREPARE);
    let defined = dump(&defined, "--schema-only");
    for fixture in fixture_names() {
        let migrated = server.database();
        migrated.run(&database_sql(&fixture));
        migrated.run(PREPARE);
        migrated.try_open().expect("migrate");
        assert_same_objects(&fixture, &dump(&migrated, "--schema-only"), &defined);
    }
}

fn assert_same_objects(
    fixture: &str,
    migrated: &BTreeMap<String, String>,
    defined: &BTreeMap<String, String>,
) {
    assert!(migrated.keys().any(|name| name.contains("begin_term")), "{migrated:?}");
    let mut differences = String::new();
    for name in BTreeSet::from_iter(migrated.keys().chain(defined.keys())) {
        let [expected, found] =
            [migrated, defined].map(|objects| objects.get(name).map_or("  none\n", String::as_str));
        if expected != found {
            differences += &format!("\n{name}\nmigrations:\n{expected}definitions:\n{found}");
        }
    }
    assert!(differences.is_empty(), "a migration from {fixture} is incomplete:\n{differences}");
}

const ADD_COLUMN: &str = "ALTER TABLE queen.switch ADD runs integer DEFAULT 0 -- no final newline";
const COUNT_RUN: &str = "UPDATE queen.switch SET runs = runs + 1;";

const THIS_RELEASE: &str = env!("CARGO_PKG_VERSION");

/// Connects as a later release with additional migrations, which this release may not use.
fn upgrade(database: &Database, scripts: &[&'static str]) -> Result<Session, DbError> {
    let migrations = scripts.iter().map(|sql| Migration { oldest_release: "100.0.0", sql });
    migrate(database, &Vec::from_iter(migrations))
}

fn migrate(database: &Database, migrations: &[Migration]) -> Result<Session, DbError> {
    let schema = Schema::extended_by(migrations);
    Session::open_with_schema(&database.target(), &RULES, &schema, &mut || true)
}

#[test]
fn migrations_run_once_and_keep_data() {
    let database = Server::shared().database();
    upgrade(&database, &[ADD_COLUMN]).expect("create schema");
    database.run(
        "INSERT INTO queen.switch (name, enabled) VALUES ('kv', false) ON CONFLICT DO NOTHING",
    );
    thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                upgrade(&database, &[ADD_COLUMN, COUNT_RUN, COUNT_RUN]).expect("migrate")
            });
        }
    });
    assert_eq!(database.value("SELECT runs FROM queen.switch WHERE name = 'kv'"), "2");
    assert!(assert_rejected(&database).contains("upgrade the broker"));
    let edited = upgrade(&database, &[ADD_COLUMN, "SELECT 1", COUNT_RUN]);
    assert!(incompatible_error(edited).contains("found fingerprint"));
}

#[test]
fn failed_migration_changes_nothing() {
    let database = Server::shared().database();
    drop(database.open());
    let reason = connection_error(upgrade(&database, &[ADD_COLUMN, "SELECT missing"]));
    assert!(reason.contains("missing") && !reason.contains("DROP SCHEMA"), "{reason}");
    drop(database.open());
    upgrade(&database, &[ADD_COLUMN]).expect("migrate");
}

/// Returns the heartbeat connection of a broker at `old:6632`.
fn join(database: &Database, release: &str) -> postgres::Client {
    drop(database.open());
    let mut heartbeat = database.client();
    let sql = "INSERT INTO queen.broker (incarnation, address, version, number)
               VALUES ('a', 'old:6632', $1, 1)";
    heartbeat.execute(sql, &[&release]).expect("join");
    heartbeat
}

#[test]
fn migration_waits_until_older_brokers_have_stopped() {
    let database = Server::shared().database();
    let heartbeat = join(&database, "99.0.0");
    assert!(connection_error(upgrade(&database, &[ADD_COLUMN])).contains("old:6632"));
    // Like a killed broker, this leaves the row behind.
    drop(heartbeat);
    eventually("the migration runs", || upgrade(&database, &[ADD_COLUMN]).is_ok());
}

/// Its brokers would take the group of a replayed dead letter for a part of the payload.
#[test]
fn release_0_7_5_may_not_use_the_schema() {
    let database = Server::shared().database();
    drop(database.open());
    let later = "SELECT count(*) > 0 FROM queen.schema_version WHERE version > 17 AND oldest_release = '0.8.0'";
    assert_eq!(database.value(&format!("SELECT ({later})::text")), "true");
}

const ADDITIVE: Migration = Migration { oldest_release: THIS_RELEASE, sql: ADD_COLUMN };

#[test]
fn older_broker_runs_during_and_after_an_additive_migration() {
    let database = Server::shared().database();
    let _heartbeat = join(&database, THIS_RELEASE);
    eventually("the migration runs", || migrate(&database, &[ADDITIVE]).is_ok());
    let migrated = dump(&database, WITH_ROWS);
    assert!(database.open().changes(None, &mut || true).is_ok());
    assert_eq!(dump(&database, WITH_ROWS), migrated);
}

#[test]
fn strictest_migration_decides_the_oldest_release() {
    let database = Server::shared().database();
    let step = |oldest_release| Migration { oldest_release, sql: COUNT_RUN };
    let migrations = [ADDITIVE, step("99.10.0"), step("99.9.0"), step(THIS_RELEASE)];
    let _heartbeat = join(&database, "99.9.1");
    assert!(connection_error(migrate(&database, &migrations)).contains("old:6632"));
    database.run("UPDATE queen.broker SET version = '99.10.0-rc.1'");
    eventually("the migration runs", || migrate(&database, &migrations).is_ok());
    assert!(assert_rejected(&database).contains("upgrade the broker to 99.10.0 or later"));
}

#[test]
fn migration_waits_only_briefly_for_locks_while_brokers_run() {
    let database = Server::shared().database();
    let _heartbeat = join(&database, THIS_RELEASE);
    let sql = "CREATE TABLE queen.setting AS SELECT current_setting('lock_timeout')";
    let migrations = [ADDITIVE, Migration { sql, ..ADDITIVE }];
    let mut backup = database.client();
    backup.batch_execute("BEGIN; SELECT FROM queen.switch").expect("lock");
    assert!(connection_error(migrate(&database, &migrations)).contains("55P03"));
    drop(backup);
    eventually("the migration runs", || migrate(&database, &migrations).is_ok());
    assert_eq!(database.value("TABLE queen.setting"), "250ms");
}

fn sql_files(path: &Path) -> Vec<PathBuf> {
    match fs::read_dir(path) {
        Ok(entries) => entries.flat_map(|entry| sql_files(&entry.unwrap().path())).collect(),
        Err(_) if path.extension().is_some_and(|it| it == "sql") => vec![path.to_owned()],
        Err(_) => Vec::new(),
    }
}

/// PostgreSQL fails a prepared statement if the columns of its result change.
#[test]
fn added_columns_do_not_change_the_results_of_statements() {
    let database = Server::shared().database();
    drop(database.open());
    let files = sql_files(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src"));
    let mut client = database.client();
    // Scripts and fragments of statements cannot be prepared.
    let mut widths = || {
        BTreeSet::from_iter(files.iter().filter_map(|path| {
            let statement = client.prepare(&fs::read_to_string(path).unwrap()).ok()?;
            Some((path, statement.columns().len()))
        }))
    };
    let before = widths();
    assert!(before.len() > 100, "{before:?}");
    database.run(&database.value(
        "SELECT string_agg(format('ALTER TABLE queen.%I ADD later integer', relname), ';')
         FROM pg_class
         WHERE relnamespace = 'queen'::regnamespace AND relkind IN ('r', 'p') AND NOT relispartition",
    ));
    let changed = &before - &widths();
    assert!(changed.is_empty(), "name the columns instead of `*` in {changed:#?}");
}
