//! The state of a shard, and its accounting.
//!
//! Nothing here sees an `Event`, so nothing here can reply or send a message. An operation that makes
//! messages available returns the groups to wake, schedules a deadline, or records a notification
//! that `delivery` sends at the end of the event.
//!
//! | Concern | Modules |
//! |---|---|
//! | Queues and rings | `lifecycle`, `rings`, `hibernate`, `sync`, `sweeps` |
//! | Consumer groups | `cursors`, `cursor_rules`, `ready`, `gaps`, `moves` |
//! | Pops | `waiters`, `parking`, `window`, `replies` |
//! | Deadlines | `deadlines`, `schedule`, `unused` |
//! | Limits | `limits`, `partition_limit`, `overhead`, `responses`, `linger` |
//! | What may be collected | `candidates`, `kept`, `left_partitions` |
//! | Statistics | `traffic` |

pub(super) mod candidates;
mod cursor_rules;
mod cursors;
pub(super) mod deadlines;
mod gaps;
mod hibernate;
pub(super) mod kept;
mod left_partitions;
mod lifecycle;
mod limits;
mod linger;
mod moves;
pub(super) mod overhead;
pub(super) mod parking;
pub(super) mod partition_limit;
mod ready;
mod replies;
pub(super) mod responses;
pub(super) mod rings;
mod schedule;
pub(super) mod sweeps;
mod sync;
mod traffic;
mod unused;
pub(super) mod waiters;
mod window;

use std::collections::BTreeMap;
use std::sync::Arc;

use self::candidates::Reclaimer;
use self::deadlines::Deadlines;
use self::hibernate::HibernatedQueue;
use self::left_partitions::LeftPartitions;
use self::linger::Linger;
use self::moves::MoveScans;
use self::overhead::PendingOverhead;
use self::ready::HomeNotifications;
use self::responses::ResponseBudget;
use self::sweeps::Sweeps;
use self::traffic::ChangedQueues;
use self::unused::UnusedTimers;
use self::waiters::Waiters;
use crate::registry::{QueueRegistry, SharedQueue, TenantCache};
use crate::routing;
use crate::shard::collections::chunked_slab::ChunkedSlab;
use crate::shard::keys::{HibernatedId, QueueId, RingId, RingRef};
use crate::shard::partition::{Changes, Garbage, Ring, RingOptions};
use crate::shard::queue::LocalQueue;
use crate::shard::queue::name_index::{NameIndex, QueueKey};
use crate::shard::settings::ShardSettings;
use crate::types::{DropCounts, EffectiveOptions, GroupId, PushStamp};
use queen_types::{DEFAULT_PARTITION, TenantId};

/// Lingering messages may use `QUEEN_EPHEMERAL_MAX_BYTES` divided by this, split across shards.
const LINGER_DIVISOR: u64 = 16;

/// Cumulative message counts of one shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Statistics {
    pub pushed: u64,
    pub popped: u64,
    /// Counts only acks with status `completed`.
    pub acked: u64,
    pub dropped: DropCounts,
    pub queues_expired: u64,
    pub groups_expired: u64,
}

/// The queues, rings, parked pops and deadlines of one core.
#[derive(Debug)]
pub(crate) struct Store {
    pub(crate) settings: ShardSettings,
    pub(crate) registry: Arc<QueueRegistry>,
    pub(crate) tenants: TenantCache,
    pub(crate) queues: ChunkedSlab<QueueId, LocalQueue>,
    /// Idle queues in compact form. They have no entry in `queues` or `rings`.
    pub(crate) hibernated: ChunkedSlab<HibernatedId, HibernatedQueue>,
    /// The non-zero `QueueGroup::next_shard` values of hibernated queues, by (generation, group).
    hibernated_next_shard: BTreeMap<(u64, GroupId), u16>,
    pub(crate) names: NameIndex,
    pub(crate) rings: ChunkedSlab<RingId, Ring>,
    /// The last `Ring::serial` that was assigned.
    ring_serial: u32,
    /// Interned, because most rings have this name.
    default_partition: Arc<str>,
    pub(crate) waiters: Waiters,
    pub(crate) deadlines: Deadlines,
    pub(crate) linger: Linger,
    pub(crate) sweeps: Sweeps,
    pub(crate) moves: MoveScans,
    pub(crate) garbage: Garbage,
    pub(crate) overhead: PendingOverhead,
    pub(crate) ring_visits: u64,
    pub(crate) unused_timers: UnusedTimers,
    pub(crate) reclaimer: Reclaimer,
    left_partitions: LeftPartitions,
    /// During a push of messages that must be delivered at once, their ring; see `push::immediate`.
    pub(crate) arriving: Option<RingId>,
    /// Limits the memory of responses that have not been sent yet.
    pub(crate) responses: ResponseBudget,
    pub(crate) notifications: HomeNotifications,
    /// New rings start above this value, so that message ids are never reused.
    pub(crate) highest_sequence: u64,
    /// Stamps increase strictly, which gives eviction a total order across partitions.
    pub(crate) last_push: PushStamp,
    pub(crate) statistics: Statistics,
    pub(crate) changed_queues: ChangedQueues,
    /// Scratch buffer reused by `with_ring`.
    pub(crate) changes: Changes,
}

