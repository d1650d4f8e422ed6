//! Checks at quiescence that broker-wide counters equal the sums of their parts.

use std::collections::BTreeMap;

use queen_ephemeral::shard::Statistics;
use queen_types::TenantId;

use super::world::World;
use crate::ensure;

type CheckResult = Result<(), String>;

impl World {
    /// Broker and tenant usage must equal the sum over their queues.
    pub(crate) fn check_sums(&self) -> CheckResult {
        let (mut bytes, mut cursors) = (0, 0);
        let mut tenants: BTreeMap<TenantId, (u64, u64)> = BTreeMap::new();
        for &(tenant, name) in self.queues.names.keys() {
            if let Some(shared) = self.mesh.registry.peek(tenant, name) {
                bytes += shared.bytes();
                cursors += shared.cursors() as u64;
                let sum = tenants.entry(tenant).or_default();
                *sum = (sum.0 + shared.bytes(), shared.tenant().budget().used());
            }
        }
        let registry = &self.mesh.registry;
        let counted = (registry.broker().used(), registry.cursors() as u64);
        ensure!(
            counted == (bytes, cursors),
            "the broker counts {counted:?} bytes and cursors, expected {bytes} and {cursors}"
        );
        for (tenant, (bytes, used)) in tenants {
            ensure!(used == bytes, "{tenant} counts {used} bytes, expected {bytes}");
        }
        Ok(())
    }

    /// The cores' statistics must add up to the totals observed by clients.
    pub(crate) fn check_statistics(&mut self) -> CheckResult {
        let mut reported = Statistics::default();
        for core in &self.mesh.cores {
            let of_core = core.statistics();
            reported.pushed += of_core.pushed;
            reported.popped += of_core.popped;
            reported.acked += of_core.acked;
            reported.dropped.bounds += of_core.dropped.bounds;
            reported.dropped.ttl += of_core.dropped.ttl;
            reported.dropped.retry += of_core.dropped.retry;
        }
        let mut known = self.history.statistics();
        for drops in self.queues.names.values().map(|queue_history| queue_history.drops()) {
            known.dropped.bounds += drops.bounds;
            known.dropped.ttl += drops.ttl;
            known.dropped.retry += drops.retry;
        }
        let unknown_acks = self.history.unknown_acks();
        ensure!(
            (known.acked..=known.acked + unknown_acks).contains(&reported.acked),
            "{} acks are counted, {} and {unknown_acks} are known",
            reported.acked,
            known.acked
        );
        known.acked = reported.acked;
        known.pushed =
            reported.pushed.clamp(known.pushed, known.pushed + self.history.unknown_pushes());
        let unseen = reported.popped.saturating_sub(known.popped);
        if self.history.abandoned.settle(unseen, self.mesh.now)? {
            self.cover("cancelled pop took messages");
        }
        known.popped += unseen;
        ensure!(reported == known, "counted {reported:?}, expected {known:?}");
        Ok(())
    }
}
