//! A reference model of the ephemeral class, built from vectors and linear scans.
//!
//! It follows the documented behaviour rather than the shard's implementation. Where several
//! outcomes are allowed, it checks that the broker chose one of them and adopts that choice.

use bytes::Bytes;
use queen_ephemeral::shard::Statistics;
use queen_ephemeral::types::{DropCounts, EffectiveOptions, Policy, QueueOptions, Tier};
use queen_types::{MonoTime, QUEUE_MODE_GROUP, RequestError, RequestId, TenantId};

#[derive(Clone, Copy, Debug)]
pub(crate) struct Config {
    pub(crate) incarnation: u64,
    pub(crate) broker_bytes: u64,
    pub(crate) queue_bytes: u64,
    pub(crate) queue_length: u64,
    pub(crate) lease_ms: u64,
    pub(crate) retry_limit: u32,
    pub(crate) ttl_tick_ms: u64,
    /// 0 disables lingering.
    pub(crate) linger_ms: u64,
    /// 0 disables idle collection.
    pub(crate) idle_ms: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Lease {
    pub(crate) deadline: MonoTime,
    pub(crate) delivery: u64,
    pub(crate) attempts: u32,
}

/// A message's delivery state for one group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum State {
    /// The group does not hold the partition.
    Absent,
    Unread,
    /// Either `Unread` or `Done`. Resolved by querying the broker.
    Maybe,
    Leased(Lease),
    Pending {
        deliveries: u32,
        /// The step at which the lease timed out, or 0 after a nack or requeue.
        ended_in: u64,
    },
    Done,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// Counted in length and bytes.
    Live,
    /// Consumed by all groups. May still be lingering.
    Consumed,
    /// Past its TTL while it was leased.
    Expired { missed: bool },
    /// Freed. Kept in the model while a lease or an in-flight reply refers to it.
    Freed,
}

#[derive(Clone, Debug)]
pub(crate) struct Message {
    pub(crate) payload: Bytes,
    /// Position in the ring's push order.
    pub(crate) index: u64,
    pub(crate) pushed: MonoTime,
    pub(crate) phase: Phase,
    /// Whether it has been counted as dropped.
    pub(crate) dropped: bool,
    /// Indexed by group.
    pub(crate) states: Vec<State>,
    /// Number of in-flight `autoAck` replies that contain it.
    pub(crate) pins: u32,
    pub(crate) last_delivery: u64,
}

#[derive(Debug)]
pub(crate) struct Ring {
    pub(crate) partition: String,
    pub(crate) messages: Vec<Message>,
    /// Total number of messages pushed.
    pub(crate) count: u64,
    /// Sequence number of the first message, learned from the first delivery.
    pub(crate) base: Option<u64>,
    /// Lower bound for this ring's sequence numbers.
    pub(crate) floor: u64,
    /// Messages below this position were dropped by a reset.
    pub(crate) reset_below: u64,
    /// Whether each group has a cursor here.
    pub(crate) is_held: Vec<bool>,
    pub(crate) skipped: Vec<u64>,
    /// Time of the last push, pop or ack on this partition.
    pub(crate) touched: MonoTime,
    /// The last time it had messages, leases or waiters.
    pub(crate) busy: MonoTime,
    /// Per group: the partitions served while this one was ready and skipped, with counts.
    pub(crate) skipped_for: Vec<Vec<(String, u32)>>,
}

#[derive(Debug, Default)]
pub(crate) struct Group {
    pub(crate) name: String,
    pub(crate) holds_all: bool,
    pub(crate) uses_acks: bool,
    /// The skips in partitions that have been collected.
    pub(crate) earlier_skips: u64,
    /// The messages that may have lingered when it joined. It skips those that it cannot lease.
    pub(crate) found_lingering: u64,
}

