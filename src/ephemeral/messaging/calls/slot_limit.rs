//! Limits a worker that has more slots than it can use.
//!
//! Calls then wait inside the worker, for a CPU or a database connection, where they cannot be shed.
//! Once their callers give up, the worker is limited to the calls that it finishes in half of the
//! callers' time. The rest wait in the pool.
//!
//! The worker's speed is known only from its replies: by Little's law, it is the number of running
//! calls divided by the time of one. An outage produces no replies, so it leaves that estimate as it
//! was, and cannot drive the limit towards zero.
//!
//! Handlers that have become slow at any load look the same from outside, and a limit would only harm
//! them. So a limit begins with a *probe*, of few calls, and ends if those are slow too.

use queen_types::MonoTime;

/// The moving averages are over about this many replies.
const REPLIES: f32 = 8.0;

/// The longest time of a reply loses this fraction with each further reply.
const LONGEST_DECAY_DIVISOR: u32 = 32;

/// A late call adds this to [`SlotLimit::lateness`], and a reply takes 1 from it.
const LATE_CALL: u32 = 4;

/// The limit is set after five late calls in a row, or while more than a fifth are late.
const LATENESS_MAX: u32 = 5 * LATE_CALL;

/// A probe fails after this many slow replies in a row.
const SLOW_PROBES_MAX: u32 = 4;

/// A limit lasts for at most this multiple of the callers' time, in case it is too low.
const LIFETIME_FACTOR: u64 = 30;

/// A call that has got a reply in time.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    /// The calls of its worker, including itself.
    pub(super) running_at_start: u32,
    pub(super) running_at_end: u32,
    pub(super) time_us: u32,
}

#[derive(Debug, Default)]
pub(super) struct SlotLimit {
    /// Moving averages of [`Sample::running_at_start`] and [`Sample::time_us`].
    running: f32,
    time_us: f32,
    /// The lowest `time_us` since the last failed probe, or 0 before the first reply.
    unloaded_us: f32,
    longest_us: u32,
    lateness: u32,
    limit: Option<Limit>,
}

#[derive(Clone, Copy, Debug)]
struct Limit {
    slots: u32,
    /// How long the callers have waited for a running call.
    patience_us: u32,
    since: MonoTime,
    /// A quarter of the calls that ran before, and the lowest limit.
    probe_slots: u32,
    slow_probes: u32,
}

impl SlotLimit {
    #[inline]
    pub(super) fn slots_max(&self) -> Option<u32> {
        self.limit.map(|limit| limit.slots)
    }

    #[inline]
    pub(super) fn on_reply(&mut self, sample: Sample) {
        let is_first = self.unloaded_us == 0.0;
        let weight = if is_first { 1.0 } else { 1.0 / REPLIES };
        self.running += weight * (sample.running_at_start as f32 - self.running);
        self.time_us += weight * (sample.time_us.max(1) as f32 - self.time_us);
        if is_first || self.time_us < self.unloaded_us {
            self.unloaded_us = self.time_us;
        }
        self.longest_us -= self.longest_us / LONGEST_DECAY_DIVISOR;
        self.longest_us = self.longest_us.max(sample.time_us);
        self.lateness = self.lateness.saturating_sub(1);
        if let Some(limit) = self.limit {
            self.limit = self.adjust(limit, sample);
        }
    }

    #[cold]
    fn adjust(&mut self, mut limit: Limit, sample: Sample) -> Option<Limit> {
        let is_slow = sample.time_us > limit.patience_us / 2;
        if sample.running_at_start.max(sample.running_at_end) <= limit.probe_slots {
            limit.slow_probes = if is_slow { limit.slow_probes + 1 } else { 0 };
        }
        if limit.slow_probes == SLOW_PROBES_MAX {
            self.unloaded_us = self.time_us;
            return None;
        }
        if limit.slots > limit.probe_slots || !is_slow {
            let slots = self.running * self.target_us(limit.patience_us) / self.time_us;
            limit.slots = (slots.round() as u32).max(limit.probe_slots);
        }
        Some(limit)
    }

