//! Plans replays, which move dead letters back into a queue. A worker first reads the dead letters.
//! Each is then appended like an ordinary push, and deleted in the same commit. The new message is
//! reserved for the group that failed. If that group has been deleted, the dead letter is *orphaned*:
//! a bulk replay leaves it, and a single one reaches all groups.
//!
//! `engine::dispatch` calls [`Planner::replay_dead_letters`], and again once the worker has read
//! them. The reply is sent after the batch has committed.

use std::sync::Arc;

use hashbrown::HashMap;

use crate::admin::LockScope;
use crate::queue::planner::{Blocked, Plan, Planner, collect_all};
use crate::queue::push::{IdSource, PushKey};
use crate::queue::task::{StepOutcome, Task, TaskKind};
use crate::storage::StoredDeadLetter;
use crate::storage::cipher::AssociatedData;
use crate::types::{
    BulkReplay, Cancellation, Lifetime, PayloadError, Record, Replay, ReplayOutcome, Replayed,
    is_intact, records, replay_transaction_id,
};
use queen_types::RequestError;

impl Planner<'_> {
    /// Skips unreadable dead letters, unless all are unreadable. A bulk replay moves what fits
    /// within `maxSize`, also with `dropOldest`, where its next request would evict those messages.
    pub(crate) fn replay_dead_letters(
        &mut self,
        replay: &mut Replay,
        cancellation: Arc<Cancellation>,
    ) -> Plan<Result<ReplayOutcome, RequestError>> {
        let Some(page) = self.scratch.dead_letters.clone() else {
            let tenant = self.tenant;
            let replay = replay.clone();
            return self.spawn(Task::new(TaskKind::Read, LockScope::DeadLetters, move |store| {
                let page = store.find_dead_letters(tenant, &replay, &cancellation)?;
                Ok(StepOutcome::resume(|_, scratch| scratch.dead_letters = Some(page)))
            }));
        };
        // The worker has left the orphans out of a bulk replay, but a group may have been deleted since.
        let are_orphaned = collect_all(page.rows.iter().map(|entry| self.is_orphaned(entry)))?;
        let mut orphaned = page.orphaned;
        let mut readable = Vec::new();
        let mut errors = Vec::new();
        for (mut entry, is_orphaned) in page.rows.into_iter().zip(are_orphaned) {
            if is_orphaned && matches!(replay, Replay::Matching(_)) {
                orphaned += 1;
                continue;
            }
            entry.has_group &= !is_orphaned;
            if let Replay::ById { queue, partition, .. } = replay {
                entry.has_group &= queue.as_ref().is_none_or(|name| *name == entry.queue);
                entry.queue = queue.clone().unwrap_or(entry.queue);
                entry.partition = partition.clone().unwrap_or(entry.partition);
            }
            match self.decode_dead_letter(&entry) {
                Ok(record) => readable.push((entry, record)),
                Err(error) => errors.push(error),
            }
        }
        if readable.is_empty() && !errors.is_empty() {
            return Ok(Err(errors.swap_remove(0)));
        }
        let mut more = page.more;
        if let Replay::Matching(filter) = replay {
            let (count, full_before) = (readable.len(), filter.except_queues.len());
            self.keep_what_fits(&mut readable, &mut filter.except_queues)?;
            // A full queue's dead letters can hide those of others, so read the page without them.
            if page.more && filter.except_queues.len() > full_before {
                self.scratch.dead_letters = None;
                return Err(Blocked);
            }
            if let Some(name) = filter.except_queues.first().filter(|_| readable.is_empty()) {
                let queue = self.queue(name)?;
                return Ok(Err(self.queue_full(queue)));
            }
            more |= readable.len() < count || full_before > 0;
        }
        let count = readable.len() as u64;
        Ok(self.move_dead_letters(readable)?.map(|mut moved| match replay {
            Replay::Newest(address) => moved
                .pop()
                .map_or(ReplayOutcome::MessageNotFound(address.clone()), ReplayOutcome::One),
            Replay::ById { raw_id, .. } => {
                moved.pop().map_or(ReplayOutcome::IdNotFound(raw_id.clone()), ReplayOutcome::One)
            }
            Replay::Matching(_) => {
                let moved = moved.iter().filter(|one| !one.duplicate).count() as u64;
                ReplayOutcome::Bulk(BulkReplay {
                    moved,
                    duplicates: count - moved,
                    unreadable: errors.len() as u64,
                    orphaned,
                    more,
                })
            }
        }))
    }

    fn is_orphaned(&mut self, entry: &StoredDeadLetter) -> Plan<bool> {
        if !entry.has_group {
            return Ok(false);
        }
        let queue = self.queue(&entry.queue)?;
        Ok(self.group(queue, &entry.group)?.is_none())
    }

    /// Keeps the first entries that fit in each queue, and adds the queues that take none to `full`.
    fn keep_what_fits(
        &mut self,
        entries: &mut Vec<(StoredDeadLetter, Record)>,
        full: &mut Vec<Box<str>>,
    ) -> Plan<()> {
        let queues = collect_all(entries.iter().map(|(entry, _)| self.queue(&entry.queue)))?;
        let mut counts = HashMap::new();
        for (key, (entry, record)) in queues.into_iter().zip(std::mem::take(entries)) {
            let count = counts.entry(key).or_insert(0);
            *count += 1;
            let limit = self.options(key).max_size as i64;
            if limit > 0 && *count == 1 {
                self.require_backlog(key)?;
                self.expire_due(key)?;
            }
            let fits = limit == 0 || self.cache.queue(key).backlog <= Some(limit - *count);
            if fits {
                entries.push((entry, record));
            } else if *count == 1 {
                full.push(entry.queue);
            }
        }
        Ok(())
    }

    /// Returns the plaintext record. Its ciphertext is bound to the original partition and offset.
    fn decode_dead_letter(&self, entry: &StoredDeadLetter) -> Result<Record, RequestError> {
        let origin = AssociatedData::stored(entry.partition_id, entry.offset);
        records(&entry.record)
            .next()
            .filter(|_| is_intact(&entry.record, 1))
            .ok_or(PayloadError::Corrupt)
            .and_then(|record| self.settings.cipher.decrypt(origin, record))
            .map_err(|cause| RequestError::UnreadablePayload {
                message: format!("the dead letter {}", entry.id),
                cause,
            })
    }

    /// Appends the records with new ids and the current time, and deletes their dead letters.
    fn move_dead_letters(
        &mut self,
        mut entries: Vec<(StoredDeadLetter, Record)>,
    ) -> Plan<Result<Vec<Replayed>, RequestError>> {
        // A pop ends before a message of another group, so those of one group are put together. Each
        // group still receives its messages in the order of their dead letters.
        for reserved in entries.chunk_by_mut(|(a, _), (b, _)| a.has_group && b.has_group) {
            reserved.sort_by(|(a, _), (b, _)| a.group.cmp(&b.group));
        }
        let records = Vec::from_iter(entries.iter().map(|(entry, record)| Record {
            message_id: self.ids.next(self.now_us),
            transaction_id: replay_transaction_id(entry.id).into_string().into(),
            created_us: self.now_us,
            lifetime: Some(Box::new(Lifetime {
                recipient: entry.has_group.then(|| entry.group.to_string().into()),
                ..*record.next_lifetime(bytes::Bytes::new())
            })),
            ..record.clone()
        }));
        let tenant = self.tenant;
        let pushes =
            self.validate_pushes(entries.iter().zip(&records).map(|((entry, _), record)| {
                PushKey {
                    tenant,
                    queue: &entry.queue,
                    partition: &entry.partition,
                    transaction_id: &record.transaction_id,
                    // The id is predictable, so a client may have used it.
                    id_source: IdSource::Client,
                    has_ttl: record.ttl_ms().is_some(),
                }
            }))?;
        self.free_space(&pushes)?;
        if let Some(error) = self.enforce_max_size(&pushes) {
            return Ok(Err(error));
        }
        for ((entry, _), record) in entries.iter().zip(&records) {
            if entry.is_encrypted() {
                self.batch.keep_encrypted.insert(record.message_id);
            }
            self.batch.writes.replayed_dead_letters.push(entry.id);
        }
        let results = self.append_all(&pushes, records).into_iter().zip(pushes).zip(entries);
        Ok(Ok(Vec::from_iter(results.map(|((appended, push), (entry, original))| Replayed {
            dead_letter_id: entry.id,
            queue: entry.queue,
            partition: entry.partition,
            group: entry.group,
            transaction_id: String::from_utf8_lossy(&original.transaction_id).into(),
            message_id: appended.message_id,
            offset: appended.offset,
            duplicate: push.duplicate.is_some(),
        }))))
    }
}
