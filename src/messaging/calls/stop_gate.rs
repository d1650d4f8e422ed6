//! The calls that a broker without peers still starts after the stop signal.
//!
//! A running handler may need other services, so all workers stay until no call is left. New calls
//! are rejected in [stages](Stage) to reach that point under load. A *nested* call, which a library has
//! marked as made by a handler, is always started.
//!
//! A handler can also make unmarked calls, for example over HTTP. Services therefore close one at a
//! time, each when it has the oldest call in progress. No handler waits for that call, because the
//! handler's own call would be older.

use std::collections::HashSet;
use std::sync::Arc;

use crate::types::QueueAddress;
use queen_types::{MonoTime, TenantId};

/// The longest duration of [`Stage::Closing`]. The callers of closed services wait meanwhile.
const CLOSING_MS_MAX: u64 = 2_000;

/// Shared by all shards.
#[derive(Debug)]
pub struct StopGate {
    /// The time of the signal, or of the last return to [`Stage::Serving`].
    signal: MonoTime,
    serving_end: MonoTime,
    /// The longest timeout of a short call.
    short_timeout_ms: u64,
    stage: Stage,
    stage_deadline: MonoTime,
    closed_services: HashSet<(TenantId, Arc<str>)>,
    /// A nested call has outlived its handler, and may outlast [`Stage::Closed`].
    has_orphan: bool,
    shards: Vec<ShardCalls>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// Lasts while there are long calls, or calls from before the signal. A new long call must time
    /// out no later than one of those, so that steady load cannot prolong this stage.
    Serving,
    /// Short calls still start, unless their service is closed.
    Closing,
    /// Only nested calls start.
    Closed,
    Drained,
}

/// Summarizes the calls of a shard's clients. It may include calls that have just ended.
#[derive(Clone, Copy, Debug)]
struct ShardCalls {
    /// The latest deadline of a call for which [`Stage::Serving`] lasts.
    serves_until: Option<MonoTime>,
    /// The start of the oldest call that is not long.
    oldest: MonoTime,
    count: usize,
}

#[derive(Clone, Copy)]
pub(super) struct GatedCall<'a> {
    pub(super) service: &'a QueueAddress,
    pub(super) started_at: MonoTime,
    pub(super) deadline: MonoTime,
    pub(super) is_nested: bool,
}

impl GatedCall<'_> {
    fn has_long_timeout(self, short_timeout_ms: u64) -> bool {
        self.deadline > self.started_at.after_ms(short_timeout_ms)
    }
}

impl StopGate {
    /// Services begin to close at `serving_end` at the latest.
    pub fn new(
        shards: usize,
        signal: MonoTime,
        serving_end: MonoTime,
        short_timeout_ms: u64,
    ) -> StopGate {
        let unknown =
            ShardCalls { serves_until: Some(serving_end), oldest: MonoTime::ZERO, count: 0 };
        StopGate {
            signal,
            serving_end,
            short_timeout_ms,
            stage: Stage::Serving,
            stage_deadline: serving_end,
            closed_services: HashSet::new(),
            has_orphan: false,
            shards: vec![unknown; shards],
        }
    }

    /// Begins the next stage if that is due. Returns whether the workers can be expelled.
    pub fn advance(&mut self, now: MonoTime) -> bool {
        if self.has_orphan && now < self.serving_end {
            // The broker will wait for that call, so it serves the other callers meanwhile.
            *self = StopGate::new(self.shards.len(), now, self.serving_end, self.short_timeout_ms);
        }
        let is_complete = self.shards.iter().all(|shard| match self.stage {
            Stage::Serving => shard.serves_until.is_none(),
            _ => shard.oldest == MonoTime::NEVER,
        });
        if is_complete || self.stage_deadline <= now {
            (self.stage, self.stage_deadline) = match self.stage {
                Stage::Serving => (Stage::Closing, now.after_ms(CLOSING_MS_MAX)),
                Stage::Closing => (Stage::Closed, now.after_ms(self.short_timeout_ms)),
                Stage::Closed | Stage::Drained => (Stage::Drained, MonoTime::NEVER),
            };
        }
        self.stage == Stage::Drained
    }

    /// The calls in progress, as last reported by the shards.
    pub fn call_count(&self) -> usize {
        self.shards.iter().map(|shard| shard.count).sum()
    }

    /// Returns whether a new call may start. If so, it is recorded at once, so that no stage ends
    /// without it.
    #[cold]
    pub(super) fn admit(&mut self, shard: usize, call: GatedCall<'_>) -> bool {
        let is_allowed = self.allows(call);
        if is_allowed {
            self.add(shard, call);
        }
        is_allowed
    }

    fn allows(&self, call: GatedCall<'_>) -> bool {
        let QueueAddress { tenant, name, .. } = call.service;
        match self.stage {
            _ if call.is_nested => true,
            Stage::Serving if self.is_long(call) => {
                call.deadline <= self.stage_deadline
                    && self.shards.iter().any(|shard| Some(call.deadline) <= shard.serves_until)
            }
            Stage::Serving => true,
            Stage::Closing => {
                !self.is_long(call) && !self.closed_services.contains(&(*tenant, Arc::clone(name)))
            }
            Stage::Closed | Stage::Drained => false,
        }
    }

