//! State shared between the engine and other threads: health, gauges and pause switches.

use std::hash::Hash;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use arc_swap::{ArcSwap, ArcSwapOption};
use hashbrown::HashMap;

use super::clock::ClockStatus;
use super::disk_reserve::DiskReserve;
use super::meter::{Meter, Traffic};
use crate::last_writes::LastWrites;
use crate::queue_meter::{QueueEvents, QueueMeter};
use crate::replay_order::{PartitionSet, ReplayOrder, tenant_hash};
use queen_metrics::{LocalCounter, LocalHistogram, QueueTraffic, lock};
use queen_postgres::ConnectionStatus;
use queen_types::{LastingError, LogGroups, Policies, SpoolBacklog, TenantId};

/// The operator's pause switches for durable queues.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Pauses {
    /// Pushes go to the spool.
    pub pushes: bool,
    /// Pops are rejected.
    pub pops: bool,
    pub kv: bool,
    pub timer_scheduling: bool,
    pub timer_firing: bool,
}

/// How a pop selects its queues.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum PopSource {
    Queue(TenantId, Arc<str>),
    /// Queues with this namespace and task. An empty label matches every queue.
    Labels(TenantId, Arc<str>, Arc<str>),
}

/// A count per key that threads share. A key whose count reaches zero is removed.
#[derive(Debug)]
pub struct SharedCounts<K>(Mutex<HashMap<K, usize>>);

/// The number of parked long polls of each source.
pub(crate) type WaitingPops = SharedCounts<PopSource>;

impl<K> Default for SharedCounts<K> {
    fn default() -> Self {
        SharedCounts(Mutex::default())
    }
}

impl<K: Eq + Hash> SharedCounts<K> {
    pub fn count(&self, key: &K) -> usize {
        lock(&self.0).get(key).copied().unwrap_or(0)
    }

    pub fn add(&self, key: K, change: isize) {
        let mut counts = lock(&self.0);
        let count = counts.remove(&key).unwrap_or(0);
        let count = count.saturating_add_signed(change);
        counts.extend((count > 0).then_some((key, count)));
    }
}

/// Bounds an announcement, which is repeated every second.
const ANNOUNCED_PARTITIONS_MAX: usize = 16_384;

/// The partitions, by hash, in which a push must not overtake a spool. It may include others: all
/// of them while the spool is loaded, and all of a tenant that has more partitions than are tracked.
///
/// Messages are identified by their ordinal, which counts from 0 in the order of replay.
#[derive(Debug, Default)]
pub struct SpooledPartitions {
    own: Mutex<PartitionIndex>,
    /// Outdated unless this broker leads.
    pub(crate) peers: ReplayOrder,
}

#[derive(Clone, Debug, Default)]
struct PartitionIndex {
    /// The last message of each partition.
    last: HashMap<u64, u64>,
    /// By [`tenant_hash`]: the tenant's last message whose partition is not tracked.
    last_untracked: HashMap<u16, u64>,
    /// The first pending message.
    replayed: u64,
    is_loading: bool,
}

impl PartitionIndex {
    /// Stops tracking the partitions of the tenants that have the most, so that at most `count`
    /// remain.
    fn shrink_to(&mut self, count: usize) {
        let mut counts: HashMap<u16, usize> = HashMap::new();
        for &partition in self.last.keys() {
            *counts.entry(tenant_hash(partition)).or_default() += 1;
        }
        self.last.retain(|&partition, last| {
            let tenant = tenant_hash(partition);
            let is_kept = counts[&tenant] <= count / counts.len();
            if !is_kept {
                let untracked = self.last_untracked.entry(tenant).or_default();
                *untracked = (*untracked).max(*last);
            }
            is_kept
        });
    }
}

impl SpooledPartitions {
    pub(crate) fn contains_any(&self, partitions: &[u64]) -> bool {
        self.own_contains_any(partitions) || self.peers.contains_any(partitions)
    }

