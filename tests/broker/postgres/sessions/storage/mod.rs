//! The durable class's SQL against a real server, and the fixture that these tests share.

mod admin;
mod commit;
mod due;
mod fence;
mod loads;
mod plans;
mod retention;

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use queen_durable::storage::*;
use queen_durable::types::{DeadLetterReason, QueueOptions, Record, SegmentWriter, StartPosition};
use queen_postgres::DbError;
use queen_types::TenantId;
use uuid::Uuid;

use super::server::{Database, RULES, Server};

/// The message at offset `n` was created `n` seconds after this time, which is years ago.
const START_US: i64 = 1_700_000_000_000_000;
const TENANT: TenantId = TenantId::DEFAULT;
const OTHER_TENANT: TenantId = TenantId::from_u128(99);
const QUEUE: &str = "orders";
const QUEUE_ID: i64 = 1;

/// A database that has [`QUEUE`], and the connection of its leader.
struct Fixture {
    database: Database,
    storage: Storage,
    term: Term,
    last_id: i64,
}

fn connect(database: &Database) -> Storage {
    Storage::new(database.try_open().unwrap(), 0).unwrap()
}

/// Elects a broker and starts its term.
fn lead(database: &Database, broker: &str) -> (Storage, TermStart) {
    let mut storage = connect(database);
    database.run(&format!("UPDATE queen.leader SET broker = '{broker}'"));
    let start = storage
        .begin_term(broker, &mut CommitTimeout::default(), &mut || true)
        .unwrap()
        .expect("it is elected");
    (storage, start)
}

impl Fixture {
    /// Also returns the ids of the partitions, which are empty.
    fn with_partitions(count: i64) -> (Fixture, Vec<i64>) {
        Fixture::on(Server::shared().database(), count)
    }

    fn on(database: Database, partitions: i64) -> (Fixture, Vec<i64>) {
        let (storage, start) = lead(&database, "a");
        let options = Arc::new(database.target());
        let term = Term {
            log_group: 0,
            number: start.number,
            clock: start.clock,
            options,
            rules: RULES,
            read_bytes: usize::MAX,
        };
        let mut fixture = Fixture { database, storage, term, last_id: QUEUE_ID };
        fixture.save_queue(queue(QUEUE_ID, QUEUE));
        let partitions = Vec::from_iter(
            (0..partitions).map(|n| partition(fixture.id(), QUEUE_ID, &format!("partition {n}"))),
        );
        let ids = partitions.iter().map(|row| row.id).collect();
        fixture.commit(&WriteSet { partitions, ..WriteSet::default() });
        (fixture, ids)
    }

    /// Another connection of the same term.
    fn worker(&self) -> Result<Storage, DbError> {
        let mut slot = None;
        self.term.connect(&mut slot)?;
        Ok(slot.unwrap())
    }

    fn id(&mut self) -> i64 {
        self.last_id += 1;
        self.last_id
    }

    #[track_caller]
    fn commit(&mut self, writes: &WriteSet) {
        self.storage.commit(writes).unwrap();
    }

    /// Sets a column of every row. Unlike a commit, this has no timeout that megabytes of data could
    /// exceed on a busy machine.
    fn overwrite(&self, table: &str, column: &str, value: &[u8]) {
        let statement = format!("UPDATE queen.{table} SET {column} = $1");
        self.database.client().execute(&statement, &[&value]).unwrap();
    }

    fn save_queue(&mut self, row: QueueRow) {
        self.commit(&WriteSet { queues: [(row.id, row)].into(), ..WriteSet::default() });
    }

    fn append(&mut self, partition_id: i64, count: usize) {
        let end = self.partition(partition_id).next_offset;
        self.commit(&append(partition_id, end, count));
    }

    fn set_cursor(&mut self, group_id: i64, partition_id: i64, state: CursorState) {
        self.commit(&WriteSet {
            cursors: [((group_id, partition_id), state)].into(),
            ..WriteSet::default()
        });
    }

    /// Returns the group's id.
    fn register(&mut self, queue: &str, name: &str, start: StartPosition) -> i64 {
        let group = NewGroup {
            conflation: false,
            id: self.id(),
            queue: queue_name(queue),
            name: name.into(),
            start,
            created_us: 2 * START_US,
        };
        self.storage.register_group(&group).unwrap();
        group.id
    }

