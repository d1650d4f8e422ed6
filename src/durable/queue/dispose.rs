//! Disposes of an expired message as the queue's `onExpired` option specifies: dead-letters it,
//! republishes it to another queue, or drops it. This happens in the commit that marks it as
//! expired, unless `expire` defers it.
//!
//! `expire` calls [`Planner::dispose`] for each such message. The dead letters or the republished
//! copy join the pending batch.

use super::batch::BYTES_PER_EXPIRY_WORK;
use super::planner::{Plan, Planner};
use super::push::{IdSource, PushKey};
use super::settle::FailedMessage;
use crate::cache::PartitionRef;
use crate::storage::cipher::AssociatedData;
use crate::storage::hash_of;
use crate::types::{DeadLetterReason, ExpiredCounts, OnExpired, QUEUE_MODE_GROUP, Record};

/// A longer chain of queues is treated as a cycle.
const REPUBLISHES_MAX: usize = 1_024;

impl Planner<'_> {
    /// Applies `onExpired` for the consumer groups with the ids in `groups`, which is empty if the
    /// queue has no groups. Groups that get a dead letter are removed from it; those that remain
    /// did not fit in the batch.
    ///
    /// Returns `true` if the message was republished or dropped, which is done once for all groups.
    pub(super) fn dispose(
        &mut self,
        partition: PartitionRef,
        offset: i64,
        record: &Record,
        groups: &mut Vec<i64>,
    ) -> Plan<bool> {
        let mut counts = ExpiredCounts::default();
        match self.options(partition.queue).on_expired.clone() {
            OnExpired::Drop => counts.dropped = 1,
            OnExpired::Forward(target) if self.republish(partition, offset, record, &target)? => {
                counts.forwarded = 1
            }
            OnExpired::Forward(_) | OnExpired::Dlq => {
                // Group id 0 records a dead letter of a queue that has no group.
                for &group_id in if groups.is_empty() { &[0] } else { &groups[..] } {
                    self.dead_letter_expired(partition, group_id, offset, record);
                    counts.dlq += 1;
                    if self.batch.is_full() {
                        break;
                    }
                }
                groups.drain(..groups.len().min(counts.dlq as usize));
            }
        }
        // The caller has already charged one unit of expiry work.
        let copies = (counts.dlq + counts.forwarded) as usize;
        let work = copies * (1 + record.packed_bytes() / BYTES_PER_EXPIRY_WORK);
        self.charge_expiry_work(work.saturating_sub(1));
        self.traffic().expired += counts;
        self.events(partition.queue).traffic.dropped += counts.dropped as u64;
        self.update_queue(partition.queue, |row| row.expired += counts);
        Ok(counts.dlq == 0)
    }

    fn dead_letter_expired(
        &mut self,
        partition: PartitionRef,
        group_id: i64,
        offset: i64,
        record: &Record,
    ) {
        let names = &self.cache.queue(partition.queue).group_names;
        let name = names.get(&group_id).cloned();
        let state = self.cache.partition(partition).cursor(group_id);
        let failure = FailedMessage {
            offset,
            error: "expired".to_owned(),
            retries: if offset == state.committed { state.retries } else { 0 },
            reason: self.expiry_reason(partition, record),
        };
        let group = name.as_deref().unwrap_or(QUEUE_MODE_GROUP);
        self.dead_letter(partition, group, failure, record.clone());
    }

    fn expiry_reason(&self, partition: PartitionRef, record: &Record) -> DeadLetterReason {
        let ttl = self.options(partition.queue).ttl();
        let own_deadline_us =
            ttl.without_queue_ttl().deadline_us(record.created_us, record.ttl_ms());
        let is_own = own_deadline_us.is_some_and(|at_us| at_us <= self.now_us)
            && ttl.ttl_ms.is_none_or(|queue_ms| record.ttl_ms() <= Some(queue_ms));
        match ttl
            .deadline_us(record.created_us, record.ttl_ms())
            .filter(|&at_us| at_us <= self.now_us)
        {
            Some(at_us) => DeadLetterReason::Expired {
                at_us,
                source: if is_own { "message" } else { "queue" },
            },
            None => DeadLetterReason::Expired { at_us: self.now_us, source: "overflow" },
        }
    }

    /// Appends a new message to the partition of the same name in `target`. Returns `false` if that
    /// queue is full or has already republished the message, or if the payload is unreadable.
    fn republish(
        &mut self,
        source: PartitionRef,
        offset: i64,
        record: &Record,
        target: &str,
    ) -> Plan<bool> {
        let path_entry = |queue: &str| hash_of(queue.as_bytes()).to_le_bytes();
        let path = record.lifetime.as_ref().map_or(&[][..], |lifetime| &lifetime.path);
        let visited = path.as_chunks().0;
        let location = AssociatedData::stored(source.id, offset);
        if visited.len() >= REPUBLISHES_MAX || visited.contains(&path_entry(target)) {
            return Ok(false);
        }
        let Ok(plaintext) = self.settings.cipher.decrypt(location, record.clone()) else {
            return Ok(false);
        };
        // The original transaction id could be a duplicate in the target.
        let transaction_id = format!("expired:{}:{offset}", source.id);
        let partition = self.cache.partition(source).name.clone();
        let key = PushKey {
            tenant: self.tenant,
            queue: target,
            partition: &partition,
            transaction_id: transaction_id.as_bytes(),
            id_source: IdSource::Broker,
            has_ttl: false,
        };
        let push = self.validate_pushes(std::iter::once(key))?[0];
        if self.check_max_size(&[push]).is_some() {
            return Ok(false);
        }
        let path = [path, &path_entry(&self.cache.queue(source.queue).name)].concat();
        let message_id = self.ids.next(self.now_us);
        if record.encrypted {
            self.batch.keep_encrypted.insert(message_id);
        }
        let record = Record {
            message_id,
            transaction_id: transaction_id.into(),
            created_us: self.now_us,
            lifetime: Some(record.next_lifetime(path.into())),
            ..plaintext
        };
        self.append_all(&[push], vec![record]);
        Ok(true)
    }
}
