//! The retention scans, and the sweep of deleted queues.

use std::time::Duration;

use queen_durable::retention::scan::{Scan, ScanKind};
use queen_durable::types::RetentionStep;

use super::admin::delete_queue;
use super::*;

const YEAR_S: u32 = 365 * 86_400;
const IDLE: ScanKind = ScanKind::Idle(Duration::from_secs(86_400));

impl Fixture {
    /// A queue with an hour's retention and eight one-message segments per partition.
    fn aged(partitions: i64) -> (Fixture, Vec<i64>) {
        let (mut fixture, ids) = Fixture::with_partitions(partitions);
        fixture.configure(|_| {});
        let segments =
            ids.iter().flat_map(|&id| (0..8).map(move |offset| segment(id, offset, 1))).collect();
        fixture.commit(&WriteSet { segments, ..WriteSet::default() });
        (fixture, ids)
    }

    fn configure(&mut self, change: impl FnOnce(&mut QueueOptions)) {
        let mut options =
            QueueOptions { retention_enabled: true, retention_s: 3_600, ..QueueOptions::default() };
        change(&mut options);
        self.save_queue(QueueRow { options, ..queue(QUEUE_ID, QUEUE) });
    }

    /// Returns the partition ids and offsets that one step reports.
    fn step(&mut self, scan: &mut Scan, rows_max: i32) -> Vec<(i64, i64)> {
        let targets = match scan.step(&mut self.storage, rows_max).unwrap() {
            Some(RetentionStep::Trimmed(targets) | RetentionStep::Idle(targets)) => targets,

            None => Vec::new(),
        };
        assert!(targets.iter().all(|target| (target.tenant, &*target.queue) == (TENANT, QUEUE)));
        targets.iter().map(|target| (target.partition_id, target.offset)).collect()
    }

    fn round(&mut self, kind: ScanKind, rows_max: i32) -> Vec<Vec<(i64, i64)>> {
        let mut scan = Scan::new(kind);
        (0..100)
            .map_while(|_| (!scan.is_complete).then(|| self.step(&mut scan, rows_max)))
            .collect()
    }

    fn scan(&mut self, kind: ScanKind) -> Vec<(i64, i64)> {
        self.round(kind, 1_000).concat()
    }
}

#[test]
fn deletes_only_what_every_group_has_consumed() {
    let (mut fixture, ids) = Fixture::aged(3);
    assert_eq!(fixture.scan(ScanKind::Consumed), []);
    fixture.register(QUEUE, "fast", StartPosition::New);
    let slow = fixture.register(QUEUE, "slow", StartPosition::All);
    fixture.set_cursor(slow, ids[0], cursor_at(3));
    fixture.set_cursor(slow, ids[1], cursor_at(8));
    // The row of the last segment stays, because it records where the partition ends.
    assert_eq!(fixture.scan(ScanKind::Consumed), [(ids[0], 3), (ids[1], 8)]);
    assert_eq!(fixture.base_offsets(ids[0], 0..8), [3, 4, 5, 6, 7]);
    assert_eq!(fixture.counts(), "1 3 14 5 0");
}

#[test]
fn keeps_recent_messages_and_the_dedup_window() {
    let (mut fixture, ids) = Fixture::aged(1);
    fixture.register(QUEUE, "g", StartPosition::New);
    let changes: [fn(&mut QueueOptions); 3] = [
        |options| options.retention_enabled = false,
        |options| options.retention_s = 100 * YEAR_S,
        |options| options.dedup_window_s = 100 * YEAR_S,
    ];
    for change in changes {
        fixture.configure(change);
        assert_eq!(fixture.scan(ScanKind::Consumed), []);
    }
    fixture.configure(|options| {
        (options.retention_s, options.completed_retention_s) = (100 * YEAR_S, 1)
    });
    assert_eq!(fixture.scan(ScanKind::Consumed), [(ids[0], 8)]);
}