    /// Considers only this broker's spool.
    pub fn own_contains_any(&self, partitions: &[u64]) -> bool {
        let index = lock(&self.own);
        let is_pending = |last: Option<&u64>| last.is_some_and(|&last| last >= index.replayed);
        partitions.iter().any(|partition| {
            index.is_loading
                || is_pending(index.last.get(partition))
                || is_pending(index.last_untracked.get(&tenant_hash(*partition)))
        })
    }

    /// The partitions that this broker's spool has yet to replay.
    pub(crate) fn pending(&self) -> PartitionSet {
        let mut index = lock(&self.own).clone();
        index.last.retain(|_, last| *last >= index.replayed);
        index.last_untracked.retain(|_, last| *last >= index.replayed);
        if index.last.len() > ANNOUNCED_PARTITIONS_MAX {
            index.shrink_to(ANNOUNCED_PARTITIONS_MAX);
        }
        PartitionSet {
            hashes: index.last.into_keys().collect(),
            tenants: index.last_untracked.into_keys().collect(),
        }
    }

    /// Records a spooled message, and tracks at most `capacity` partitions.
    pub(crate) fn add(&self, partition: u64, ordinal: u64, capacity: usize) {
        let index = &mut *lock(&self.own);
        if index.last.len() >= capacity {
            index.last.retain(|_, last| *last >= index.replayed);
            // Freeing less than half would make this pass too frequent.
            if index.last.len() > capacity / 2 {
                index.shrink_to(capacity / 2);
            }
        }
        index.last.insert(partition, ordinal);
    }

    pub(crate) fn set_replayed(&self, replayed: u64) {
        lock(&self.own).replayed = replayed;
    }

    pub(crate) fn set_loading(&self, is_loading: bool) {
        lock(&self.own).is_loading = is_loading;
    }

    pub(crate) fn clear(&self) {
        let mut index = lock(&self.own);
        index.last = HashMap::new();
        index.last_untracked = HashMap::new();
    }
}

/// The status of one log group's engine, for health checks, metrics and queries. The engine writes
/// the measurements and reads the pause switches and policies.
#[derive(Debug, Default)]
pub struct EngineStatus {
    pub pulse: Arc<queen_types::Pulse>,
    pub connection: ConnectionStatus,
    pub clock: ClockStatus,
    pub meter: Mutex<Meter>,
    pub(crate) queue_meter: QueueMeter,
    pub(crate) last_writes: LastWrites,
    /// Commit latency. Like `batch_requests`, it excludes the periodic commits of an idle leader.
    pub commit_us: LocalHistogram,
    pub batch_requests: LocalHistogram,
    pub terms_started: LocalCounter,
    /// The sum of [`QueueTraffic::dedup_misses`] since startup.
    pub dedup_misses: LocalCounter,
    /// Number of spooled messages that the database rejected and that were dead-lettered.
    pub spool_failures: LocalCounter,
    /// Number of parked long polls.
    pub waiting: LocalCounter,
    pub waiting_pops: Arc<WaitingPops>,
    pub spooled_partitions: Arc<SpooledPartitions>,
    /// Shared by the engines of all log groups, as are the next three fields.
    pub disk_reserve: Arc<DiskReserve>,
    pauses: Arc<ArcSwap<Pauses>>,
    pauses_loaded: Arc<AtomicBool>,
    policies: Arc<ArcSwap<Policies>>,
    needs_ping: AtomicBool,
    term: AtomicI64,
    spool_fault: ArcSwapOption<String>,
    /// With the term of the thread that has reported it.
    retention_error: ArcSwapOption<(i64, LastingError)>,
    is_spool_announced: AtomicBool,
    spooled: AtomicU64,
    spooled_bytes: AtomicU64,
    spool_backlogs: Mutex<Vec<SpoolBacklog>>,
}

