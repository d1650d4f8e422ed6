//! A batch is stored completely or not at all.

use std::assert_matches;
use std::time::Duration;

use super::*;
use crate::support::eventually_within;

/// So high that a new term does not advance it.
const NEXT_ID: i64 = (1 << 47) - 13;

fn first_pop(namespace: &str, since_us: i64) -> NewDiscovery {
    let options = GroupOptions { start: StartPosition::New, conflation: false };
    NewDiscovery { selector: Selector::new(TENANT, namespace, "", "g"), since_us, options }
}

fn every_kind_of_row() -> WriteSet {
    let row =
        QueueRow { namespace: "n".into(), options: QueueOptions::implicit(), ..queue(10, "new") };
    WriteSet {
        queues: [(10, row)].into(),
        partitions: vec![partition(11, 10, "p")],
        groups: vec![NewGroup {
            conflation: false,
            id: 12,
            queue: queue_name("new"),
            name: "g".into(),
            start: StartPosition::New,
            created_us: 0,
        }],
        discoveries: vec![first_pop("n", 77)],
        segments: vec![segment(11, 0, 5), segment(11, 5, 5)],
        cursors: [((12, 11), LEASED)].into(),
        dead_letters: vec![dead_letter(10, 11, 0)],
        spool_positions: [(Uuid::max(), 9)].into(),
        next_id: Some(NEXT_ID),
        ..WriteSet::default()
    }
}

#[test]
fn rows_are_loaded_as_written() {
    let (mut fixture, _) = Fixture::with_partitions(0);
    fixture.commit(&every_kind_of_row());
    let load = fixture.load_queue("new");
    assert_eq!(load.queue.unwrap().options, QueueOptions::implicit());
    assert_eq!((load.groups, load.has_partitions), (vec![(12, "g".into())], true));
    let row = fixture.partition(11);
    assert_eq!((row.first_offset, row.next_offset, row.written_us), (0, 10, record(9).created_us));
    assert_eq!(row.cursors, [(12, LEASED)]);
    let selector = Selector::new(TENANT, "n", "", "g");
    let discovery = fixture.storage.load_discovery(&selector, &QueuePosition::start_of(&selector));
    assert_eq!(discovery.unwrap().row.unwrap().since_us, 77);
    assert_eq!(
        [Uuid::max(), Uuid::nil()].map(|id| fixture.storage.spool_position(id)),
        [Ok(9), Ok(0)]
    );
    assert_eq!(fixture.database.value("SELECT error FROM queen.dead_letter"), "failed\u{fffd}");

    fixture.commit(&WriteSet {
        replayed_dead_letters: vec![1],
        removed_partitions: vec![11],
        removed_cursors: vec![(12, 11), (99, 11)],
        ..WriteSet::default()
    });
    sweep(&mut fixture.storage, 100);
    assert_eq!(fixture.counts(), "2 0 0 0 0");
    assert_eq!(lead(&fixture.database, "b").1.next_id, NEXT_ID);
}

#[test]
fn cursor_is_written_despite_a_concurrent_update() {
    let (mut fixture, ids) = Fixture::with_partitions(1);
    let key = (fixture.register(QUEUE, "workers", StartPosition::All), ids[0]);
    let move_to =
        |offset| WriteSet { cursors: [(key, cursor_at(offset))].into(), ..WriteSet::default() };
    fixture.commit(&move_to(1));
    let mut other = fixture.database.client();
    other.batch_execute("BEGIN; UPDATE queen.durable_cursor SET committed = 2").unwrap();
    std::thread::scope(|scope| {
        scope.spawn(move || {
            let sql = "SELECT FROM pg_locks
                WHERE NOT granted AND pg_backend_pid() = ANY (pg_blocking_pids(pid))";
            eventually_within(Duration::from_secs(10), "the commit waits", || {
                other.execute(sql, &[]).unwrap() > 0
            });
            other.batch_execute("COMMIT").unwrap();
        });
        fixture.commit(&move_to(3));
    });
    assert_eq!(fixture.partition(ids[0]).cursors, [(key.0, cursor_at(3))]);
}

#[test]
fn one_rejected_row_rolls_back_the_batch() {
    let (mut fixture, _) = Fixture::with_partitions(0);
    let mut writes = every_kind_of_row();
    writes.segments.push(segment(11, 5, 1));
    assert_matches!(
        fixture.storage.commit(&writes),
        Err(DbError::Statement { retryable: false, .. })
    );
    assert_eq!(fixture.counts(), "1 0 0 0 0");
    fixture.commit(&every_kind_of_row());
}

#[test]
fn wide_batch_inserts_and_updates_cursors() {
    let (mut fixture, ids) = Fixture::with_partitions(1_000);
    let group = fixture.register(QUEUE, "g", StartPosition::All);
    fixture.set_cursor(group, ids[0], LEASED);
    fixture.commit(&WriteSet {
        segments: ids.iter().map(|&id| segment(id, 0, 1)).collect(),
        cursors: ids.iter().map(|&id| ((group, id), cursor_at(1))).collect(),
        ..WriteSet::default()
    });
    assert_eq!(fixture.counts(), "1 1000 1000 1000 0");
    assert_eq!(fixture.partition(ids[0]).cursors, [(group, cursor_at(1))]);
}

/// A commit's statement takes about 330 KiB, and the documented size of PostgreSQL allows for 128.
#[test]
fn combinations_of_rows_leave_at_most_128_prepared_statements() {
    let (mut fixture, _) = Fixture::with_partitions(0);
    // Only its own backend can see the statements of a connection.
    fixture.database.run(
        "CREATE TABLE public.seen (statements bigint);
         CREATE FUNCTION public.record() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
             INSERT INTO public.seen SELECT count(*) FROM pg_prepared_statements;
             RETURN NULL;
         END $$;
         CREATE TRIGGER record AFTER UPDATE ON queen.engine_state EXECUTE FUNCTION public.record()",
    );
    let kinds: [fn(&mut WriteSet, i64); 8] = [
        |writes, _| writes.queues = [(QUEUE_ID, queue(QUEUE_ID, QUEUE))].into(),
        |writes, _| writes.spool_positions = [(Uuid::nil(), 1)].into(),
        |writes, _| writes.usage = [(TENANT, Default::default())].into(),
        |writes, id| writes.removed_partitions = vec![id],
        |writes, id| writes.removed_cursors = vec![(id, id)],
        |writes, id| writes.replayed_dead_letters = vec![id],
        |writes, id| writes.cursors = [((id, id), CursorState::default())].into(),
        |writes, id| writes.discoveries = vec![first_pop(&id.to_string(), 0)],
    ];
    for combination in 0..1 << kinds.len() {
        let mut writes = WriteSet { clock_us: Some(START_US), ..WriteSet::default() };
        for (bit, add) in kinds.iter().enumerate() {
            if combination & 1 << bit != 0 {
                add(&mut writes, fixture.id());
            }
        }
        fixture.commit(&writes);
    }
    let sql = "SELECT max(statements) FROM public.seen";
    let most: i64 = fixture.database.client().query_one(sql, &[]).unwrap().get(0);
    assert!((100..=128).contains(&most), "{most} statements");
}