    /// Calls may always take twice as long as without load, so that the worker stays busy.
    fn target_us(&self, patience_us: u32) -> f32 {
        (patience_us as f32 / 2.0).max(2.0 * self.unloaded_us)
    }

    /// Counts a call whose caller has given up after it ran for `time_us`. Returns `false` if it was
    /// not late, because other callers have recently waited for longer and got a reply.
    pub(super) fn on_given_up(&mut self, now: MonoTime, time_us: u32) -> bool {
        if time_us < self.longest_us - self.longest_us / 8 {
            return false;
        }
        self.lateness = LATENESS_MAX.min(self.lateness + LATE_CALL);
        if self.lateness == LATENESS_MAX && self.limit.is_none() && self.unloaded_us > 0.0 {
            let probe_slots = (self.running as u32 / 4).max(2);
            let factor = self.target_us(time_us) / self.time_us;
            let slots = if factor < 1.0 { 0 } else { (self.running * factor).round() as u32 };
            let (slots, patience_us) = (slots.max(probe_slots), time_us);
            self.limit =
                Some(Limit { slots, patience_us, since: now, probe_slots, slow_probes: 0 });
        }
        true
    }

    /// Lifts a limit that is no longer needed. Returns when time alone may next do that.
    pub(super) fn review(&mut self, now: MonoTime, has_waiting_calls: bool) -> MonoTime {
        let factor = if has_waiting_calls { LIFETIME_FACTOR } else { 2 };
        let end =
            |it: Limit| MonoTime::from_us(it.since.as_us() + factor * u64::from(it.patience_us));
        self.limit.take_if(|limit| end(*limit) <= now);
        self.limit.map_or(MonoTime::NEVER, end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: MonoTime = MonoTime::ZERO;

    fn reply(limit: &mut SlotLimit, calls: usize, running: u32, time_us: u32) -> Option<u32> {
        let sample = Sample { running_at_start: running, running_at_end: running, time_us };
        (0..calls).for_each(|_| limit.on_reply(sample));
        limit.slots_max()
    }

    fn give_up(limit: &mut SlotLimit, calls: usize, time_us: u32) -> Option<u32> {
        (0..calls).for_each(|_| _ = limit.on_given_up(NOW, time_us));
        limit.slots_max()
    }

    /// A worker that finishes 40 calls per second, of at least 100 ms each.
    fn after_replies(running: u32) -> SlotLimit {
        let mut limit = SlotLimit::default();
        reply(&mut limit, 1, 1, 100_000);
        reply(&mut limit, 100, running, running * 25_000);
        limit
    }

    #[test]
    fn outage_leaves_the_limit_above_the_usual_load() {
        let limit = &mut after_replies(4);
        let limits = [4, 1, 1_000].map(|calls| give_up(limit, calls, 1_000_000));
        assert_eq!(limits, [None, Some(20), Some(20)]);
    }

    #[test]
    fn probe_shows_whether_the_load_makes_calls_slow() {
        for (time_us, slots) in [(225_000, Some(20)), (925_000, None)] {
            let limit = &mut after_replies(37);
            assert_eq!(give_up(limit, 5, 1_000_000), Some(9));
            assert_eq!(reply(limit, 4, 9, time_us), slots);
        }
    }

    #[test]
    fn impatient_caller_sets_no_limit() {
        assert_eq!(give_up(&mut after_replies(4), 100, 50_000), None);
        assert_eq!(give_up(&mut SlotLimit::default(), 100, 50_000), None);
    }

    #[test]
    fn limit_ends_soon_unless_calls_wait() {
        for (has_waiting_calls, end_ms) in [(false, 2_000), (true, 30_000)] {
            let (limit, end) = (&mut after_replies(36), NOW.after_ms(end_ms));
            give_up(limit, 5, 1_000_000);
            assert_eq!(limit.review(NOW, has_waiting_calls), end);
            assert_eq!(limit.review(end, has_waiting_calls), MonoTime::NEVER);
            assert_eq!(limit.slots_max(), None);
        }
    }
}
