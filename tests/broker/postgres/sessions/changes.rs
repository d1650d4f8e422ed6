//! Polling the catalog for changes made by other brokers or directly in SQL.

use queen_catalog::CatalogStore;
use queen_catalog::{Changes, StoreItem};
use queen_ephemeral::types::Grant;
use queen_types::{PauseTarget, TenantId};

use super::server::{Server, TIMEOUT};
use super::store::{TENANT, declare, declared, remove};

const SQL_TENANT: &str = "00000000-0000-0000-0000-000000000001";

fn load_all(session: &mut CatalogStore) -> Changes {
    let changes = session.changes(None, &mut || true).expect("query result");
    changes.expect("full snapshot")
}

/// Returns the changes after `last`; panics if there are none.
#[track_caller]
fn changes_since(session: &mut CatalogStore, last: &Changes) -> Changes {
    let changes = session.changes(Some(last.revision), &mut || true);
    let changes = changes.expect("query result").expect("new changes");
    assert!(changes.revision > last.revision);
    changes
}

fn names(changes: &Changes) -> Vec<&str> {
    let mut names: Vec<&str> = changes.declared.iter().map(|entry| entry.queue.as_str()).collect();
    names.sort_unstable();
    names
}

fn removed(changes: &Changes) -> Vec<&str> {
    let mut names: Vec<&str> = changes.removed.iter().map(|(_, queue)| queue.as_str()).collect();
    names.sort_unstable();
    names
}

#[test]
fn writes_are_visible_to_other_sessions() {
    let database = Server::shared().database();
    let (mut writer, mut other) = (database.open(), database.open());
    let start = load_all(&mut other);
    assert!(start.complete && start.declared.is_empty() && start.paused.is_empty());
    assert_eq!(other.changes(Some(start.revision), &mut || true), Ok(None));
    writer.store(&[declare("a", "{}"), declare("b", "{}")], TIMEOUT).expect("stored");
    let first = changes_since(&mut other, &start);
    assert!(!first.complete);
    assert_eq!((names(&first), removed(&first)), (vec!["a", "b"], vec![]));
    writer.store(&[remove("a"), declare("b", "{ }"), declare("c", "{}")], TIMEOUT).expect("stored");
    let second = changes_since(&mut other, &first);
    assert_eq!((names(&second), removed(&second)), (vec!["b", "c"], vec!["a"]));
    // A removal followed by a declaration is reported as a declaration.
    writer.store(&[remove("b")], TIMEOUT).expect("stored");
    writer.store(&[declare("b", "{}")], TIMEOUT).expect("stored");
    let third = changes_since(&mut other, &second);
    assert_eq!((names(&third), removed(&third)), (vec!["b"], vec![]));
    // Polling from an older revision returns the combined changes.
    let both = changes_since(&mut other, &first);
    assert_eq!((names(&both), removed(&both)), (vec!["b", "c"], vec!["a"]));
    assert_eq!(other.changes(Some(third.revision), &mut || true), Ok(None));
}

#[test]
fn sql_changes_are_reported() {
    let database = Server::shared().database();
    let mut session = database.open();
    let mut last = load_all(&mut session);
    let mut step = |sql: &str, declared: &[&str], gone: &[&str]| {
        database.run(sql);
        let changes = changes_since(&mut session, &last);
        assert_eq!(
            (names(&changes), removed(&changes)),
            (declared.to_vec(), gone.to_vec()),
            "{sql}"
        );
        last = changes;
    };
    step(
        &format!(
            "INSERT INTO queen.ephemeral_queue (tenant, queue, options) VALUES
             ('{SQL_TENANT}', 'a', '{{}}'), ('{SQL_TENANT}', 'b', '{{}}')"
        ),
        &["a", "b"],
        &[],
    );
    step("UPDATE queen.ephemeral_queue SET options = '{ }' WHERE queue = 'a'", &["a"], &[]);
    step("UPDATE queen.ephemeral_queue SET queue = 'c' WHERE queue = 'a'", &["c"], &["a"]);
    step("DELETE FROM queen.ephemeral_queue WHERE queue = 'b'", &[], &["b"]);
    // A change rolled back to a savepoint is not reported.
    step(
        "BEGIN; DELETE FROM queen.ephemeral_queue; SAVEPOINT s;
         INSERT INTO queen.ephemeral_queue (tenant, queue, options)
         VALUES (gen_random_uuid(), 'never', '{}');
         ROLLBACK TO s; COMMIT",
        &[],
        &["c"],
    );
}

#[test]
fn truncate_forces_full_reload() {
    let database = Server::shared().database();
    let mut session = database.open();
    session.store(&[declare("a", "{}")], TIMEOUT).expect("stored");
    let last = load_all(&mut session);
    database.run("TRUNCATE queen.ephemeral_queue");
    let changes = changes_since(&mut session, &last);
    assert!(changes.complete && changes.declared.is_empty());
    session.store(&[declare("b", "{}")], TIMEOUT).expect("stored");
    let changes = changes_since(&mut session, &changes);
    assert!(!changes.complete);
    assert_eq!(names(&changes), ["b"]);
}

