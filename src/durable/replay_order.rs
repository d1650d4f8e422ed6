//! The leader's knowledge of the other brokers' spools, which keeps a partition in order across them.
//!
//! The leader spools for all brokers, so a change of leader can leave a partition in two spools. A
//! spool consists of *series*, whose identities sort by the time at which they began. Four rules
//! restore the order of the pushes:
//!
//! 1. A follower *announces* its spool to the leader, and again whenever it changes. It neither
//!    answers a push that it has spooled nor forwards a later one before that; see `engine::announcer`.
//! 2. A new leader takes no push until each broker that it can reach has announced its spool, even
//!    an empty one. That shows that its predecessor has stopped spooling for the others.
//! 3. The leader spools the pushes to an announced partition, in a series newer than all announced.
//! 4. A step of a replay waits while a spool with an older series has one of its partitions, unless
//!    that spool cannot be read.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use uuid::Uuid;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use queen_metrics::lock;
use queen_types::TenantId;

/// How often a follower repeats the announcement of a spool that is not empty.
pub(crate) const REPEAT_INTERVAL: Duration = Duration::from_secs(1);
/// A spool that has not been announced for this long may be lost, and is no longer waited for. This
/// covers the restart of its broker.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(15);
/// Ends the wait of rule 2 for a broker that cannot reach the leader. One that has failed is evicted
/// after the same time.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(5);

/// Identifies a partition in the bookkeeping of spools, so that a push does not overtake spooled
/// messages of the same partition. A collision only makes a push wait needlessly.
pub(crate) fn partition_hash(tenant: TenantId, queue: &str, partition: &str) -> u64 {
    let tenant = xxh3_64(&tenant.as_u128().to_le_bytes());
    let queue = xxh3_64_with_seed(queue.as_bytes(), tenant);
    let partition = xxh3_64_with_seed(partition.as_bytes(), queue);
    (tenant << PARTITION_BITS) | (partition >> (u64::BITS - PARTITION_BITS))
}

/// The bits of a [`partition_hash`] that depend on the names. The others depend only on the tenant.
const PARTITION_BITS: u32 = 48;

/// The part of a [`partition_hash`] that all partitions of a tenant have in common.
pub(crate) fn tenant_hash(partition_hash: u64) -> u16 {
    (partition_hash >> PARTITION_BITS) as u16
}

/// The contents of a follower's spool. It replaces that broker's previous announcement.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpoolAnnouncement {
    /// The incarnation of the sender.
    pub(crate) broker: String,
    /// The identities of the series, in the order of their replay.
    pub(crate) series: Vec<u128>,
    pub(crate) partitions: PartitionSet,
}

/// Partitions by their [`partition_hash`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PartitionSet {
    pub(crate) hashes: BTreeSet<u64>,
    /// The [`tenant_hash`] of each tenant that has too many to list. All of its partitions are included.
    pub(crate) tenants: BTreeSet<u16>,
}

impl PartitionSet {
    fn contains_any(&self, partitions: &[u64]) -> bool {
        (partitions.iter())
            .any(|hash| self.hashes.contains(hash) || self.tenants.contains(&tenant_hash(*hash)))
    }
}

/// Shared by the engine, the shard cores that receive announcements, and the heartbeat thread.
#[derive(Debug, Default)]
pub struct ReplayOrder(Mutex<Peers>);

#[derive(Debug, Default)]
struct Peers {
    /// By incarnation. Each has at least one series.
    spools: BTreeMap<String, PeerSpool>,
    /// The brokers that have announced nothing since this one was elected, with their deadlines.
    awaited: BTreeMap<String, Instant>,
}

#[derive(Debug)]
struct PeerSpool {
    series: Vec<u128>,
    partitions: PartitionSet,
    expires_at: Instant,
}

impl ReplayOrder {
    /// Forgets all spools, and waits for an announcement from each of `brokers`. Call this before
    /// the engine learns that it leads.
    pub fn reset(&self, brokers: &[String], now: Instant) {
        let awaited = brokers.iter().map(|broker| (broker.clone(), now + HANDOVER_TIMEOUT));
        *lock(&self.0) = Peers { spools: BTreeMap::new(), awaited: awaited.collect() };
    }

    /// Stops expecting announcements from brokers that have left. Their spools are still waited for.
    pub fn on_departure(&self, brokers: &[String]) {
        lock(&self.0).awaited.retain(|broker, _| !brokers.contains(broker));
    }

    pub fn record(&self, announcement: SpoolAnnouncement, now: Instant) {
        let SpoolAnnouncement { broker, series, partitions } = announcement;
        let mut peers = lock(&self.0);
        peers.awaited.remove(&broker);
        let is_known = peers.spools.remove(&broker).is_some();
        // A restarted broker has another incarnation.
        peers.spools.retain(|_, spool| !series.first().is_some_and(|it| spool.series.contains(it)));
        if series.is_empty() {
            return;
        }
        if !is_known {
            tracing::warn!(
                broker,
                "another broker has a spool; its partitions wait for the replay"
            );
        }
        let expires_at = now + SILENCE_TIMEOUT;
        peers.spools.insert(broker, PeerSpool { series, partitions, expires_at });
    }

