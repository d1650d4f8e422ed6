//! Plans pushes: deduplicates messages by transaction id, enforces `maxSize`, and appends them to
//! their partitions in the pending batch.
//!
//! `engine::dispatch` calls [`Planner::push`]; transactions, timers, replays and `dispose` call its
//! phases separately. `batch` then packs the messages into segments. The reply is sent after the
//! batch has committed.

use std::collections::BTreeMap;

use hashbrown::HashMap;
use uuid::Uuid;

use super::planner::{Plan, Planner, collect_all};
use super::search_state::{FoundMessage, SearchExtent};
use super::task::{StepOutcome, Task, TaskKind};
use crate::cache::{PartitionRef, QueueKey};
use crate::storage::hash_of;
use crate::types::{PushItem, PushOutcome, PushStatus, Record, Reply};
use queen_types::{RequestError, TenantId};

/// How far a broker's clock may be ahead of the leader's without affecting the deduplication of a
/// spooled message whose id it generated.
const CLOCK_SKEW_MAX_US: i64 = 60_000_000;

/// The source of a transaction id, which determines the messages that it can duplicate.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum IdSource {
    /// Any message in the deduplication window.
    Client,
    /// None, because the broker generated the id and no client has seen it.
    Broker,
    /// Only a newer message. The broker generated the id, and a client may have sent it again while
    /// the message was in the spool.
    Spool,
}

/// The destination and deduplication key of a message.
#[derive(Clone, Copy)]
pub(crate) struct PushKey<'a> {
    pub(crate) tenant: TenantId,
    pub(crate) queue: &'a str,
    pub(crate) partition: &'a str,
    pub(crate) transaction_id: &'a [u8],
    pub(crate) id_source: IdSource,
    /// Whether the message has a TTL of its own.
    pub(crate) has_ttl: bool,
}

/// A message whose partition is cached and whose transaction id has been looked up.
#[derive(Clone, Copy)]
pub(crate) struct ValidatedPush {
    pub(crate) partition: PartitionRef,
    pub(crate) duplicate: Option<Duplicate>,
}

#[derive(Clone, Copy)]
pub(crate) enum Duplicate {
    OfStored(FoundMessage),
    /// Repeats the message at this index of the same request.
    InRequest(usize),
}

/// Where a pushed message, or the original that it duplicates, is stored.
#[derive(Clone, Copy)]
pub(crate) struct Appended {
    pub(crate) offset: i64,
    pub(crate) message_id: Uuid,
}

impl<'a> PushKey<'a> {
    pub(crate) fn of(tenant: TenantId, item: &'a PushItem) -> PushKey<'a> {
        PushKey {
            tenant,
            queue: &item.queue,
            partition: &item.partition,
            transaction_id: item.transaction_id.as_bytes(),
            id_source: if item.has_generated_id { IdSource::Broker } else { IdSource::Client },
            has_ttl: item.ttl_ms.is_some(),
        }
    }
}

impl Planner<'_> {
    pub(crate) fn push(&mut self, items: &mut [PushItem]) -> Plan<Result<Reply, RequestError>> {
        let tenant = self.tenant;
        let pushes = self.validate_pushes(items.iter().map(|item| PushKey::of(tenant, item)))?;
        self.finish_validation()?;
        self.free_space(&pushes)?;
        if let Some(error) = self.enforce_max_size(&pushes) {
            return Ok(Err(error));
        }
        let outcomes = self.apply_pushes(&pushes, items.iter());
        // If the commit's outcome is unknown, the items are written to the disk spool. Its replay
        // uses these values to recognise messages that were stored after all.
        for (item, outcome) in items.iter_mut().zip(&outcomes) {
            if let PushStatus::Queued { offset } = outcome.status {
                item.message_id = outcome.message_id;
                item.planned_offset = Some(offset);
            }
        }
        Ok(Ok(Reply::Pushed(outcomes)))
    }

