//! Replays this broker's spool (pushes saved on disk while they could not be committed).
//!
//! Each *step* sends a run of entries to the leader, which may be this broker, and receives the new
//! replay position. Only one step is in flight at a time.
//!
//! The event loop calls [`Engine::advance_replay`] in each iteration. `spool::plan` stores the
//! entries on the leader, and [`Engine::finish_replay_step`] passes the new position to the
//! spooler.

use std::time::{Duration, Instant};

use bytes::Bytes;
use crossbeam_channel::{Receiver, Sender, bounded};

use super::Engine;
use super::step_size::StepSize;
use crate::spool::SpoolError;
use crate::spool::api::{decode_result, encode_replay};
use crate::types::{Command, SpoolEntry, SpoolReplay, SpoolReplayResult, partition_hash};
use queen_types::Role;
use queen_types::limits::{SPOOL_DEAD_LETTERS_MAX, SPOOL_READ_ENTRIES};

const RETRY_INTERVAL: Duration = Duration::from_millis(250);

type Response = Result<Bytes, String>;

/// A step that awaits its result.
pub(super) struct StepInFlight {
    entries: usize,
    bytes: usize,
    started: Instant,
}

pub(super) struct ReplayProgress {
    pub(super) in_flight: Option<StepInFlight>,
    /// When to retry, if the last step failed.
    pub(super) retry_at: Option<Instant>,
    /// When to try again a step that waits for another broker's spool.
    deferred_until: Option<Instant>,
    /// Entries per step. Halved to isolate an entry that cannot be stored.
    step_entries: usize,
    step_size: StepSize,
    /// Why the next entry was rejected. It is dead-lettered instead of appended.
    rejection: Option<String>,
    consecutive_rejections: u32,
    /// No entry can be stored, which degrades health until the operator intervenes.
    pub(super) is_stuck: bool,
    /// Requests stay in the queue, because they wait for a spool.
    pub(super) holds_requests: bool,
    /// Responses from a remote leader.
    pub(super) responses: (Sender<Response>, Receiver<Response>),
}

impl Default for ReplayProgress {
    fn default() -> ReplayProgress {
        ReplayProgress {
            in_flight: None,
            retry_at: None,
            deferred_until: None,
            step_entries: SPOOL_READ_ENTRIES,
            step_size: StepSize::INITIAL,
            rejection: None,
            is_stuck: false,
            consecutive_rejections: 0,
            holds_requests: false,
            responses: bounded(1),
        }
    }
}

impl Engine {
    /// Takes a remote leader's response, and starts the next step if one is due.
    pub(super) fn advance_replay(&mut self) {
        if let Ok(response) = self.replay.responses.1.try_recv() {
            self.finish_replay_step(response.and_then(|body| decode_result(&body)));
        }
        if !self.responder.spooler.has_pending() {
            return;
        }
        let status = &self.config.status;
        let has_turn = match self.leader {
            Some(_) => !status.replay_order().is_incomplete(),
            None => self.config.leadership.role() == Role::Follower,
        };
        let is_due = has_turn
            && self.replay.in_flight.is_none()
            && self
                .replay
                .retry_at
                .max(self.replay.deferred_until)
                .is_none_or(|at| at <= Instant::now())
            && status.pauses_loaded()
            && !status.pauses().pushes
            && status.disk_reserve.admits_replay();
        if is_due && let Err(error) = self.start_replay_step() {
            self.finish_replay_step(Err(error.to_string()));
        }
    }

    /// Whether a step has a partition in common with an older spool; see [`crate::replay_order`].
    pub(super) fn defers_step(&self, step: &SpoolReplay) -> bool {
        let hash =
            |entry: &SpoolEntry| partition_hash(entry.tenant, &entry.queue, &entry.partition);
        let partitions = Vec::from_iter(step.entries.iter().map(hash));
        let spooled = &self.config.status.spooled_partitions;
        let own = &self.responder.spooler;
        let is_own_older =
            !own.is_blocked() && own.oldest_series().is_some_and(|it| it < step.spool_id);
        (is_own_older && spooled.own_contains_any(&partitions))
            || spooled.peers.has_older(step.spool_id, &partitions)
    }

    fn start_replay_step(&mut self) -> Result<(), SpoolError> {
        let spooler = &mut self.responder.spooler;
        let step = spooler.next_step(self.replay.step_entries, self.replay.step_size.0);
        spooler.record_fault(&step);
        let step = SpoolReplay { rejection: self.replay.rejection.clone(), ..step? };
        if self.leader.is_some() && self.defers_step(&step) {
            self.replay.deferred_until = Some(Instant::now() + RETRY_INTERVAL);
            return Ok(());
        }
        self.send_step(step)
    }

    fn send_step(&mut self, step: SpoolReplay) -> Result<(), SpoolError> {
        self.replay.in_flight = Some(StepInFlight {
            entries: step.entries.len(),
            bytes: step.entries.iter().map(|entry| entry.record.packed_bytes()).sum(),
            started: Instant::now(),
        });
        if let Some(leader) = &mut self.leader {
            leader.submit_internal(Command::ReplaySpool(step));
        } else {
            let send = self.config.send_to_leader.clone();
            let responses = self.replay.responses.0.clone();
            let replay = move || drop(responses.send(send(encode_replay(&step))));
            queen_affinity::spawn_with_same_pin("spool-replay", replay)?;
        }
        Ok(())
    }

    /// A step whose outcome is unknown can be repeated, because the leader checks its position.
    pub(super) fn finish_replay_step(&mut self, result: Result<SpoolReplayResult, String>) {
        let replay = &mut self.replay;
        let spooler = &mut self.responder.spooler;
        let step = replay.in_flight.take();
        let entries = step.as_ref().map_or(0, |step| step.entries);
        let rejection = replay.rejection.take();
        let handled = result.and_then(|result| match result {
            SpoolReplayResult::Position(position) => {
                if std::mem::take(&mut replay.is_stuck) {
                    self.config.status.connection.write_succeeded();
                }
                replay.step_entries = SPOOL_READ_ENTRIES.min(2 * replay.step_entries);
                if let Some(reason) = rejection {
                    tracing::warn!(
                        "PostgreSQL rejected a spooled message; it was dead-lettered: {reason}"
                    );
                    self.config.status.spool_failures.add(1);
                    replay.consecutive_rejections += 1;
                } else {
                    replay.consecutive_rejections = 0;
                }
                spooler.set_position(position).map_err(|error| error.to_string())
            }
            SpoolReplayResult::Rejected(_) if entries > 1 => {
                replay.step_entries = entries / 2;
                Ok(())
            }
            // Many rejections in a row point to the database, and are left to the operator.
            SpoolReplayResult::Rejected(reason)
                if entries == 0
                    || rejection.is_some()
                    || replay.consecutive_rejections >= SPOOL_DEAD_LETTERS_MAX =>
            {
                replay.is_stuck = true;
                self.config.status.connection.write_failed(&reason);
                Err(reason)
            }
            SpoolReplayResult::Rejected(reason) => {
                replay.step_entries = 1;
                replay.rejection = Some(reason);
                Ok(())
            }
        });
        replay.step_size = match step {
            Some(step) if handled.is_ok() && spooler.has_pending() => {
                StepSize::after(step.bytes, step.started.elapsed())
            }
            _ => StepSize::INITIAL,
        };
        replay.retry_at = handled.is_err().then(|| Instant::now() + RETRY_INTERVAL);
        if let Err(reason) = handled {
            spooler.log_replay_error(reason);
        }
    }
}
