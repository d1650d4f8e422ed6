//! The leader's side of a spool replay: adds pushes that were buffered on disk during a
//! database outage to the current batch.
//!
//! The spool's *position*, the number of its first entry that is not yet stored, commits with the
//! messages. Each entry is therefore stored once, however often it is sent.
//!
//! `engine::dispatch` calls [`Planner::replay_spool`]. After the commit the new position returns to
//! `engine::spool_replay` on the broker that owns the spool.

use uuid::Uuid;

use crate::queue::batch::BATCH_APPENDS_MAX;
use crate::queue::planner::{Plan, Planner, collect_all};
use crate::queue::push::{IdSource, PushKey};
use crate::queue::settle::FailedMessage;
use crate::queue::task::StepOutcome;
use crate::types::{DeadLetterReason, Record, SpoolEntry, SpoolReplay, SpoolReplayResult};

/// The consumer group recorded for spooled messages that PostgreSQL rejects.
const SPOOL_GROUP: &str = "__SPOOL__";

/// A generated transaction id is the text of the message id, which a client cannot choose.
fn id_source(record: &Record) -> IdSource {
    let is_generated = Uuid::try_parse_ascii(&record.transaction_id) == Ok(record.message_id);
    if is_generated { IdSource::Spool } else { IdSource::Client }
}

impl Planner<'_> {
    /// Stores the entries if they start at the stored position. Returns the position afterwards.
    pub(crate) fn replay_spool(&mut self, replay: &SpoolReplay) -> Plan<SpoolReplayResult> {
        let SpoolReplay { spool_id, entries, .. } = replay;
        let Some(position) = self.scratch.spool_position else {
            let spool_id = *spool_id;
            return self.spawn_bounded_read(move |store| {
                let position = store.spool_position(spool_id)?;
                Ok(StepOutcome::resume(move |_, scratch| scratch.spool_position = Some(position)))
            });
        };
        if position != replay.from || position == replay.to {
            return Ok(SpoolReplayResult::Position(position));
        }
        let committed = collect_all(entries.iter().map(|entry| self.was_committed(entry)))?;
        let entries = Vec::from_iter(
            entries
                .iter()
                .zip(committed)
                .filter_map(|(entry, committed)| (!committed).then_some(entry)),
        );
        // The spooling broker's clock may be ahead.
        let now_us = self.now_us;
        let accepted_us = |entry: &SpoolEntry| entry.record.created_us.min(now_us);
        let pushes = self.validate_accepted_pushes(entries.iter().map(|entry| {
            let key = PushKey {
                tenant: entry.tenant,
                queue: &entry.queue,
                partition: &entry.partition,
                transaction_id: &entry.record.transaction_id,
                id_source: id_source(&entry.record),
                has_ttl: entry.record.ttl_ms().is_some(),
            };
            (key, accepted_us(entry))
        }))?;

        // With a key, the spool has encrypted every payload. The queue's options do not show which
        // of them needed that, because the queue may have been changed or deleted since.
        if self.settings.cipher.has_key() {
            self.batch.keep_encrypted.extend(entries.iter().map(|entry| entry.record.message_id));
        }
        let records = entries
            .iter()
            .map(|entry| Record { created_us: accepted_us(entry), ..entry.record.clone() });
        if let Some(reason) = &replay.rejection {
            for (push, record) in pushes.iter().zip(records) {
                self.create_partition(push.partition);
                let failure = FailedMessage {
                    offset: -1,
                    error: reason.clone(),
                    retries: 0,
                    reason: DeadLetterReason::Rejected,
                };
                self.dead_letter(push.partition, SPOOL_GROUP, failure, record);
            }
        } else {
            self.append_all(&pushes, records.collect());
            self.batch.writes.spool_replay_us = Some(now_us);
        }
        self.batch.writes.spool_positions.insert(*spool_id, replay.to);
        Ok(SpoolReplayResult::Position(replay.to))
    }

    /// Whether an entry that was spooled after a commit with an unknown outcome is already stored.
    /// If that commit succeeded, the message is at its planned offset. If retention has removed the
    /// offset, returns `false`, because a duplicate is safer than a loss.
    fn was_committed(&mut self, entry: &SpoolEntry) -> Plan<bool> {
        let Some(offset) = entry.planned_offset else {
            return Ok(false);
        };
        self.tenant = entry.tenant;
        let queue = self.queue(&entry.queue)?;
        let partition = self.partition(queue, &entry.partition)?;
        // The message was checked for duplicates when it was planned. That check still holds for
        // the messages before its batch, so the dedup window need not be loaded again.
        self.scratch.searches.assume_absent(
            partition.id,
            &entry.record.transaction_id,
            offset - BATCH_APPENDS_MAX,
        );
        let stored = self.read_one(partition, offset)?;
        Ok(stored.is_some_and(|stored| stored.message_id == entry.record.message_id))
    }
}
