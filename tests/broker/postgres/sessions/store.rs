//! Catalog writes: batching, escaping and error handling.

use std::assert_matches;
use std::time::Duration;

use queen_catalog::CatalogStore;
use queen_catalog::StoreItem;
use queen_ephemeral::types::Declaration;
use queen_postgres::DbError;
use queen_types::{PauseTarget, TenantId};

use super::server::{Database, Server, TIMEOUT, connection_error, retryable_error};

pub(crate) const TENANT: TenantId = TenantId::DEFAULT;

pub(crate) fn declare(queue: &str, options: &str) -> StoreItem {
    StoreItem::Declare(Declaration {
        tenant: TENANT,
        queue: queue.to_owned(),
        options: options.to_owned(),
    })
}

pub(crate) fn remove(queue: &str) -> StoreItem {
    StoreItem::Remove { tenant: TENANT, queue: queue.to_owned() }
}

/// All stored `(queue, options)` pairs, sorted by name.
#[track_caller]
pub(crate) fn declared(session: &mut CatalogStore) -> Vec<(String, String)> {
    let changes = session.changes(None, &mut || true).expect("query result");
    let changes = changes.expect("full snapshot");
    assert!(changes.complete);
    let mut declared: Vec<(String, String)> = changes
        .declared
        .into_iter()
        .map(|declaration| (declaration.queue, declaration.options))
        .collect();
    declared.sort();
    declared
}

fn pair(queue: &str, options: &str) -> (String, String) {
    (queue.to_owned(), options.to_owned())
}

