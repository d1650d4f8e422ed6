//! Keeps leases alive across slow or failing commits, an outage, a freeze or a failover, during
//! which their workers could neither ack nor extend them.

use std::ops::Range;

use crate::storage::CursorState;

/// A shorter interruption changes no lease.
const STALL_US_MIN: i64 = 1_000_000;

/// The longest that a lease outlasts a stall.
const GRACE_US_MAX: i64 = 60_000_000;

/// A period in which the engine could not serve requests, and the grace period that follows it.
///
/// Deadlines are prolonged as they are read, so a stall causes no writes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Stall {
    start_us: i64,
    end_us: i64,
    grace_us: i64,
    /// An interruption that starts before this time continues the stall. It is the end of the first
    /// grace period, so an endless series of interruptions cannot keep an abandoned lease alive.
    continues_until_us: i64,
    /// The start of the first commit that has failed since the last successful one.
    failing_since_us: Option<i64>,
}

impl Stall {
    /// Records the time that a batch took, or the time between two batches or terms.
    pub(crate) fn record(&mut self, period: Range<i64>) {
        let start_us = self.failing_since_us.unwrap_or(period.start);
        let grace_us = (period.end - start_us).min(GRACE_US_MAX);
        if grace_us < STALL_US_MIN {
            return;
        }
        let remaining_us = self.end_us + self.grace_us - period.end;
        let is_continued = self.start_us < start_us && start_us < self.continues_until_us;
        if !is_continued && grace_us >= remaining_us {
            self.start_us = start_us;
            self.continues_until_us = period.end + grace_us;
        }
        self.end_us = period.end;
        self.grace_us = grace_us.max(remaining_us);
    }

    /// Until [`Self::end_failures`], each recorded period starts with the first failed commit.
    pub(crate) fn begin_failures(&mut self, start_us: i64) {
        self.failing_since_us.get_or_insert(start_us);
    }

    pub(crate) fn end_failures(&mut self) {
        self.failing_since_us = None;
    }

    /// A lease that was live during the stall outlasts it by the stall's length. A worker that backs
    /// off exponentially has tried again by then.
    pub(crate) fn deadline_us(&self, lease_until_us: i64, lease_s: i32) -> i64 {
        let lease_from_us = lease_until_us - i64::from(lease_s) * 1_000_000;
        if lease_until_us <= self.start_us || self.end_us <= lease_from_us {
            return lease_until_us;
        }
        lease_until_us.max(self.end_us + self.grace_us)
    }

    pub(super) fn prolong(&self, mut state: CursorState) -> CursorState {
        if state.lease_id.is_some() {
            state.lease_until_us = self.deadline_us(state.lease_until_us, state.lease_s);
        }
        state
    }
}
