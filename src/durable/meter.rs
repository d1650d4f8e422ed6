//! Counts committed durable messages, for totals and per-tenant rates.

use hashlink::LinkedHashMap;

use super::types::ExpiredCounts;
use queen_metrics::{History, Interval, MessageRates, Window};
use queen_types::TenantId;

/// Counts of durable messages, and of queues deleted for being unused.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, derive_more::AddAssign)]
pub struct Traffic {
    pub pushed: u64,
    /// Includes redeliveries.
    pub popped: u64,
    /// Completed, dead-lettered or expired; counted once per consumer group.
    pub settled: u64,
    pub expired: ExpiredCounts,
    pub queues_expired: u64,
}

impl Traffic {
    pub fn by_verb(self) -> [u64; 3] {
        [self.pushed, self.popped, self.settled]
    }
}

/// Maximum number of tenant histories (up to 32 KiB each). The least recently active is evicted.
const TENANTS_MAX: usize = 4_096;

/// The totals since startup, and each tenant's history.
#[derive(Debug, Default)]
pub struct Meter {
    pub(crate) total: Traffic,
    tenants: LinkedHashMap<TenantId, TenantHistory>,
}

#[derive(Debug)]
struct TenantHistory {
    since_us: i64,
    /// Pushed, popped and settled messages per time bucket.
    counts: History<[u64; 3]>,
}

impl Meter {
    pub(crate) fn record(&mut self, tenant: TenantId, traffic: Traffic, now_us: i64) {
        self.total += traffic;
        // This also moves an existing entry to the back.
        let history = self
            .tenants
            .entry(tenant)
            .or_insert_with(|| TenantHistory { since_us: now_us, counts: History::default() });
        for interval in Interval::ALL {
            let counts = history.counts.current(interval, now_us);
            counts.iter_mut().zip(traffic.by_verb()).for_each(|(count, added)| *count += added);
        }
        if self.tenants.len() > TENANTS_MAX {
            self.tenants.pop_front();
        }
    }

    /// Returns the start time and message rates of each time bucket in the window, beginning with
    /// the tenant's first message.
    pub(crate) fn series(
        &self,
        tenant: TenantId,
        window: Window,
        now_us: i64,
    ) -> Vec<(i64, MessageRates)> {
        let Some(history) = self.tenants.get(&tenant) else {
            return Vec::new();
        };
        let interval = window.interval;
        // A rate over less than a second would be misleading.
        let known = interval.start_us(history.since_us)..=now_us - Interval::Second.width_us();
        let point = |start_us| {
            let counts = history.counts.get(interval, start_us).copied().unwrap_or_default();
            (start_us, MessageRates::new(counts, interval.width_us().min(now_us - start_us)))
        };
        window.starts_us().filter(|start_us| known.contains(start_us)).map(point).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_buckets_are_zero_and_idle_tenants_are_evicted() {
        let mut meter = Meter::default();
        let now_us = 150_000_000;
        let traffic = Traffic { pushed: 60, ..Traffic::default() };
        let tenant = |number: usize| TenantId::from_u128(number as u128);
        (0..TENANTS_MAX).for_each(|number| meter.record(tenant(number), traffic, 0));
        meter.record(tenant(0), traffic, now_us);
        meter.record(tenant(TENANTS_MAX), traffic, now_us);
        let pushed = |number| {
            let series = meter.series(
                tenant(number),
                Window::new(Interval::Minute, None, None, now_us),
                now_us,
            );
            Vec::from_iter(series.iter().map(|(_, rates)| rates.pushed_per_second))
        };
        assert_eq!(pushed(0), [1.0, 0.0, 2.0]);
        assert!(pushed(1).is_empty());
    }
}