    pub(crate) fn validate_pushes<'k>(
        &mut self,
        keys: impl Iterator<Item = PushKey<'k>>,
    ) -> Plan<Vec<ValidatedPush>> {
        let now_us = self.now_us;
        self.validate_accepted_pushes(keys.map(|key| (key, now_us)))
    }

    /// Deduplicates each message as of the time at which it was accepted.
    pub(crate) fn validate_accepted_pushes<'k>(
        &mut self,
        keys: impl Iterator<Item = (PushKey<'k>, i64)>,
    ) -> Plan<Vec<ValidatedPush>> {
        let mut originals = HashMap::with_capacity(keys.size_hint().0);
        collect_all(keys.enumerate().map(|(index, (key, accepted_us))| {
            self.tenant = key.tenant;
            let partition = self.push_partition(key, accepted_us)?;
            let queue = partition.queue;
            let window_us = self.dedup_window_us(queue);
            let age_max_us = match key.id_source {
                IdSource::Client => window_us,
                IdSource::Broker => 0,
                IdSource::Spool => window_us.min(CLOCK_SKEW_MAX_US),
            };
            let since_us = accepted_us - age_max_us;
            let mut duplicate = None;
            if age_max_us > 0 {
                let extent = SearchExtent::DedupWindow;
                let stored = self.find_message(partition, key.transaction_id, extent, since_us)?;
                duplicate = stored.map(Duplicate::OfStored);
            }
            if age_max_us > 0 && duplicate.is_none() {
                let id = (partition.id, key.transaction_id);
                let (first, first_us) = originals.entry(id).or_insert((index, accepted_us));
                // The messages of a spool replay can be further apart than the window.
                if *first_us < since_us {
                    (*first, *first_us) = (index, accepted_us);
                }
                duplicate = (*first != index).then_some(Duplicate::InRequest(*first));
            }
            if self.options(queue).max_size > 0 {
                self.require_backlog(queue)?;
            }
            Ok(ValidatedPush { partition, duplicate })
        }))
    }

    /// Looks up a message's partition. While a task changes the queue's cursors, the cached ones may
    /// be outdated and the partition's row may be locked, so a push that uses either waits.
    fn push_partition(&mut self, key: PushKey<'_>, accepted_us: i64) -> Plan<PartitionRef> {
        let queue = self.queue_after(self.locks.push_holder(key.tenant, key.queue), key.queue)?;
        let partition = self.partition(queue, key.partition)?;
        let cached = self.cache.partition(partition);
        // A spooled message may get the rest of the queue's TTL as its own.
        let has_ttl =
            key.has_ttl || (accepted_us < self.now_us && self.options(queue).ttl().has_queue_ttl());
        let updates_row = has_ttl && cached.exists && cached.expired.is_none();
        let is_new = !cached.exists;
        if updates_row || self.options(queue).max_size > 0 {
            self.wait_for(self.locks.queue_holder(key.tenant, key.queue))?;
        }
        if is_new {
            self.prepare_implicit_queue(queue)?;
        }
        Ok(partition)
    }

    /// Expires what is due in the queues that the new messages would take over their `maxSize`.
    /// This can move cursors.
    pub(crate) fn free_space(&mut self, pushes: &[ValidatedPush]) -> Plan<()> {
        let added = self.count_by_limited_queue(pushes).into_iter();
        collect_all(added.map(|(queue, requested)| {
            let cached = self.cache.queue(queue);
            if cached.backlog > Some(cached.options().max_size as i64 - requested as i64) {
                self.expire_due(queue)
            } else {
                Ok(())
            }
        }))
        .map(drop)
    }

    /// The number of new messages for each queue that has a `maxSize`.
    fn count_by_limited_queue(&self, pushes: &[ValidatedPush]) -> BTreeMap<QueueKey, u64> {
        let mut added = BTreeMap::new();
        for push in pushes.iter().filter(|push| push.duplicate.is_none()) {
            if self.options(push.partition.queue).max_size > 0 {
                *added.entry(push.partition.queue).or_default() += 1;
            }
        }
        added
    }

    /// Ensures that the queue's backlog (the messages that some group has not consumed) is counted.
    /// The queue is locked while a worker counts.
    pub(crate) fn require_backlog(&mut self, key: QueueKey) -> Plan<()> {
        let queue = self.cache.queue_mut(key);
        if queue.count_backlog().is_some() {
            return Ok(());
        }
        let queue_id = queue.id();
        let tenant = queue.tenant;
        let name = queue.name.clone();
        self.spawn(Task::new(TaskKind::Read, self.queue_scope(key), move |store| {
            let backlog = store.count_backlog(queue_id)?;
            let name = name.clone();
            Ok(StepOutcome::resume(move |cache, _| {
                if cache.find_queue(tenant, &name) == Some(key) {
                    cache.queue_mut(key).backlog = Some(backlog);
                }
            }))
        }))
    }

    /// Returns the error for a queue that the new messages would take over its `maxSize`.
    pub(crate) fn check_max_size(&self, pushes: &[ValidatedPush]) -> Option<RequestError> {
        let mut added = self.count_by_limited_queue(pushes).into_iter();
        added.find_map(|(key, requested)| self.max_size_error(key, requested))
    }

    /// Like [`Self::check_max_size`], and counts the messages for that queue as rejected.
    pub(crate) fn enforce_max_size(&mut self, pushes: &[ValidatedPush]) -> Option<RequestError> {
        self.count_by_limited_queue(pushes).into_iter().find_map(|(key, requested)| {
            let error = self.max_size_error(key, requested)?;
            self.events(key).traffic.rejected += requested;
            Some(error)
        })
    }

    fn max_size_error(&self, key: QueueKey, requested: u64) -> Option<RequestError> {
        let cached = self.cache.queue(key);
        let backlog = cached.backlog.expect("validation counted it").max(0) as u64;
        let limit = cached.options().max_size;
        if requested > limit {
            let queue = cached.name.clone();
            return Some(RequestError::PushTooLarge { queue, option: "maxSize", limit, requested });
        }
        (backlog + requested > limit && !cached.options().drop_oldest).then(|| self.queue_full(key))
    }

    pub(crate) fn queue_full(&self, key: QueueKey) -> RequestError {
        let (queue, limit) = (self.cache.queue(key).name.clone(), self.options(key).max_size);
        RequestError::QueueFull { queue, option: "maxSize", limit, backlog: None, is_topic: false }
    }

    pub(crate) fn apply_pushes<'i>(
        &mut self,
        pushes: &[ValidatedPush],
        items: impl Iterator<Item = &'i PushItem> + Clone,
    ) -> Vec<PushOutcome> {
        let records =
            items.clone().map(|item| item.to_record(self.ids.next(self.now_us), self.now_us));
        let records = records.collect();
        let appended = self.append_all(pushes, records);
        let mut outcomes: Vec<PushOutcome> = Vec::with_capacity(pushes.len());
        for ((Appended { offset, message_id }, push), item) in
            appended.into_iter().zip(pushes).zip(items)
        {
            let ttl = self.options(push.partition.queue).ttl();
            outcomes.push(PushOutcome {
                warnings: item.warnings,
                queue: self.cache.queue(push.partition.queue).name.clone(),
                message_id,
                transaction_id: item.transaction_id.clone(),
                expires_us: match push.duplicate {
                    Some(Duplicate::OfStored(found)) => {
                        ttl.deadline_us(found.created_us, found.ttl_ms)
                    }
                    Some(Duplicate::InRequest(index)) => outcomes[index].expires_us,
                    None => ttl.deadline_us(self.now_us, item.ttl_ms),
                },
                status: match push.duplicate {
                    Some(_) => PushStatus::Duplicate { offset },
                    None => PushStatus::Queued { offset },
                },
            });
        }
        outcomes
    }

    /// Appends the records that are not duplicates.
    pub(crate) fn append_all(
        &mut self,
        pushes: &[ValidatedPush],
        records: Vec<Record>,
    ) -> Vec<Appended> {
        let mut results: Vec<Appended> = Vec::with_capacity(pushes.len());
        let mut previous = None;
        for (&ValidatedPush { partition, duplicate }, record) in pushes.iter().zip(records) {
            results.push(match duplicate {
                Some(Duplicate::OfStored(FoundMessage { offset, message_id, .. })) => {
                    Appended { offset, message_id }
                }
                Some(Duplicate::InRequest(index)) => results[index],
                None => {
                    if previous.replace(partition) != Some(partition) {
                        self.create_partition(partition);
                        if self.options(partition.queue).drop_oldest {
                            self.batch.overflowed.insert(partition.queue);
                        }
                        self.cache.queue_mut(partition.queue).log_append(partition.id);
                        self.cache.signal(partition.queue, Some(partition.id), None);
                    }
                    self.append(partition, record)
                }
            });
        }
        results
    }

    fn append(&mut self, partition: PartitionRef, mut record: Record) -> Appended {
        // Creation times must not decrease in a partition, but a spooled message can be older.
        let written_us = self.cache.partition(partition).written_us;
        if record.created_us < written_us {
            self.options(partition.queue).ttl().raise_created(&mut record, written_us);
        }
        let queue = self.cache.queue_mut(partition.queue);
        let cached = queue.partitions.get_mut(&partition.id).expect("validation loaded it");
        let appended = Appended { offset: cached.next_offset, message_id: record.message_id };
        cached.written_us = record.created_us;
        cached.next_offset += 1;
        cached.has_appends = true;
        queue.backlog = queue.backlog.map(|backlog| backlog + 1);
        self.batch.traffic.entry(queue.tenant).or_default().pushed += 1;
        if queue.options().dedup_window_s > 0 {
            let hash = hash_of(&record.transaction_id);
            self.cache.index_message(partition.id, appended.offset, hash, record.created_us);
        }
        self.events(partition.queue).traffic.pushed += 1;
        if let Some(recipient) = record.recipient() {
            let (offset, group) = (appended.offset, String::from_utf8_lossy(recipient));
            self.cache.reserve(partition, offset, &group);
            let ids = (self.cache.queue(partition.queue).id(), partition.id);
            let reserved = self.batch.writes.reservations.entry(ids).or_default();
            reserved.push(offset..offset + 1, &group);
        }
        self.watch_message(partition, &record);
        self.batch.bytes += record.packed_bytes();
        self.batch.unpacked.entry(partition).or_insert_with(Vec::new).push(record);
        appended
    }
}
