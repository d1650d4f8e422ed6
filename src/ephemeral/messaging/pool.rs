//! Workers that share calls, and the calls that wait for one of them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::capacity::Reservation;
use super::message::JobId;
use crate::types::Call;
use queen_types::MonoTime;

/// A worker with a free slot. The smallest one gets the next call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Candidate {
    pub(super) running: u32,
    /// When the worker last got a call, as a count. It makes ties rotate.
    pub(super) turn: u64,
    /// The worker's key in its service.
    pub(super) worker: usize,
}

#[derive(Debug)]
pub(super) struct Waiting {
    pub(super) call: Arc<Call>,
    pub(super) part: u32,
    pub(super) since: MonoTime,
    pub(super) _reservation: Reservation,
}

impl Waiting {
    pub(super) fn job(&self) -> JobId {
        JobId { call: self.call.id, part: self.part }
    }

    /// The time from which the call may no longer start, in a queue with this TTL.
    pub(super) fn start_by(&self, ttl_ms: Option<u64>) -> MonoTime {
        let expires_at = ttl_ms.map_or(MonoTime::NEVER, |ttl_ms| self.since.after_ms(ttl_ms));
        self.call.deadline.min(expires_at)
    }
}

/// Calls wait only while no worker has a free slot.
#[derive(Debug, Default)]
pub(super) struct Pool {
    /// The number of registered workers.
    pub(super) workers: usize,
    candidates: BTreeSet<Candidate>,
    /// By order of arrival.
    pub(super) waiting: BTreeMap<u64, Waiting>,
}

impl Pool {
    /// Takes the worker that gets the next call. It must be offered again if it has another slot.
    #[inline]
    pub(super) fn take_worker(&mut self) -> Option<usize> {
        self.candidates.pop_first().map(|candidate| candidate.worker)
    }

    pub(super) fn has_free_slot(&self) -> bool {
        !self.candidates.is_empty()
    }

    /// Replaces a worker's entry. `None` stands for a worker without a free slot.
    #[inline]
    pub(super) fn update(&mut self, before: Option<Candidate>, after: Option<Candidate>) {
        if let Some(before) = before {
            self.candidates.remove(&before);
        }
        self.candidates.extend(after);
    }

    /// Takes the call that starts next.
    pub(super) fn take_call(&mut self) -> Option<(u64, Waiting)> {
        self.waiting.pop_first()
    }
}