impl Store {
    pub(crate) fn new(settings: ShardSettings, registry: Arc<QueueRegistry>) -> Store {
        assert!(settings.shard < settings.shards && settings.ttl_tick_ms > 0);
        assert_eq!(settings.shards, registry.config().shards);
        let cap_bytes =
            registry.config().broker_bytes / LINGER_DIVISOR / u64::from(settings.shards);
        let has_tenancy = registry.has_tenancy();
        Store {
            settings,
            left_partitions: LeftPartitions::new(registry.config()),
            registry,
            tenants: TenantCache::default(),
            queues: ChunkedSlab::new(),
            hibernated: ChunkedSlab::new(),
            hibernated_next_shard: BTreeMap::new(),
            names: NameIndex::default(),
            rings: ChunkedSlab::new(),
            ring_serial: 0,
            default_partition: Arc::from(DEFAULT_PARTITION),
            waiters: Waiters::default(),
            deadlines: Deadlines::default(),
            linger: Linger::new(cap_bytes, settings.shards, has_tenancy),
            sweeps: Sweeps::default(),
            moves: MoveScans::default(),
            garbage: Garbage::default(),
            overhead: PendingOverhead::new(has_tenancy),
            ring_visits: 0,
            unused_timers: UnusedTimers::new(settings.shard),
            reclaimer: Reclaimer::default(),
            arriving: None,
            responses: ResponseBudget::default(),
            notifications: HomeNotifications::default(),
            highest_sequence: 0,
            last_push: PushStamp::ZERO,
            statistics: Statistics::default(),
            changed_queues: ChangedQueues::default(),
            changes: Changes::default(),
        }
    }

    pub(crate) fn options(&self, queue: QueueId) -> &EffectiveOptions {
        &self.queues[queue].options
    }

    /// Returns the queue's home shard, on which pops that name no partition wait.
    fn home_of(&self, shared: &SharedQueue) -> u16 {
        let tenant = shared.tenant().id();
        routing::owner(tenant, shared.name(), DEFAULT_PARTITION, self.settings.shards)
    }

    #[inline(always)]
    fn find_name(&self, tenant: TenantId, name: &str) -> Option<QueueKey> {
        self.names.find(tenant, name, |known| match known {
            QueueKey::Active(key) => &self.queues[key].shared,
            QueueKey::Hibernated(key) => &self.hibernated[key].shared,
        })
    }

    fn next_serial(&mut self) -> u32 {
        self.ring_serial = self.ring_serial.wrapping_add(1);
        self.ring_serial
    }

    pub(crate) fn ring_options(&self, queue: QueueId) -> RingOptions {
        let arriving = self.arriving.map_or(PushStamp::NEVER, |_| self.last_push);
        RingOptions::new(self.options(queue), self.settings.linger_ms, arriving)
    }

    /// Reports the stamp of the oldest local message, if the queue tracks it.
    pub(crate) fn report_oldest(&mut self, queue: QueueId) {
        let local = &self.queues[queue];
        if local.shared.tracks_oldest() {
            let oldest = local.oldest().map(|(pushed_at, _)| pushed_at);
            // During a sweep, this shard may have older messages than any other.
            let oldest = if local.is_indexed_by_age() { oldest } else { Some(PushStamp::ZERO) };
            local.shared.set_oldest(self.settings.shard, oldest);
        }
    }
}

impl ChunkedSlab<RingId, Ring> {
    /// Returns the ring's key unless the reference is stale.
    pub(crate) fn resolve(&self, entry: RingRef) -> Option<RingId> {
        let ring = self.get(entry.key)?;
        (ring.serial == entry.serial).then_some(entry.key)
    }
}