#[test]
fn batch_applies_items_in_order() {
    let database = Server::shared().database();
    let mut session = database.open();
    let stored = session.store(
        &[
            remove("a"),
            declare("a", "{}"),
            remove("a"),
            remove("a"),
            declare("b", r#"{"maxLength":1}"#),
            declare("b", r#"{"maxLength":2}"#),
            declare("c", "{}"),
        ],
        TIMEOUT,
    );
    assert_eq!(stored, Ok(()));
    assert_eq!(declared(&mut session), [pair("b", r#"{"maxLength":2}"#), pair("c", "{}")]);
    let stored =
        session.store(&[remove("b"), remove("c"), declare("c", "{ }"), remove("d")], TIMEOUT);
    assert_eq!(stored, Ok(()));
    assert_eq!(declared(&mut session), [pair("c", "{ }")]);
    assert_eq!(session.store(&[], TIMEOUT), Ok(()));
}

#[test]
fn tenants_do_not_share_names() {
    let database = Server::shared().database();
    let mut session = database.open();
    let other = TenantId::from_u128(u128::MAX);
    let of_other = StoreItem::Declare(Declaration {
        tenant: other,
        queue: "a".to_owned(),
        options: "{}".to_owned(),
    });
    session.store(&[declare("a", "{}"), of_other], TIMEOUT).expect("stored");
    session.store(&[remove("a")], TIMEOUT).expect("removed");
    let changes = session.changes(None, &mut || true).expect("query result");
    let left = changes.expect("full snapshot").declared;
    assert_eq!(left.len(), 1);
    assert_eq!(left[0].tenant, other);
}

#[test]
fn unchanged_items_do_not_bump_revision() {
    let database = Server::shared().database();
    let mut session = database.open();
    session.store(&[declare("a", "{}"), declare("b", "{}")], TIMEOUT).expect("stored");
    let revision = "SELECT revision FROM queen.revision";
    let before = database.value(revision);
    let again = [declare("a", "{}"), declare("b", "{}"), remove("c")];
    assert_eq!(session.store(&again, TIMEOUT), Ok(()));
    assert_eq!(database.value(revision), before);
}

#[test]
fn unusual_names_and_long_options_round_trip() {
    let database = Server::shared().database();
    let mut session = database.open();
    let long = format!("{{\"note\": \"{}\"}}", "x".repeat(64 * 1024));
    let mut names = vec![
        "plain".to_owned(),
        "it's".to_owned(),
        r#"a "quoted" one"#.to_owned(),
        r"back\slash \N \x00 \.".to_owned(),
        "{a,b}".to_owned(),
        "NULL".to_owned(),
        "null".to_owned(),
        "$1 %s ? :x; --".to_owned(),
        "\u{7f}".to_owned(),
        "\u{1f980} e\u{301} \u{e9} \u{202e}".to_owned(),
        " ".to_owned(),
        "A".to_owned(),
        "a".to_owned(),
        "\u{10ffff}".to_owned(),
        "x".repeat(512),
    ];
    let items: Vec<StoreItem> = names.iter().map(|name| declare(name, &long)).collect();
    session.store(&items, TIMEOUT).expect("stored");
    let found: Vec<String> = declared(&mut session)
        .into_iter()
        .map(|(name, options)| {
            assert_eq!(options, long);
            name
        })
        .collect();
    names.sort();
    assert_eq!(found, names);
    let items: Vec<StoreItem> = names.iter().map(|name| remove(name)).collect();
    assert_eq!(session.store(&items, TIMEOUT), Ok(()));
    assert_eq!(declared(&mut session), []);
}

/// Counts the statements logged for `database`.
fn statements(database: &Database) -> usize {
    let log = database.server.log();
    let of_database = format!("{}|LOG:  ", database.name);
    let is_statement = |line: &&str| {
        line.strip_prefix(&of_database)
            .is_some_and(|rest| rest.starts_with("statement:") || rest.starts_with("execute"))
    };
    log.lines().filter(is_statement).count()
}

#[test]
fn statement_count_is_independent_of_batch_size() {
    let database = Server::shared().database();
    drop(database.open());
    database.run(&format!("ALTER DATABASE {} SET log_statement = 'all'", database.name));
    let mut session = database.open();
    let mut count = |items: &[StoreItem]| {
        let before = statements(&database);
        session.store(items, TIMEOUT).expect("stored");
        statements(&database) - before
    };
    let few = count(&[declare("one", "{}"), remove("two")]);
    let many: Vec<StoreItem> =
        (0..10_000).map(|number| declare(&format!("queue-{number}"), "{}")).collect();
    assert_eq!(count(&many), few);
    let mut mixed: Vec<StoreItem> =
        (0..5_000).map(|number| remove(&format!("queue-{number}"))).collect();
    mixed.extend((5_000..10_000).map(|number| declare(&format!("queue-{number}"), "[]")));
    // Removals take one extra statement.
    assert_eq!(count(&mixed), few + 1);
    assert!(few <= 8, "{few}");
}

#[test]
fn invalid_row_fails_only_its_batch() {
    let database = Server::shared().database();
    let mut session = database.open();
    let batch = [declare("good", "{}"), declare(&"x".repeat(513), "{}")];
    let stored = session.store(&batch, TIMEOUT);
    let err = stored.expect_err("the name is too long");
    assert_matches!(err, DbError::Statement { retryable: false, .. });
    let stored = session.store(&[declare("\0", "{}")], TIMEOUT);
    assert_matches!(stored, Err(DbError::Statement { retryable: false, .. }));
    assert_eq!(declared(&mut session), []);
    session.store(&[declare("good", "{}")], TIMEOUT).expect("stored");
}

#[test]
fn lock_wait_times_out() {
    let database = Server::shared().database();
    let mut session = database.open();
    let mut other = database.client();
    other
        .batch_execute("BEGIN; UPDATE queen.ephemeral_grant SET enabled = true")
        .expect("the revision is locked");
    let timeout = Duration::from_secs(2);
    let reason = retryable_error(session.store(&[declare("a", "{}")], timeout));
    assert!(reason.contains("lock timeout"), "{reason}");
    retryable_error(session.set_switch(PauseTarget::Ephemeral, false, Duration::from_secs(1)));
    // Reads and tombstone purges do not wait for the revision lock.
    assert!(session.changes(None, &mut || true).is_ok());
    assert!(session.purge_tombstones(timeout).is_ok());
    other.batch_execute("COMMIT").expect("release lock");
    assert_eq!(session.store(&[declare("a", "{}")], TIMEOUT), Ok(()));
    // An exclusive table lock blocks reads too.
    other.batch_execute("BEGIN; LOCK TABLE queen.ephemeral_queue").expect("the table is locked");
    let reason = retryable_error(session.changes(None, &mut || true));
    assert!(reason.contains("lock timeout"), "{reason}");
    other.batch_execute("COMMIT").expect("release lock");
    assert_eq!(declared(&mut session), [pair("a", "{}")]);
}

#[test]
fn read_only_database_errors_are_retryable() {
    let database = Server::shared().database();
    drop(database.open());
    let set = |value: &str| {
        database.run(&format!(
            "ALTER DATABASE {} SET default_transaction_read_only = {value}",
            database.name
        ));
    };
    set("on");
    let mut session = database.open();
    retryable_error(session.store(&[declare("a", "{}")], TIMEOUT));
    retryable_error(session.probe_write(TIMEOUT));
    assert_eq!(declared(&mut session), []);

    // Workers and retention replace a session that reports this.
    let mut session = database.try_open().expect("open session");
    let write = session.write(TIMEOUT, async |client, ()| {
        client.batch_execute("UPDATE queen.revision SET purged = purged").await
    });
    assert!(!write.unwrap_err().outcome_unknown() && session.is_closed());
}

#[test]
fn concurrent_writers_do_not_deadlock() {
    let database = Server::shared().database();
    drop(database.open());
    std::thread::scope(|scope| {
        for offset in 0..4 {
            let database = &database;
            scope.spawn(move || {
                let mut session = database.open();
                for round in 0..20 {
                    // Touch the same queues in a different order each time.
                    let batch: Vec<StoreItem> = (0..50)
                        .map(|number| (number * 7 + offset * 13 + round) % 50)
                        .map(|number| format!("queue-{number}"))
                        .map(|name| match (round + offset) % 3 {
                            0 => remove(&name),
                            _ => declare(&name, &format!("{{\"maxLength\":{round}}}")),
                        })
                        .collect();
                    session.store(&batch, TIMEOUT).expect("stored");
                }
            });
        }
    });
}

#[test]
fn terminated_session_returns_connection_error() {
    let database = Server::shared().database();
    let mut session = database.open();
    let terminate = "SELECT bool_and(pg_terminate_backend(pid)) FROM pg_stat_activity \
                 WHERE application_name = 'queen' AND datname = current_database()";
    assert_eq!(database.value(terminate), "true");
    // The client may see either the server's FATAL message or the closed socket first.
    let reason = connection_error(session.store(&[declare("a", "{}")], TIMEOUT));
    let expected = ["administrator command", "Broken pipe", "connection closed"];
    assert!(expected.iter().any(|text| reason.contains(text)), "{reason}");
    assert_eq!(connection_error(session.changes(None, &mut || true)), reason);
    let mut session = database.open();
    assert_eq!(session.store(&[declare("a", "{}")], TIMEOUT), Ok(()));
}