#[test]
fn grant_changes_return_all_grants() {
    let database = Server::shared().database();
    let mut session = database.open();
    let mut last = load_all(&mut session);
    assert_eq!(last.grants, []);
    let mut step = |sql: &str, grants: &[(TenantId, Grant)]| {
        database.run(sql);
        last = changes_since(&mut session, &last);
        assert_eq!(last.grants, grants, "{sql}");
    };
    let open =
        Grant { enabled: true, max_bytes: None, max_queues: None, messages_per_second: None };
    let insert = format!("INSERT INTO queen.ephemeral_grant (tenant) VALUES ('{SQL_TENANT}')");
    step(&insert, &[(TENANT, open)]);
    let bounded = Grant {
        enabled: false,
        max_bytes: Some(0),
        max_queues: Some(7),
        messages_per_second: Some(i64::MAX as u64),
    };
    step(
        "UPDATE queen.ephemeral_grant SET enabled = false, max_bytes = 0, max_queues = 7,
         max_messages_per_second = 9223372036854775807",
        &[(TENANT, bounded)],
    );
    step("DELETE FROM queen.ephemeral_grant", &[]);
    step(&insert, &[(TENANT, open)]);
    step("TRUNCATE queen.ephemeral_grant", &[]);
    for wrong in ["max_bytes = -1", "max_queues = -1", "max_messages_per_second = 0"] {
        let sql = format!("{insert}; UPDATE queen.ephemeral_grant SET {wrong}");
        assert!(database.client().batch_execute(&sql).is_err(), "{wrong}");
    }
}

#[test]
fn pause_flag_is_shared() {
    let database = Server::shared().database();
    let (mut writer, mut other) = (database.open(), database.open());
    let start = load_all(&mut other);
    writer.set_switch(PauseTarget::Ephemeral, false, TIMEOUT).expect("set");
    let paused = changes_since(&mut other, &start);
    assert!(paused.paused == [PauseTarget::Ephemeral] && !paused.complete);
    database.run("UPDATE queen.switch SET enabled = true WHERE name = 'ephemeral'");
    let resumed = changes_since(&mut other, &paused);
    assert!(resumed.paused.is_empty());
    database.run("DELETE FROM queen.switch");
    assert!(changes_since(&mut other, &resumed).paused.is_empty());
    writer.set_switch(PauseTarget::Ephemeral, false, TIMEOUT).expect("set");
    assert_eq!(load_all(&mut other).paused, [PauseTarget::Ephemeral]);
}

#[test]
fn editing_grants_needs_only_table_privileges() {
    let database = Server::shared().database();
    let mut session = database.open();
    let last = load_all(&mut session);
    let user = format!("operator_{}", uuid::Uuid::new_v4().simple());
    database.run(&format!(
        "CREATE ROLE {user}; GRANT USAGE ON SCHEMA queen TO {user};
         GRANT SELECT, INSERT, UPDATE, DELETE ON queen.ephemeral_grant TO {user};
         SET ROLE {user};
         INSERT INTO queen.ephemeral_grant (tenant) VALUES ('{SQL_TENANT}')"
    ));
    assert_eq!(changes_since(&mut session, &last).grants.len(), 1);
}

#[test]
fn purged_tombstones_force_full_reload() {
    let database = Server::shared().database();
    let mut session = database.open();
    session.store(&[declare("a", "{}"), declare("b", "{}")], TIMEOUT).expect("stored");
    let before = load_all(&mut session);
    session.store(&[remove("a")], TIMEOUT).expect("stored");
    let after = load_all(&mut session);
    session.store(&[remove("b")], TIMEOUT).expect("stored");
    let kept = "SELECT count(*) FROM queen.ephemeral_queue_removed";
    session.purge_tombstones(TIMEOUT).expect("purge");
    assert_eq!(database.value(kept), "2");
    database.run(
        "UPDATE queen.ephemeral_queue_removed SET removed_at = now() - interval '2 hours'
         WHERE queue = 'a'",
    );
    session.purge_tombstones(TIMEOUT).expect("purge");
    assert_eq!(database.value(kept), "1");
    // Only a reader that missed the purged tombstone needs a full reload.
    let changes = changes_since(&mut session, &after);
    assert!(!changes.complete);
    assert_eq!(removed(&changes), ["b"]);
    assert!(changes_since(&mut session, &before).complete);
}

#[test]
fn revision_rollback_forces_full_reload() {
    let database = Server::shared().database();
    let mut session = database.open();
    session.store(&[declare("a", "{}")], TIMEOUT).expect("stored");
    let changes = session.changes(Some(1_000_000), &mut || true).expect("query result");
    let changes = changes.expect("full snapshot");
    assert!(changes.complete);
    assert_eq!(names(&changes), ["a"]);
}

#[test]
fn paged_load_reads_consistent_snapshot() {
    let database = Server::shared().database();
    let (mut writer, mut other) = (database.open(), database.open());
    let many: Vec<StoreItem> =
        (0..3_001).map(|number| declare(&format!("queue-{number:05}"), "{}")).collect();
    writer.store(&many, TIMEOUT).expect("stored");
    let before = load_all(&mut other);
    assert_eq!(before.declared.len(), many.len());
    std::thread::scope(|scope| {
        let storing = scope.spawn(|| {
            for number in 0..50 {
                let name = format!("queue-{number:05}");
                let batch = [remove(&name), declare(&format!("new-{number}"), "{}")];
                writer.store(&batch, TIMEOUT).expect("stored");
            }
        });
        // Each commit adds one queue and removes one, so every snapshot has the same size.
        while !storing.is_finished() {
            assert_eq!(declared(&mut other).len(), many.len());
        }
    });
    let changes = changes_since(&mut other, &before);
    assert_eq!((changes.declared.len(), changes.removed.len()), (50, 50));
}