#[derive(Debug)]
pub(crate) struct Queue {
    /// Unique across deletion and re-creation.
    pub(crate) queue_id: u64,
    pub(crate) tenant: TenantId,
    pub(crate) name: String,
    pub(crate) generation: Option<u64>,
    pub(crate) tier: Tier,
    pub(crate) options: EffectiveOptions,
    pub(crate) groups: Vec<Group>,
    pub(crate) rings: Vec<Ring>,
    pub(crate) drops: DropCounts,
    /// Retry drops not yet added to `Model::totals`.
    pub(crate) new_retry_drops: u64,
    pub(crate) touched: MonoTime,
    /// Time of the last command that may have touched any ring.
    pub(crate) last_use: MonoTime,
    /// The last time it had messages or waiters.
    pub(crate) busy: MonoTime,
    /// When the window options last changed.
    pub(crate) window_since: MonoTime,
}

#[derive(Clone, Debug)]
pub(crate) struct Waiter {
    pub(crate) request_id: RequestId,
    pub(crate) queue_id: u64,
    pub(crate) partition: Option<String>,
    pub(crate) group: usize,
    pub(crate) batch: usize,
    pub(crate) auto_ack: bool,
    pub(crate) parked: MonoTime,
    pub(crate) deadline: MonoTime,
    /// When a message first may have been available to it.
    pub(crate) first_seen: Option<MonoTime>,
    /// Since when its window has been open with no older waiter ahead of it.
    pub(crate) opened: Option<MonoTime>,
}

/// Counts situations that the workloads must exercise for the test to be meaningful.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Coverage {
    pub(crate) lingering_read_late: u64,
    pub(crate) lingering_leased: u64,
    pub(crate) auto_ack_requeued: u64,
    pub(crate) dropped_requeued: u64,
    pub(crate) lease_requeued: u64,
    pub(crate) oldest_evicted: u64,
    pub(crate) batch_over_length: u64,
    pub(crate) batch_over_bytes: u64,
    pub(crate) expired_under_lease: u64,
    pub(crate) window_closed_short: u64,
    pub(crate) window_filled: u64,
    pub(crate) waiter_served: u64,
    pub(crate) queue_collected: u64,
    pub(crate) partition_collected: u64,
    pub(crate) partition_collected_early: u64,
}