    /// Whether a call that has been accepted should be rejected if it still waits for a worker.
    pub(super) fn withdraws(&self, call: GatedCall<'_>) -> bool {
        self.stage != Stage::Serving && !self.allows(call)
    }

    fn add(&mut self, shard: usize, call: GatedCall<'_>) {
        let is_long = self.is_long(call);
        let calls = &mut self.shards[shard];
        calls.count += 1;
        if is_long || call.started_at <= self.signal {
            calls.serves_until = calls.serves_until.max(Some(call.deadline));
        }
        if !is_long {
            calls.oldest = calls.oldest.min(call.started_at);
        }
    }

    /// Replaces the calls of a shard, and closes a service if one of them is the broker's oldest.
    pub(super) fn update(&mut self, shard: usize, calls: &[GatedCall<'_>]) {
        self.shards[shard] = ShardCalls { serves_until: None, oldest: MonoTime::NEVER, count: 0 };
        calls.iter().for_each(|&call| self.add(shard, call));
        let oldest = self.shards.iter().map(|shard| shard.oldest).min();
        let Some(call) = calls.iter().find(|call| Some(call.started_at) == oldest) else {
            return;
        };
        if self.stage == Stage::Closing {
            self.closed_services.insert((call.service.tenant, Arc::clone(&call.service.name)));
        } else if self.stage == Stage::Closed {
            self.has_orphan |= call.is_nested && call.has_long_timeout(self.short_timeout_ms);
        }
    }

    /// A nested call normally ends with its handler, whatever its own timeout.
    fn is_long(&self, call: GatedCall<'_>) -> bool {
        call.has_long_timeout(self.short_timeout_ms) && !call.is_nested
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> MonoTime {
        MonoTime::ZERO.after_ms(ms)
    }

    fn call(service: &QueueAddress, start_ms: u64) -> GatedCall<'_> {
        let (started_at, deadline) = (at(start_ms), at(start_ms + 5_000));
        GatedCall { service, started_at, deadline, is_nested: false }
    }

    /// Returns a gate of two shards whose services have begun to close at 1 ms.
    fn closing() -> (StopGate, [QueueAddress; 2]) {
        let mut gate = StopGate::new(2, at(0), at(65_000), 5_000);
        (0..2).for_each(|shard| gate.update(shard, &[]));
        assert!(!gate.advance(at(1)));
        (gate, ["outer", "inner"].map(|name| QueueAddress::new(TenantId::DEFAULT, name)))
    }

    #[test]
    fn long_call_starts_only_while_a_longer_one_is_in_progress() {
        let gate = &mut StopGate::new(1, at(0), at(65_000), 5_000);
        let service = &QueueAddress::new(TenantId::DEFAULT, "q");
        let long = |ms| GatedCall { deadline: at(ms + 20_000), ..call(service, ms) };
        gate.update(0, &[GatedCall { deadline: at(60_000), ..long(0) }]);
        assert!(gate.admit(0, long(1)));
        gate.update(0, &[long(1)]);
        assert!(!gate.admit(0, long(2)) && gate.admit(0, call(service, 2)));
    }

    #[test]
    fn service_takes_unmarked_calls_until_older_calls_have_ended() {
        let (gate, [outer, inner]) = &mut closing();
        assert!(gate.admit(0, call(outer, 2)) && gate.admit(1, call(inner, 3)));
        gate.update(1, &[call(inner, 3)]);
        gate.update(0, &[call(outer, 2)]);
        assert!(!gate.admit(1, call(outer, 4)) && gate.admit(1, call(inner, 4)));

        gate.update(0, &[]);
        gate.update(1, &[call(inner, 4)]);
        assert!(!gate.admit(0, call(outer, 5)) && !gate.admit(0, call(inner, 5)));
        gate.update(1, &[]);
        assert_eq!([6, 7].map(|ms| gate.advance(at(ms))), [false, true]);
    }

    #[test]
    fn services_open_again_while_a_nested_call_outlives_its_handler() {
        let (gate, [outer, inner]) = &mut closing();
        let orphan = GatedCall { is_nested: true, deadline: at(600_000), ..call(inner, 2) };
        let end_ms = (2..600_000).find(|&ms| {
            gate.update(0, &[orphan]);
            gate.update(1, &[]);
            assert!(gate.allows(call(outer, ms)) || !(2_010..65_000).contains(&ms));
            gate.advance(at(ms))
        });
        assert_eq!(end_ms, Some(72_000));
    }

    #[test]
    fn endless_chain_of_nested_calls_does_not_prevent_the_end() {
        let (gate, [outer, inner]) = &mut closing();
        let end_ms = (2..65_000).find(|&ms| {
            let nested = GatedCall { is_nested: true, ..call(inner, ms) };
            assert!(gate.admit(0, nested));
            assert_eq!(gate.allows(call(outer, ms)), ms <= 2_001);
            gate.update(0, &[nested]);
            gate.advance(at(ms))
        });
        assert_eq!(end_ms, Some(7_001));
    }
}