impl EngineStatus {
    /// Creates the status of each log group's engine, which counts the traffic of up to
    /// `queues_max` queues.
    pub fn per_group(log_groups: LogGroups, queues_max: usize) -> Vec<Arc<EngineStatus>> {
        let shared = EngineStatus::default();
        let status = |_| EngineStatus {
            pauses: shared.pauses.clone(),
            pauses_loaded: shared.pauses_loaded.clone(),
            policies: shared.policies.clone(),
            disk_reserve: Arc::clone(&shared.disk_reserve),
            queue_meter: QueueMeter::new(queues_max),
            ..EngineStatus::default()
        };
        log_groups.all().map(status).map(Arc::new).collect()
    }

    /// The current term (the fencing token for writes), if this broker leads and has started one.
    pub fn term(&self) -> Option<i64> {
        Some(self.term.load(Acquire)).filter(|&term| term != 0)
    }

    pub(crate) fn set_term(&self, term: Option<i64>) {
        self.terms_started.add(term.is_some().into());
        self.term.store(term.unwrap_or(0), Release);
    }

    pub fn pauses(&self) -> Pauses {
        **self.pauses.load()
    }

    pub fn set_pauses(&self, pauses: Pauses) {
        if *self.pauses.swap(Arc::new(pauses)) != pauses {
            let Pauses { pushes, pops, kv, timer_scheduling, timer_firing } = pauses;
            tracing::warn!(
                pushes,
                pops,
                kv,
                timer_scheduling,
                timer_firing,
                "pause switches changed"
            );
        }
    }

    /// The current policies, which are loaded together with the pause switches. The pointer changes
    /// only if the policies do.
    pub fn policies(&self) -> Arc<Policies> {
        self.policies.load_full()
    }

    pub fn set_policies(&self, policies: Arc<Policies>) {
        self.policies.store(policies);
    }

    /// Whether the stored switches were read since the engine last connected. Until then it serves
    /// nothing, so that it cannot replay the spool or deliver messages during a pause.
    pub fn pauses_loaded(&self) -> bool {
        self.pauses_loaded.load(Acquire)
    }

    pub fn set_pauses_loaded(&self, loaded: bool) {
        self.pauses_loaded.store(loaded, Release);
    }

    /// Whether the catalog has reconnected while the engine has not. PostgreSQL may then have
    /// restarted, so the engine must test its connection before it commits again.
    pub fn needs_ping(&self) -> bool {
        self.needs_ping.load(Acquire)
    }

    pub fn set_needs_ping(&self, needed: bool) {
        self.needs_ping.store(needed, Release);
    }

    /// Number of spooled messages, and the size of the spool in bytes.
    pub fn spooled(&self) -> (u64, u64) {
        (self.spooled.load(Relaxed), self.spooled_bytes.load(Relaxed))
    }

    pub(crate) fn set_spooled(&self, (messages, bytes): (u64, u64)) {
        self.spooled.store(messages, Relaxed);
        self.spooled_bytes.store(bytes, Relaxed);
    }

    /// The spool identities that have messages to replay.
    pub fn spool_backlogs(&self) -> Vec<SpoolBacklog> {
        lock(&self.spool_backlogs).clone()
    }

    pub(crate) fn set_spool_backlogs(&self, backlogs: Vec<SpoolBacklog>) {
        *lock(&self.spool_backlogs) = backlogs;
    }

    /// The other brokers' spools, if this broker leads.
    pub fn replay_order(&self) -> &ReplayOrder {
        &self.spooled_partitions.peers
    }

    /// Whether another broker leads and knows the current contents of the spool, or there is nothing
    /// for it to know.
    pub fn is_spool_announced(&self) -> bool {
        self.is_spool_announced.load(Acquire)
    }

    pub(crate) fn set_spool_announced(&self, is_announced: bool) {
        self.is_spool_announced.store(is_announced, Release);
    }

    /// Whether a stopping broker should stay, to announce or to replay its spool.
    pub fn has_spool_to_hand_over(&self) -> bool {
        let can_replay = !self.pauses().pushes && !lock(&self.spool_backlogs).is_empty();
        can_replay || !self.is_spool_announced()
    }

