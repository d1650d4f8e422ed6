//! Durable messages that go through this broker, counted when they are committed.

use std::time::Duration;

use hashbrown::HashMap;

use crate::model::TenantId;

/// Messages by what was done with them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    /// Stored.
    pub pushed: u64,
    /// Delivered, redeliveries included.
    pub popped: u64,
    /// Passed by a group: completed or given up.
    pub settled: u64,
}

/// What was counted, as of its last period.
#[derive(Debug, Default)]
pub(super) struct Meter {
    /// Since the start.
    pub(super) total: Traffic,
    period: Duration,
    in_period: HashMap<TenantId, Traffic>,
}

impl Meter {
    /// The same one period later.
    pub(super) fn after(&self, period: Duration, in_period: HashMap<TenantId, Traffic>) -> Meter {
        let total = in_period.values().fold(self.total, |sum, one| Traffic {
            pushed: sum.pushed + one.pushed,
            popped: sum.popped + one.popped,
            settled: sum.settled + one.settled,
        });
        Meter {
            total,
            period,
            in_period,
        }
    }

    /// Messages a second that a tenant has pushed, and settled.
    pub(super) fn rates(&self, tenant: TenantId) -> (f64, f64) {
        let per_s = |count: u64| count as f64 / self.period.as_secs_f64();
        let own = self.in_period.get(&tenant);
        own.map_or((0.0, 0.0), |own| (per_s(own.pushed), per_s(own.settled)))
    }
}
