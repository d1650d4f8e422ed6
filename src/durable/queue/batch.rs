//! Accumulates the writes of many requests for one commit, and packs new messages into segments
//! (database rows that hold consecutive messages of one partition).

use std::collections::BTreeSet;

use hashbrown::{HashMap, HashSet};
use hashlink::LinkedHashMap;
use uuid::{Builder, Uuid};

use crate::cache::{Cache, PartitionRef, QueueKey};
use crate::meter::Traffic;
use crate::queue_meter::QueueEvents;
use crate::storage::cipher::{AssociatedData, PayloadCipher};
use crate::storage::{
    CheckSubject, ExpiryCheck, NewPartition, NewSegment, PartitionExpiry, Segment, SegmentContent,
    WriteSet, hash_of,
};
use crate::types::{QueueName, QueueTtl, Record, SegmentWriter};

use queen_metrics::QueueTraffic;
use queen_types::TenantId;

/// Size limit for a segment's messages and hashes, which keeps its row within one PostgreSQL page.
const SEGMENT_BYTES: usize = 8_080;

/// A batch takes no further requests once it writes or delivers this many bytes...
const BATCH_BYTES: usize = 4 << 20;
/// ...or has examined this many messages and partitions. A single request is never split.
const BATCH_WORK: usize = 8_192;
/// Comparing this many ids counts as one unit of that work.
pub(super) const IDS_PER_WORK: usize = 16;
/// Maximum units of expiry work per batch, so that a mass expiry delays other requests only
/// briefly. Each expired message or dead letter is one unit, and a large one is several.
pub(super) const BATCH_EXPIRY_WORK: usize = 512;
pub(super) const BYTES_PER_EXPIRY_WORK: usize = BATCH_BYTES / BATCH_EXPIRY_WORK;
/// An upper bound on the messages that one batch appends, even if its last request is of maximum
/// size.
pub(crate) const BATCH_APPENDS_MAX: i64 =
    2 * (BATCH_WORK + queen_types::limits::BATCH_ITEMS_MAX) as i64;

#[derive(Debug, Default)]
pub(crate) struct PendingBatch {
    pub(crate) writes: WriteSet,
    /// Messages at the end of each partition that are not yet packed into `writes.segments`.
    pub(crate) unpacked: LinkedHashMap<PartitionRef, Vec<Record>>,
    /// The ids of new messages and dead letters whose payload comes from an encrypted one. They are
    /// stored encrypted even if their queue does not have `encryptionEnabled`.
    pub(crate) keep_encrypted: HashSet<Uuid>,
    pub(crate) traffic: HashMap<TenantId, Traffic>,
    pub(crate) queue_events: HashMap<QueueKey, QueueEvents>,
    pub(crate) bytes: usize,
    /// Roughly the number of messages and partitions examined; limited by `BATCH_WORK`.
    pub(crate) work: usize,
    pub(crate) expiry_work: usize,
    /// Partitions whose expired offsets are not yet in `writes`.
    pub(super) expired_partitions: BTreeSet<PartitionRef>,
    /// Queues with `dropOldest` that have received messages since they were trimmed.
    pub(super) overflowed: BTreeSet<QueueKey>,
    /// Whether the batch appends a message that expires on arrival, which only a long poll that was
    /// already waiting can receive.
    pub(super) has_immediate_messages: bool,
}

impl PendingBatch {
    pub(crate) fn is_full(&self) -> bool {
        self.bytes >= BATCH_BYTES || self.work >= BATCH_WORK
    }

    /// The batch's work, with its bytes converted to the same unit.
    pub(crate) fn cost(&self) -> usize {
        self.work + self.bytes / (BATCH_BYTES / BATCH_WORK)
    }

    /// Whether the batch has no capacity left to expire messages.
    pub(crate) fn has_spent_expiry(&self) -> bool {
        self.is_full() || self.expiry_work >= BATCH_EXPIRY_WORK
    }

    /// The queue's events in this batch, for its statistics.
    pub(crate) fn events_of(&mut self, cache: &Cache, queue: QueueKey) -> &mut QueueEvents {
        let events = self.queue_events.entry(queue).or_insert_with(|| {
            let cached = cache.queue(queue);
            QueueEvents {
                queue: QueueName { tenant: cached.tenant, name: cached.name.clone() },
                queue_id: None,
                traffic: QueueTraffic::default(),
                consumers: Vec::new(),
            }
        });
        // The queue may be created during the batch.
        if events.queue_id.is_none() {
            events.queue_id = cache.queue(queue).row.as_ref().map(|row| row.id);
        }
        events
    }

    /// Stores an expiry check: a row that makes the engine examine `subject` at `due_us`.
    pub(super) fn schedule_check(
        &mut self,
        cache: &mut Cache,
        queue: QueueKey,
        subject: CheckSubject,
        due_us: i64,
    ) {
        let cached = cache.queue(queue);
        let check =
            ExpiryCheck { due_us, queue_id: cached.id(), subject, queue: cached.qualified_name() };
        if !matches!(check.subject, CheckSubject::Overflow | CheckSubject::Unused) {
            cache.queue_mut(queue).note_due(due_us);
        }
        cache.note_due(check.kind(), due_us);
        self.writes.checks.insert(check, true);
    }