    fn load_queue(&mut self, name: &str) -> QueueLoad {
        self.storage.load_queues(&[queue_name(name)]).unwrap().remove(0).unwrap()
    }

    fn partition(&mut self, id: i64) -> PartitionRow {
        self.storage.load_partitions(&[PartitionLookup::Id(id)]).unwrap().remove(0).unwrap()
    }

    /// The number of queues, partitions, segments, cursors and dead letters.
    fn counts(&self) -> String {
        let tables = [
            "durable_queue",
            "durable_partition",
            "durable_segment",
            "durable_cursor",
            "dead_letter",
        ];
        let counts = tables.map(|table| format!("(SELECT count(*) FROM queen.{table})"));
        self.database.value(&format!("SELECT concat_ws(' ', {})", counts.join(", ")))
    }

    fn base_offsets(&mut self, partition_id: i64, range: Range<i64>) -> Vec<i64> {
        let load = self
            .storage
            .read_segments(&[SegmentRead::exact(partition_id, range)])
            .unwrap()
            .remove(0);
        load.segments.iter().map(|segment| segment.range.start).collect()
    }
}

/// Returns the number of rows deleted.
fn sweep(storage: &mut Storage, rows_max: i32) -> i32 {
    storage.write("SELECT queen.sweep_leftovers($1)", &[&rows_max]).unwrap()[0].get(0)
}

/// Waits until a connection to the database is blocked on this wait event.
fn wait_for_event(database: &Database, event: &str) {
    let sql = format!(
        "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event = '{event}'"
    );
    crate::support::poll::eventually_within(std::time::Duration::from_secs(20), event, || {
        database.value(&sql) != "0"
    });
}

fn queue_name(name: &str) -> QueueName {
    QueueName { tenant: TENANT, name: name.into() }
}

fn queue(id: i64, name: &str) -> QueueRow {
    QueueRow {
        expired: Default::default(),
        id,
        tenant: TENANT,
        name: name.into(),
        namespace: "".into(),
        task: "".into(),
        options: QueueOptions::default(),
        created_us: START_US,
    }
}

fn partition(id: i64, queue_id: i64, name: &str) -> NewPartition {
    NewPartition { id, queue_id, name: name.into(), created_us: START_US }
}

fn record(offset: i64) -> Record {
    Record {
        lifetime: Default::default(),
        message_id: Uuid::from_u128(offset as u128),
        transaction_id: format!("transaction {offset}").into(),
        created_us: START_US + offset * 1_000_000,
        trace_id: None,
        producer: None,
        encrypted: false,
        payload: Bytes::from_static(b"{}"),
    }
}

/// A segment in which each message's hash is its offset.
fn segment(partition_id: i64, base_offset: i64, count: usize) -> NewSegment {
    let records = Vec::from_iter((base_offset..).take(count).map(record));
    NewSegment {
        partition_id,
        base_offset,
        count: count as i32,
        created_us: records[count - 1].created_us,
        hashes: (base_offset..).take(count).flat_map(i64::to_le_bytes).collect(),
        payload: SegmentWriter::pack(&records),
    }
}

fn append(partition_id: i64, base_offset: i64, count: usize) -> WriteSet {
    WriteSet { segments: vec![segment(partition_id, base_offset, count)], ..WriteSet::default() }
}

fn cursor_at(offset: i64) -> CursorState {
    CursorState { committed: offset, batch_end: offset, ..CursorState::default() }
}

/// A cursor in which every number is set.
const LEASED: CursorState = CursorState {
    isolated_end: 2,
    lease_s: 30,
    delivered_us: START_US - 2,
    acked_us: START_US - 1,
    committed: 4,
    batch_end: 7,
    lease_id: Some(Uuid::from_u128(5)),
    lease_until_us: START_US * 2,
    retries: 2,
    attempts: 3,
    earlier_deliveries: queen_durable::types::Deliveries::NONE,
    expired_leases: 1,
    held_until_us: 9,
    settled_us: START_US,
    settled_count: 4,
};

fn dead_letter(queue_id: i64, partition_id: i64, offset: i64) -> NewDeadLetter {
    NewDeadLetter {
        attempts: 1,
        reason: DeadLetterReason::Rejected,
        queue_id,
        partition_id,
        offset,
        group: "workers".into(),
        error: "failed\0".into(),
        retries: 3,
        failed_us: START_US,
        transaction_id: format!("transaction {offset}").into(),
        record: segment(partition_id, offset, 1).payload,
    }
}