    /// Applies the timeouts. Returns whether any push may have to wait.
    pub(crate) fn update(&self, now: Instant) -> bool {
        let mut peers = lock(&self.0);
        peers.awaited.retain(|_, deadline| now < *deadline);
        for (broker, _) in peers.spools.extract_if(.., |_, spool| spool.expires_at <= now) {
            tracing::warn!(
                broker,
                "a broker with a spool is silent; later pushes will overtake it"
            );
        }
        !peers.awaited.is_empty() || !peers.spools.is_empty()
    }

    /// Whether the leader does not know all spools yet.
    pub(crate) fn is_incomplete(&self) -> bool {
        !lock(&self.0).awaited.is_empty()
    }

    /// Whether another broker's spool may have one of the partitions.
    pub(crate) fn contains_any(&self, partitions: &[u64]) -> bool {
        let peers = lock(&self.0);
        (!peers.awaited.is_empty() && !partitions.is_empty())
            || peers.spools.values().any(|spool| spool.partitions.contains_any(partitions))
    }

    /// Whether messages of `series` in these partitions must wait for another broker's spool. Only
    /// the first series of each spool counts, so the oldest of those never waits.
    pub(crate) fn has_older(&self, series: Uuid, partitions: &[u64]) -> bool {
        let peers = lock(&self.0);
        let is_ahead = |spool: &PeerSpool| {
            spool.series[0] < series.as_u128()
                && !spool.series.contains(&series.as_u128())
                && spool.partitions.contains_any(partitions)
        };
        (!peers.awaited.is_empty() && !partitions.is_empty()) || peers.spools.values().any(is_ahead)
    }

    /// Nil if no spool has been announced.
    pub(crate) fn newest_series(&self) -> Uuid {
        let peers = lock(&self.0);
        let newest = peers.spools.values().flat_map(|spool| &spool.series).max();
        newest.map_or(Uuid::nil(), |&series| Uuid::from_u128(series))
    }

    /// The incarnations of the brokers whose spools are waited for.
    pub(crate) fn brokers(&self) -> Vec<String> {
        lock(&self.0).spools.keys().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn announcement(broker: &str, series: &[u128], partitions: &[u64]) -> SpoolAnnouncement {
        let hashes = partitions.iter().copied().collect();
        SpoolAnnouncement {
            broker: broker.to_owned(),
            series: series.to_vec(),
            partitions: PartitionSet { hashes, ..PartitionSet::default() },
        }
    }

    #[test]
    fn step_waits_only_for_an_older_spool_with_its_partitions() {
        let (order, now) = (ReplayOrder::default(), Instant::now());
        order.record(announcement("a", &[1, 4], &[10]), now);
        order.record(announcement("b", &[3], &[10, 11]), now);
        let waits = |series, partition| order.has_older(Uuid::from_u128(series), &[partition]);
        assert!(!waits(1, 10) && waits(2, 10) && waits(3, 10));
        assert!(!waits(2, 11) && !waits(3, 11) && waits(5, 11) && !waits(5, 12));
        assert_eq!(order.newest_series().as_u128(), 4);

        order.record(announcement("a", &[4], &[10]), now);
        assert!(!waits(3, 10) && waits(4, 10));
        order.record(announcement("b", &[], &[]), now);
        assert!(!waits(4, 10) && !order.contains_any(&[11]));
    }

    #[test]
    fn restarted_broker_replaces_its_announcement() {
        let (order, now) = (ReplayOrder::default(), Instant::now());
        order.record(announcement("before", &[1, 2], &[10]), now);
        order.record(announcement("after", &[2], &[10]), now);
        order.record(announcement("after", &[], &[]), now);
        assert!(!order.update(now));
    }

    #[test]
    fn spool_is_forgotten_only_if_its_broker_is_silent() {
        let (order, mut now) = (ReplayOrder::default(), Instant::now());
        for _ in 0..4 {
            order.record(announcement("a", &[1], &[10]), now);
            order.on_departure(&["a".to_owned()]);
            now += SILENCE_TIMEOUT / 2;
            assert!(order.update(now));
        }
        assert!(!order.update(now + SILENCE_TIMEOUT / 2));
    }

    #[test]
    fn new_leader_waits_until_each_broker_has_announced_left_or_timed_out() {
        let (order, now) = (ReplayOrder::default(), Instant::now());
        let brokers = ["a", "b"].map(str::to_owned);
        order.reset(&brokers, now);
        order.record(announcement("a", &[], &[]), now);
        assert!(order.contains_any(&[10]) && order.has_older(Uuid::nil(), &[10]));
        assert!(!order.contains_any(&[]));
        order.on_departure(&brokers[1..]);
        assert!(!order.update(now));

        order.reset(&brokers, now);
        assert!(order.update(now) && !order.update(now + HANDOVER_TIMEOUT));
    }

    /// Brokers of other releases exchange these.
    #[test]
    fn encoding_is_fixed() {
        let json = r#"{"broker":"a","series":[1],"partitions":{"hashes":[10],"tenants":[]}}"#;
        assert_eq!(serde_json::to_string(&announcement("a", &[1], &[10])).unwrap(), json);
        assert_eq!(partition_hash(TenantId::DEFAULT, "q", "p"), 2_310_747_889_346_790_978);
    }
}