    /// Completes `writes` for the commit.
    pub(crate) fn seal(&mut self, cache: &mut Cache, cipher: &PayloadCipher, now_us: i64) {
        self.pack_all(cache, cipher);
        for PartitionRef { queue, id } in std::mem::take(&mut self.expired_partitions) {
            let queue = cache.queue(queue);
            let row = queue.partitions.get(&id).map(|cached| PartitionExpiry {
                partition: NewPartition {
                    id,
                    queue_id: queue.id(),
                    name: cached.name.clone(),
                    created_us: now_us,
                },
                expired: *cached.expired.clone().unwrap_or_default(),
                counted_holes: cached.counted_holes(),
                positions: cached.positions().chain([0, cached.holes_end()]).collect(),
            });
            self.writes.expired_offsets.extend(row.map(|row| (id, row)));
        }
    }

    /// The queues that get a message or a partition. Ids can repeat.
    pub(crate) fn written_queue_ids(&self) -> impl Iterator<Item = i64> {
        let pushed = self.queue_events.values().filter(|events| events.traffic.pushed > 0);
        let created = self.writes.partitions.iter().map(|partition| partition.queue_id);
        pushed.filter_map(|events| events.queue_id).chain(created)
    }

    /// Admits no further requests.
    pub(crate) fn close(&mut self) {
        self.work += BATCH_WORK;
    }

    pub(crate) fn pack_all(&mut self, cache: &mut Cache, cipher: &PayloadCipher) {
        while let Some((&partition, _)) = self.unpacked.front() {
            self.pack(cache, cipher, partition);
        }
    }

    /// Packs a partition's new messages into segments, and caches those for readers.
    pub(crate) fn pack(
        &mut self,
        cache: &mut Cache,
        cipher: &PayloadCipher,
        partition: PartitionRef,
    ) {
        let Some(mut records) = self.unpacked.remove(&partition) else {
            return;
        };
        let partition_id = partition.id;
        let mut base_offset = cache.partition(partition).next_offset - records.len() as i64;
        let mut content = SegmentContent::Plaintext;
        let encrypts_all = cache.queue(partition.queue).options().encryption;
        let must_encrypt =
            |record: &Record| encrypts_all || self.keep_encrypted.contains(&record.message_id);
        if cipher.has_key() && records.iter().any(must_encrypt) {
            content = SegmentContent::Encrypted;
            let encrypt = |(offset, record)| {
                if must_encrypt(&record) {
                    cipher.encrypt(AssociatedData::stored(partition_id, offset), record)
                } else {
                    record
                }
            };
            records = (base_offset..).zip(records).map(encrypt).collect();
        }
        let mut rest = &records[..];
        while !rest.is_empty() {
            let part;
            (part, rest) = rest.split_at(count_per_page(rest));
            let range = base_offset..base_offset + part.len() as i64;
            let own_deadlines_us = part
                .iter()
                .filter_map(|one| QueueTtl::default().deadline_us(one.created_us, one.ttl_ms()));
            if let Some(due_us) = own_deadlines_us.min() {
                let subject =
                    CheckSubject::Segment { partition_id, start: range.start, end: range.end };
                self.schedule_check(cache, partition.queue, subject, due_us);
            }
            let payload = SegmentWriter::pack(part);
            self.writes.segments.push(NewSegment {
                partition_id,
                base_offset,
                count: part.len() as i32,
                created_us: part[part.len() - 1].created_us,
                hashes: part
                    .iter()
                    .flat_map(|one| hash_of(&one.transaction_id).to_le_bytes())
                    .collect(),
                payload: payload.clone(),
            });
            base_offset = range.end;
            cache.insert_segment(partition_id, Segment { range, payload, content });
        }
    }
}

/// The number of leading records that fit in one database page with their hashes; at least one.
fn count_per_page(records: &[Record]) -> usize {
    let mut bytes = 0;
    let fits = |record: &&Record| {
        bytes += record.packed_bytes() + size_of::<u64>();
        bytes <= SEGMENT_BYTES
    };
    records.iter().take_while(fits).count().max(1)
}

/// Generates increasing UUIDv7s from engine time.
///
/// SDK stream runners sort by (`createdAt`, `id`), which must agree with offset order.
#[derive(Debug, Default)]
pub(crate) struct IdGenerator {
    last: u128,
}

impl IdGenerator {
    pub(crate) fn next(&mut self, now_us: i64) -> Uuid {
        let now_ms = now_us as u64 / 1_000;
        self.last += 1;
        if u128::from(now_ms) > self.last >> 80 {
            let random = Uuid::new_v4().into_bytes();
            let id =
                Builder::from_unix_timestamp_millis(now_ms, random.last_chunk().expect("16 bytes"));
            // A cleared bit keeps increments from carrying into the variant field.
            self.last = id.as_uuid().as_u128() & !(1 << 61);
        }
        Uuid::from_u128(self.last)
    }
}