#[test]
fn steps_are_bounded_in_rows_and_partitions() {
    let (mut fixture, _) = Fixture::aged(5);
    fixture.register(QUEUE, "g", StartPosition::New);
    assert_eq!(fixture.round(ScanKind::Consumed, 3).len(), 40_usize.div_ceil(3));
    assert_eq!(fixture.counts(), "1 5 5 5 0");
    // Removing a partition writes three rows.
    assert!(fixture.round(IDLE, 6).iter().map(Vec::len).eq([2, 2, 1]));
    assert!(fixture.round(IDLE, 1).iter().map(Vec::len).eq([1; 5]));
    assert_eq!(Fixture::aged(600).0.round(ScanKind::Consumed, 1_000).len(), 3);
}

#[test]
fn steps_are_bounded_in_bytes() {
    for kind in [ScanKind::Consumed, ScanKind::Leftovers] {
        let (mut fixture, _) = Fixture::aged(1);
        fixture.register(QUEUE, "g", StartPosition::New);
        fixture
            .database
            .client()
            .batch_execute("UPDATE queen.durable_segment SET payload = repeat('x', 200000)::bytea")
            .unwrap();
        if matches!(kind, ScanKind::Leftovers) {
            delete_queue(&mut fixture.storage);
        }
        assert!((4..8).contains(&fixture.round(kind, 20).len()), "{kind:?}");
    }
}

impl Fixture {
    /// Records a purge that ended at `offset` in each partition, in a queue without retention.
    fn purged(partitions: i64, offset: i64) -> (Fixture, Vec<i64>) {
        let (mut fixture, ids) = Fixture::aged(partitions);
        fixture.configure(|options| options.retention_enabled = false);
        fixture.database.run(&format!(
            "UPDATE queen.durable_partition SET purged_before = {offset}, expired_before = {offset};
             INSERT INTO queen.durable_purge (queue_id) VALUES ({QUEUE_ID})"
        ));
        (fixture, ids)
    }

    fn has_purge(&self) -> bool {
        self.database.value("SELECT count(*)::text FROM queen.durable_purge") != "0"
    }
}

#[test]
fn purged_segments_wait_only_for_the_dedup_window() {
    let (mut fixture, ids) = Fixture::purged(2, 5);
    fixture.register(QUEUE, "slow", StartPosition::All);
    fixture.database.run(&format!(
        "UPDATE queen.durable_segment SET created_us = queen.now_us() - 1000000
         WHERE partition_id = {} AND base_offset >= 3",
        ids[0]
    ));
    assert_eq!(fixture.scan(ScanKind::Purged), [(ids[0], 3), (ids[1], 5)]);
    assert_eq!(fixture.scan(ScanKind::Purged), []);
    assert!(fixture.has_purge());
    fixture.configure(|options| options.dedup_window_s = 0);
    assert_eq!(fixture.scan(ScanKind::Purged), [(ids[0], 5)]);
    assert_eq!(fixture.base_offsets(ids[0], 0..8), [5, 6, 7]);
    assert!(!fixture.has_purge());
}

#[test]
fn deletion_of_purged_segments_is_bounded() {
    let (mut fixture, _) = Fixture::purged(5, 8);
    assert_eq!(fixture.round(ScanKind::Purged, 3).len(), 40_usize.div_ceil(3));
    assert_eq!(fixture.counts(), "1 5 5 0 0");
    assert!(!fixture.has_purge());

    let (mut fixture, _) = Fixture::purged(600, 1);
    let steps = fixture.round(ScanKind::Purged, 1_000);
    assert_eq!((steps.len(), steps.concat().len()), (3, 600));
}

#[test]
fn scan_does_not_wait_for_a_purge_and_forgets_a_deleted_queue() {
    let (mut fixture, _) = Fixture::purged(1, 8);
    let mut purging = fixture.database.client();
    purging.batch_execute("BEGIN; UPDATE queen.durable_purge SET kept_us = NULL").unwrap();
    assert_eq!(fixture.scan(ScanKind::Purged), []);
    purging.batch_execute("COMMIT").unwrap();
    assert!(fixture.has_purge());
    delete_queue(&mut fixture.storage);
    assert_eq!(fixture.scan(ScanKind::Purged), []);
    assert!(!fixture.has_purge());
}