impl Coverage {
    pub(crate) fn by_name(&self) -> [(&'static str, u64); 15] {
        [
            ("lingering message read by a late group", self.lingering_read_late),
            ("lingering message leased", self.lingering_leased),
            ("autoAck message requeued", self.auto_ack_requeued),
            ("dropped message requeued", self.dropped_requeued),
            ("lease requeued", self.lease_requeued),
            ("oldest message evicted", self.oldest_evicted),
            ("batch over maxLength admitted", self.batch_over_length),
            ("batch over maxBytes admitted", self.batch_over_bytes),
            ("message expired under a lease", self.expired_under_lease),
            ("window closed short", self.window_closed_short),
            ("window filled", self.window_filled),
            ("parked pop completed with messages", self.waiter_served),
            ("queue collected", self.queue_collected),
            ("partition collected", self.partition_collected),
            ("partition collected early", self.partition_collected_early),
        ]
    }
}

#[derive(Debug)]
pub(crate) struct Model {
    pub(crate) config: Config,
    pub(crate) now: MonoTime,
    /// Incremented on every tick and command.
    pub(crate) step: u64,
    pub(crate) queues: Vec<Queue>,
    /// Oldest first.
    pub(crate) waiters: Vec<Waiter>,
    pub(crate) totals: Statistics,
    /// Greater than every sequence number known to have been issued.
    pub(crate) highest: u64,
    pub(crate) highest_generation: Option<u64>,
    pub(crate) coverage: Coverage,
    /// Whether overhead has been short since the last check.
    pub(crate) is_short: bool,
    next_queue_id: u64,
}

/// The expected reason for rejecting a push.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rejection {
    NeverFits(&'static str),
    QueueFull(&'static str),
    Broker,
}

impl Rejection {
    pub(crate) fn matches(self, err: &RequestError) -> bool {
        match (self, err) {
            (Rejection::NeverFits(expected), RequestError::PushTooLarge { option: bound, .. })
            | (Rejection::QueueFull(expected), RequestError::QueueFull { option: bound, .. }) => {
                expected == *bound
            }
            (Rejection::Broker, RequestError::Unavailable { .. }) => true,
            _ => false,
        }
    }
}

impl Message {
    pub(crate) fn is_live(&self) -> bool {
        self.phase == Phase::Live
    }

    pub(crate) fn has_leases(&self) -> bool {
        self.states.iter().any(|state| matches!(state, State::Leased(_)))
    }

    /// Makes it live again. The other groups may have passed it meanwhile.
    pub(crate) fn revive(&mut self) {
        self.phase = Phase::Live;
        for state in self.states.iter_mut().filter(|state| **state == State::Unread) {
            *state = State::Maybe;
        }
    }

    pub(crate) fn is_due(&self, options: &EffectiveOptions, now: MonoTime) -> bool {
        options.ttl_ms.is_some_and(|ttl_ms| self.pushed.ttl_deadline(ttl_ms) <= now)
    }
}

impl Ring {
    pub(crate) fn live(&self) -> u64 {
        self.messages.iter().filter(|msg| msg.is_live()).count() as u64
    }

    pub(crate) fn live_bytes(&self) -> u64 {
        let live = self.messages.iter().filter(|msg| msg.is_live());
        live.map(|msg| msg.payload.len() as u64).sum()
    }

    /// Live messages that the group still has to take.
    pub(crate) fn backlog(&self, group: usize) -> u64 {
        let waiting = |msg: &&Message| {
            matches!(msg.states[group], State::Unread | State::Maybe | State::Pending { .. })
        };
        let live = self.messages.iter().filter(|msg| msg.is_live());
        live.filter(waiting).count() as u64
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.messages.iter().all(|msg| !msg.is_live() && !msg.has_leases())
    }

    /// Frees lingering messages up to and including `index`.
    pub(crate) fn free_lingering_through(&mut self, index: u64) {
        for msg in &mut self.messages {
            if msg.index <= index && msg.phase == Phase::Consumed {
                msg.phase = Phase::Freed;
            }
        }
    }

    pub(crate) fn by_sequence(&mut self, sequence: u64) -> Option<&mut Message> {
        let index = sequence.checked_sub(self.base?)?;
        self.messages.iter_mut().find(|msg| msg.index == index)
    }
}

impl Queue {
    pub(crate) fn live(&self) -> u64 {
        self.rings.iter().map(Ring::live).sum()
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.rings.iter().map(Ring::live_bytes).sum()
    }

    pub(crate) fn group(&self, name: &str) -> Option<usize> {
        self.live_groups().find(|&group| self.groups[group].name == name)
    }

    pub(crate) fn is_default(&self, group: usize) -> bool {
        self.groups[group].name == QUEUE_MODE_GROUP
    }

    /// A group exists while it holds something.
    pub(crate) fn live_groups(&self) -> impl Iterator<Item = usize> {
        (0..self.groups.len()).filter(|&group| {
            self.groups[group].holds_all || self.rings.iter().any(|ring| ring.is_held[group])
        })
    }

    pub(crate) fn ring(&mut self, partition: &str) -> Option<&mut Ring> {
        self.rings.iter_mut().find(|ring| ring.partition == partition)
    }

    pub(crate) fn has_window(&self) -> bool {
        self.options.window_buffer.ms > 0 || self.options.window_buffer.count > 0
    }

    /// Retires the messages that all groups have consumed.
    pub(crate) fn retire(&mut self, lingers: bool) {
        for ring in &mut self.rings {
            for msg in &mut ring.messages {
                let done =
                    msg.states.iter().all(|state| matches!(state, State::Done | State::Absent));
                if msg.is_live() && done && msg.states.contains(&State::Done) {
                    msg.phase = if lingers { Phase::Consumed } else { Phase::Freed };
                }
            }
        }
    }
}

impl Model {
    pub(crate) fn new(config: Config) -> Model {
        Model {
            config,
            now: MonoTime::ZERO,
            step: 0,
            queues: Vec::new(),
            waiters: Vec::new(),
            totals: Statistics::default(),
            highest: 0,
            highest_generation: None,
            coverage: Coverage::default(),
            is_short: false,
            next_queue_id: 0,
        }
    }

    pub(crate) fn find(&self, tenant: TenantId, name: &str) -> Option<usize> {
        self.queues.iter().position(|queue| queue.tenant == tenant && queue.name == name)
    }

    pub(crate) fn find_by_id(&self, queue_id: u64) -> Option<usize> {
        self.queues.iter().position(|queue| queue.queue_id == queue_id)
    }

    pub(crate) fn broker_bytes(&self) -> u64 {
        self.queues.iter().map(Queue::bytes).sum()
    }

    /// Whether a queue and the broker have room for these messages.
    pub(crate) fn has_room(&self, queue: usize, messages: u64, bytes: u64) -> bool {
        let queue = &self.queues[queue];
        self.broker_bytes() + bytes <= self.config.broker_bytes
            && queue.live() + messages <= queue.options.max_length
            && queue.bytes() + bytes <= queue.options.max_bytes
    }

    pub(crate) fn lingers(&self) -> bool {
        self.config.linger_ms > 0
    }

    /// Applies defaults and limits.
    pub(crate) fn effective(&self, requested: &QueueOptions) -> EffectiveOptions {
        let bounded = |value: Option<u64>, default: u64, ceiling: u64| match value.unwrap_or(0) {
            0 => default,
            value => value.min(ceiling),
        };
        EffectiveOptions {
            max_bytes: bounded(
                requested.max_bytes,
                self.config.queue_bytes,
                self.config.queue_bytes,
            ),
            max_length: bounded(
                requested.max_length,
                self.config.queue_length,
                self.config.queue_length,
            ),
            policy: requested.policy,
            ttl_ms: requested.ttl_ms,
            lease_ms: bounded(requested.lease_ms, self.config.lease_ms, 86_400_000),
            retry_limit: requested
                .retry_limit
                .map_or(self.config.retry_limit, |limit| limit as u32),
            window_buffer: requested.window_buffer,
            group_expires_ms: None,
            queue_expires_ms: None,
        }
    }

    pub(crate) fn find_or_create(&mut self, tenant: TenantId, name: &str) -> usize {
        if let Some(found) = self.find(tenant, name) {
            return found;
        }
        self.next_queue_id += 1;
        let options = self.effective(&QueueOptions::default());
        self.queues.push(Queue {
            queue_id: self.next_queue_id,
            tenant,
            name: name.to_owned(),
            generation: None,
            tier: Tier::Implicit,
            options,
            groups: Vec::new(),
            rings: Vec::new(),
            drops: DropCounts::default(),
            new_retry_drops: 0,
            touched: self.now,
            last_use: self.now,
            busy: self.now,
            window_since: MonoTime::ZERO,
        });
        self.queues.len() - 1
    }

    /// Returns the index of a pop's group. It starts in a partition with all stored messages unread.
    pub(crate) fn register(
        &mut self,
        queue: usize,
        name: &str,
        partition: Option<&str>,
        auto_ack: bool,
    ) -> usize {
        if let Some(partition) = partition {
            self.find_or_create_ring(queue, partition);
        }
        let queue = &mut self.queues[queue];
        let group = queue.group(name).unwrap_or_else(|| {
            let vacant = (0..).find(|&it| queue.live_groups().all(|live| live != it)).unwrap();
            queue.groups.resize_with(queue.groups.len().max(vacant + 1), Group::default);
            queue.groups[vacant] = Group { name: name.to_owned(), ..Group::default() };
            vacant
        });
        queue.groups[group].holds_all |= partition.is_none();
        queue.groups[group].uses_acks |= !auto_ack;
        let groups = queue.groups.len();
        for ring in &mut queue.rings {
            ring.is_held.resize(groups, false);
            ring.skipped.resize(groups, 0);
            ring.skipped_for.resize(groups, Vec::new());
            let joins = !ring.is_held[group] && partition.is_none_or(|it| it == ring.partition);
            ring.is_held[group] |= joins;
            for msg in &mut ring.messages {
                msg.states.resize(groups, State::Absent);
                if joins {
                    msg.states[group] = State::Unread;
                    queue.groups[group].found_lingering += u64::from(msg.phase == Phase::Consumed);
                }
            }
        }
        group
    }

    pub(crate) fn find_or_create_ring(&mut self, queue: usize, partition: &str) -> usize {
        let (floor, now) = (self.highest, self.now);
        let queue = &mut self.queues[queue];
        let found = queue.rings.iter().position(|ring| ring.partition == partition);
        if let Some(found) = found {
            return found;
        }
        queue.rings.push(Ring {
            partition: partition.to_owned(),
            messages: Vec::new(),
            count: 0,
            base: None,
            floor,
            reset_below: 0,
            is_held: queue.groups.iter().map(|group| group.holds_all).collect(),
            skipped: vec![0; queue.groups.len()],
            touched: now,
            busy: now,
            skipped_for: vec![Vec::new(); queue.groups.len()],
        });
        queue.rings.len() - 1
    }

    /// Predicts whether a push is accepted.
    pub(crate) fn validate_push(
        &self,
        tenant: TenantId,
        name: &str,
        payloads: &[Bytes],
    ) -> Result<(), Rejection> {
        let sizes = || payloads.iter().map(|payload| payload.len() as u64);
        let (count, bytes) = (payloads.len() as u64, sizes().sum::<u64>());
        let found = self.find(tenant, name);
        let options = match found {
            Some(queue) => self.queues[queue].options,
            None => self.effective(&QueueOptions::default()),
        };
        let may_exceed_queue = options.policy == Policy::DropOldest
            && sizes().all(|size| size <= options.max_bytes)
            && bytes <= self.config.broker_bytes;
        if bytes > options.max_bytes && !may_exceed_queue {
            return Err(Rejection::NeverFits("maxBytes"));
        }
        if count > options.max_length && !may_exceed_queue {
            return Err(Rejection::NeverFits("maxLength"));
        }
        let (live, live_bytes) =
            found.map_or((0, 0), |queue| (self.queues[queue].live(), self.queues[queue].bytes()));
        if options.policy == Policy::Reject {
            if live_bytes + bytes > options.max_bytes {
                return Err(Rejection::QueueFull("maxBytes"));
            }
            if live + count > options.max_length {
                return Err(Rejection::QueueFull("maxLength"));
            }
        }
        if self.broker_bytes() + bytes > self.config.broker_bytes {
            return Err(Rejection::Broker);
        }
        Ok(())
    }

    /// Stores a push accepted by [`Model::validate_push`], evicting earlier messages as needed.
    /// Returns whether the batch alone exceeds the queue, and so needs [`Model::evict_excess`].
    pub(crate) fn push(
        &mut self,
        tenant: TenantId,
        name: &str,
        partition: &str,
        payloads: &[Bytes],
    ) -> bool {
        let queue = self.find_or_create(tenant, name);
        let bytes: u64 = payloads.iter().map(|payload| payload.len() as u64).sum();
        let fits = |queue: &Queue| {
            queue.live() + payloads.len() as u64 <= queue.options.max_length
                && queue.bytes() + bytes <= queue.options.max_bytes
        };
        while !fits(&self.queues[queue]) && self.queues[queue].live() > 0 {
            self.evict_oldest(queue);
        }
        let is_oversized = !fits(&self.queues[queue]);
        let at = self.find_or_create_ring(queue, partition);
        let now = self.now;
        let queue = &mut self.queues[queue];
        queue.touched = now;
        queue.last_use = now;
        let ring = &mut queue.rings[at];
        ring.touched = now;
        for payload in payloads {
            ring.messages.push(Message {
                payload: payload.clone(),
                index: ring.count,
                pushed: now,
                phase: Phase::Live,
                dropped: false,
                states: ring
                    .is_held
                    .iter()
                    .map(|&is_held| if is_held { State::Unread } else { State::Absent })
                    .collect(),
                pins: 0,
                last_delivery: 0,
            });
            ring.count += 1;
        }
        if let Some(base) = ring.base {
            self.highest = self.highest.max(base + ring.count);
        }
        self.totals.pushed += payloads.len() as u64;
        is_oversized
    }

    /// Evicts the oldest messages of an oversized batch, after the waiting pops have taken theirs.
    pub(crate) fn evict_excess(&mut self, tenant: TenantId, name: &str) {
        let queue = self.find(tenant, name).expect("the queue of the push");
        let EffectiveOptions { max_length, max_bytes, .. } = self.queues[queue].options;
        self.coverage.batch_over_length += u64::from(self.queues[queue].live() > max_length);
        self.coverage.batch_over_bytes += u64::from(self.queues[queue].bytes() > max_bytes);
        while self.queues[queue].live() > max_length || self.queues[queue].bytes() > max_bytes {
            self.evict_oldest(queue);
        }
    }

    fn evict_oldest(&mut self, queue: usize) {
        let queue = &mut self.queues[queue];
        let oldest = queue
            .rings
            .iter_mut()
            .flat_map(|ring| {
                let skipped = &mut ring.skipped;
                let live = ring.messages.iter_mut().filter(|msg| msg.is_live());
                let oldest = live.min_by_key(|msg| (msg.pushed, msg.index));
                oldest.map(|oldest| (oldest, skipped))
            })
            .min_by_key(|(oldest, _)| (oldest.pushed, oldest.index));
        let (oldest, skipped) = oldest.expect("the queue is not empty");
        oldest.phase = Phase::Freed;
        oldest.dropped = true;
        for (state, skipped) in oldest.states.iter_mut().zip(skipped) {
            *skipped +=
                u64::from(matches!(state, State::Unread | State::Pending { deliveries: 0, .. }));
            if !matches!(state, State::Unread | State::Absent) {
                *state = State::Done;
            }
        }
        queue.drops.bounds += 1;
        self.totals.dropped.bounds += 1;
        self.coverage.oldest_evicted += 1;
    }

    pub(crate) fn configure(
        &mut self,
        tenant: TenantId,
        name: &str,
        requested: &QueueOptions,
    ) -> EffectiveOptions {
        let queue = self.find_or_create(tenant, name);
        let effective = self.effective(requested);
        let now = self.now;
        let queue = &mut self.queues[queue];
        if queue.options.window_buffer != effective.window_buffer {
            queue.window_since = now;
        }
        queue.tier = Tier::Declared;
        queue.options = effective;
        queue.last_use = now;
        effective
    }

    /// Drops all messages and returns how many were live.
    pub(crate) fn reset(&mut self, tenant: TenantId, name: &str) -> u64 {
        let Some(queue) = self.find(tenant, name) else {
            return 0;
        };
        let now = self.now;
        let queue = &mut self.queues[queue];
        let dropped = queue.live();
        queue.touched = now;
        queue.last_use = now;
        for ring in &mut queue.rings {
            ring.messages.clear();
            ring.reset_below = ring.count;
        }
        dropped
    }

    /// Deletes a queue and returns (existed, was declared). Its waiters move to a new queue.
    pub(crate) fn delete(&mut self, tenant: TenantId, name: &str) -> (bool, bool) {
        let Some(found) = self.find(tenant, name) else {
            return (false, false);
        };
        let old = self.queues.remove(found);
        for at in 0..self.waiters.len() {
            if self.waiters[at].queue_id != old.queue_id {
                continue;
            }
            let queue = self.find_or_create(tenant, name);
            let Waiter { group, partition, .. } = self.waiters[at].clone();
            let auto_ack = !old.groups[group].uses_acks;
            let group =
                self.register(queue, &old.groups[group].name, partition.as_deref(), auto_ack);
            let waiter = &mut self.waiters[at];
            waiter.queue_id = self.queues[queue].queue_id;
            waiter.group = group;
            waiter.opened = None;
        }
        (true, old.tier == Tier::Declared)
    }
}
