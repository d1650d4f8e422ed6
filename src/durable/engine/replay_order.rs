//! Orders the replay of several spools after a pause of pushes.
//!
//! The leader spools for all brokers during a pause, so a change of leader leaves a partition in two
//! spools. A spool consists of *series*, whose identities sort by the time at which they began, and
//! a broker begins one when it starts to lead. Replaying the oldest series first therefore restores
//! the order of the pushes.
//!
//! During a pause, a follower announces its oldest series with empty replay steps. The leader does
//! not know the partitions in it, so it spools all pushes until the announced series are done. A
//! series is done once it has made no progress for [`PROGRESS_TIMEOUT`], so one that is complete,
//! lost or blocked needs no further message.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use uuid::Uuid;

/// Covers the second that a follower takes to notice the resume, and a slow commit.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(5);

/// The followers' series that the leader waits for.
#[derive(Default)]
pub(super) struct ReplayOrder {
    /// Overdue series stay until all are overdue. Otherwise two blocked ones would take turns at
    /// being new.
    deadlines: BTreeMap<Uuid, Instant>,
    /// The leader's spool has not been empty since a pause.
    is_spool_shared: bool,
}

impl ReplayOrder {
    /// Returns whether pushes must still be spooled. Time does not count during a pause, so a
    /// broker that restarts just before the resume is not forgotten.
    pub(super) fn update(&mut self, is_paused: bool, now: Instant) -> bool {
        if !self.has_older(Uuid::max(), now) {
            self.deadlines.clear();
        } else if is_paused {
            self.deadlines.values_mut().for_each(|deadline| *deadline = now + PROGRESS_TIMEOUT);
        }
        !self.deadlines.is_empty()
    }

    /// Returns whether forwarded pushes must follow the leader's spool. The spool of an outage takes
    /// none, because the outage may resume and return their successors to the sender's spool.
    pub(super) fn shares_spool(&mut self, is_holding_pushes: bool, has_spool: bool) -> bool {
        self.is_spool_shared = is_holding_pushes || (self.is_spool_shared && has_spool);
        self.is_spool_shared
    }

    /// Whether a follower's series must be replayed before `series`.
    pub(super) fn has_older(&self, series: Uuid, now: Instant) -> bool {
        self.deadlines.range(..series).any(|(_, &deadline)| now < deadline)
    }

    /// Starts to wait for a series during a pause, or while others are waited for, because a
    /// follower announces only its oldest. Returns whether the series is new.
    pub(super) fn observe(&mut self, series: Uuid, is_paused: bool, now: Instant) -> bool {
        let is_new =
            (is_paused || !self.deadlines.is_empty()) && !self.deadlines.contains_key(&series);
        if is_new {
            self.deadlines.insert(series, now + PROGRESS_TIMEOUT);
        }
        is_new
    }

    /// Whether a follower's series must wait for another follower's, or for the leader's `own`.
    /// That time does not count against it.
    pub(super) fn defers(&mut self, series: Uuid, own: Option<Uuid>, now: Instant) -> bool {
        let is_deferred = self.deadlines.contains_key(&series)
            && (own.is_some_and(|own| own < series) || self.has_older(series, now));
        if is_deferred {
            self.extend(series, now);
        }
        is_deferred
    }

    pub(super) fn extend(&mut self, series: Uuid, now: Instant) {
        if let Some(deadline) = self.deadlines.get_mut(&series) {
            *deadline = now + PROGRESS_TIMEOUT;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SERIES: [Uuid; 3] = [Uuid::from_u128(1), Uuid::from_u128(2), Uuid::from_u128(3)];

    #[test]
    fn spools_of_an_outage_are_not_ordered() {
        let (mut order, now) = (ReplayOrder::default(), Instant::now());
        assert!(!order.observe(SERIES[1], false, now));
        assert!(!order.defers(SERIES[1], Some(SERIES[0]), now));
        assert!(!order.update(false, now));
    }

    #[test]
    fn only_the_spool_of_a_pause_takes_forwarded_pushes() {
        let mut order = ReplayOrder::default();
        let states = [(false, true), (true, true), (false, true), (false, false), (false, true)];
        let shares = states.map(|(is_paused, has_spool)| order.shares_spool(is_paused, has_spool));
        assert_eq!(shares, [false, true, true, false, false]);
    }

    #[test]
    fn series_wait_for_older_ones_that_make_progress() {
        let (mut order, mut now) = (ReplayOrder::default(), Instant::now());
        let [oldest, own, newest] = SERIES;
        assert!(order.observe(oldest, true, now));
        assert!(order.observe(newest, false, now));
        for _ in 0..4 {
            now += PROGRESS_TIMEOUT / 2;
            assert!(order.has_older(own, now) && order.defers(newest, None, now));
            assert!(!order.defers(oldest, Some(own), now));
            order.extend(oldest, now);
        }
        now += PROGRESS_TIMEOUT;
        assert!(!order.has_older(own, now));
        assert!(order.defers(newest, Some(own), now));
        assert!(!order.defers(newest, None, now) && order.update(false, now));
    }

    #[test]
    fn series_is_remembered_until_the_resume() {
        let (mut order, mut now) = (ReplayOrder::default(), Instant::now());
        order.observe(SERIES[0], true, now);
        for _ in 0..4 {
            now += PROGRESS_TIMEOUT / 2;
            assert!(order.update(true, now));
        }
        assert!(!order.update(false, now + PROGRESS_TIMEOUT));
    }

    #[test]
    fn retries_of_blocked_series_do_not_prolong_the_wait() {
        let (mut order, start) = (ReplayOrder::default(), Instant::now());
        for second in 0..30 {
            let now = start + Duration::from_secs(second);
            let is_waiting = order.update(second == 0, now);
            for series in SERIES {
                order.observe(series, second == 0, now);
                order.defers(series, None, now);
            }
            assert!(now < start + 3 * PROGRESS_TIMEOUT || !is_waiting, "{second}");
        }
    }
}