    /// Names the spools that pushes wait for, if this broker leads and nothing else holds them back.
    pub fn replay_wait(&self) -> Option<String> {
        if self.term().is_none() || self.pauses().pushes {
            return None;
        }
        let own = (!lock(&self.spool_backlogs).is_empty()).then(|| "the leader".to_owned());
        let peers = self.replay_order().brokers().into_iter().map(|id| format!("broker {id}"));
        let owners = Vec::from_iter(own.into_iter().chain(peers));
        (!owners.is_empty()).then(|| {
            format!(
                "pushes to spooled partitions wait for the replay of the spool of {}",
                owners.join(" and ")
            )
        })
    }

    /// Describes why the spool cannot be read or written, or a damaged file in it.
    pub fn spool_fault(&self) -> Option<String> {
        self.spool_fault.load().as_deref().cloned()
    }

    /// Also logs a new fault.
    pub(crate) fn set_spool_fault(&self, fault: Option<String>) {
        if let Some(text) = fault.as_ref().filter(|_| fault != self.spool_fault()) {
            tracing::error!("{text}");
        }
        self.spool_fault.store(fault.map(Arc::new));
    }

    /// Why retention does not work in the current term, if that has lasted.
    pub fn retention_failure(&self) -> Option<String> {
        let (term, error) = &*self.retention_error.load_full()?;
        error.reason(Instant::now()).filter(|_| self.term() == Some(*term))
    }

    pub(crate) fn set_retention_error(&self, term: i64, error: Option<LastingError>) {
        self.retention_error.store(error.map(|error| Arc::new((term, error))));
    }

    /// Records the events of a committed batch, and logs the first miss of the dedup cache.
    pub(crate) fn record_queue_events(&self, events: QueueEvents, now_us: i64) {
        let misses = events.traffic.dedup_misses;
        if misses > 0 && self.dedup_misses.get() == 0 {
            tracing::warn!(
                tenant = %events.queue.tenant,
                queue = &*events.queue.name,
                "the dedup cache is full, so pushes search PostgreSQL and are slow; lower \
                 dedupWindowSeconds on the busiest queues, or raise QUEEN_DEDUP_CACHE_BYTES"
            );
        }
        self.dedup_misses.add(misses);
        self.queue_meter.record(events, now_us);
    }

    /// Whether a queue is known to have no message or partition from `since_us` or later. That holds
    /// only if the term is confirmed afterwards.
    pub(crate) fn is_unwritten_since(&self, queue_id: i64, since_us: i64) -> bool {
        // Another broker may have written the queue before this term.
        self.clock.engine().is_some_and(|clock| clock.start_us() < since_us)
            && self.last_writes.at_most_us(queue_id) < since_us
    }

    /// Message counts since startup.
    pub fn traffic(&self) -> Traffic {
        lock(&self.meter).total
    }

    /// The traffic of all queues since startup, including those that are no longer visited.
    pub fn queue_traffic(&self) -> QueueTraffic {
        self.queue_meter.total()
    }

    /// Visits the recently used queues, if this broker leads the log group.
    ///
    /// A queue's consumers are its waiting pops and live leases, but at least one for each group
    /// that has just popped. A lease from before this broker led counts once it is extended.
    /// `dropped` includes the messages that were dead-lettered or forwarded for the same reasons.
    pub fn visit_traffic(&self, mut visit: impl FnMut(TenantId, &str, QueueTraffic)) {
        let Some(clock) = self.clock.engine() else {
            return;
        };
        self.queue_meter.visit(clock.now_us(), |reading| {
            let tenant = reading.queue.tenant;
            let name = reading.queue.name;
            let mut waiting = self.waiting_pops.count(&PopSource::Queue(tenant, name.clone()));
            for (namespace, task) in reading.labels {
                waiting += self.waiting_pops.count(&PopSource::Labels(tenant, namespace, task));
            }
            let consumers = (waiting + reading.leases).max(reading.polling_groups) as u64;
            visit(tenant, &name, QueueTraffic { consumers, ..reading.traffic });
        });
    }
}