#[test]
fn partitions_in_use_are_not_idle() {
    let (mut fixture, ids) = Fixture::aged(6);
    let group = fixture.register(QUEUE, "g", StartPosition::New);
    fixture.set_cursor(group, ids[0], cursor_at(7));
    fixture.scan(ScanKind::Consumed);
    assert_eq!(fixture.scan(ScanKind::Idle(Duration::from_secs(100 * u64::from(YEAR_S)))), []);
    fixture.commit(&WriteSet {
        dead_letters: vec![dead_letter(QUEUE_ID, ids[1], 0)],
        ..append(ids[2], 8, 1)
    });
    fixture.set_cursor(group, ids[2], cursor_at(9));
    fixture.set_cursor(group, ids[3], CursorState { settled_us: 2 * START_US, ..cursor_at(8) });
    admin::record_trace(&mut fixture, TENANT, ids[4]);
    assert_eq!(fixture.scan(IDLE), [(ids[5], 8)]);
    fixture.configure(|options| options.retention_enabled = false);
    assert_eq!(fixture.scan(IDLE), []);
    fixture.configure(|_| {});
    fixture.register(QUEUE, "late", StartPosition::All);
    assert_eq!(fixture.scan(IDLE), [(ids[5], 8)], "it has no message for the group");
}

#[test]
fn without_groups_only_expired_data_is_removed() {
    let (mut fixture, _) = Fixture::aged(1);
    for (expired_before, found) in [(0, 0), (8, 1)] {
        fixture
            .database
            .client()
            .execute(
                "UPDATE queen.durable_partition SET expired_before = $1::integer",
                &[&expired_before],
            )
            .unwrap();
        assert_eq!([ScanKind::Consumed, IDLE].map(|kind| fixture.scan(kind).len()), [found; 2]);
    }
}

#[test]
fn sweep_removes_only_the_deleted_queue() {
    let (mut fixture, ids) = Fixture::aged(3);
    fixture.save_queue(queue(50, "kept"));
    let dead_letters = vec![dead_letter(50, 51, 0), dead_letter(QUEUE_ID, ids[0], 0)];
    fixture.commit(&WriteSet {
        partitions: vec![partition(51, 50, "p")],
        dead_letters,
        ..append(51, 0, 1)
    });
    for queue in [QUEUE, "kept"] {
        fixture.register(queue, "g", StartPosition::New);
    }
    assert_eq!(sweep(&mut fixture.storage, 100), 0);
    assert!(delete_queue(&mut fixture.storage));
    assert!((7..=10).contains(&fixture.round(ScanKind::Leftovers, 4).len()));
    assert_eq!(fixture.counts(), "1 1 1 1 1");

    fixture.register(QUEUE, "g", StartPosition::New);
    assert!(!delete_queue(&mut fixture.storage));
    assert_eq!(fixture.load_queue(QUEUE).groups, [], "groups are deleted even without a queue");
}

#[test]
fn concurrent_deletes_hide_nothing_from_the_sweep() {
    let (mut fixture, _) = Fixture::aged(1);
    delete_queue(&mut fixture.storage);
    // The first step removes the partition, and leaves its segments to the next.
    sweep(&mut fixture.storage, 4);
    let mut other = fixture.database.client();
    other.batch_execute("BEGIN; DELETE FROM queen.durable_segment WHERE base_offset < 4").unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| sweep(&mut fixture.storage, 4));
        wait_for_event(&fixture.database, "transactionid");
        other.batch_execute("COMMIT").unwrap();
    });
    while sweep(&mut fixture.storage, 4) > 0 {}
    assert_eq!(fixture.counts(), "0 0 0 0 0");
}
