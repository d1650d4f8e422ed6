//! Hibernation tests, using a manual clock and synchronous message delivery between shards.

use bytes::Bytes;

use super::*;
use crate::registry::{QueueRegistry, RegistryConfig};
use crate::routing;
use crate::shard::{Effect, Shard, ShardSettings};
use crate::types::{
    Command, Configure, Incarnation, Policy, Pop, Popped, Push, Pushed, QueueOptions, Reply,
    WindowBuffer,
};
use queen_types::{GroupName, MovedQueues, PartitionName, QueueName, RequestId, TenantId};

const IDLE_MS: u64 = 300_000;
const HOME_PARTITION: &str = "Default";
const WORKERS: &str = "workers";

struct Shards {
    shards: Vec<Shard>,
    /// The queue targeted by subsequent commands.
    name: &'static str,
    at_ms: u64,
    clients: u32,
    replies: Vec<(u32, Reply)>,
}

#[derive(Clone, Copy)]
struct PopParams {
    partition: Option<&'static str>,
    group: &'static str,
    wait_ms: Option<u64>,
    auto_ack: bool,
    batch: u32,
    gaps: bool,
}

const ANY: PopParams = PopParams {
    partition: None,
    group: WORKERS,
    wait_ms: None,
    auto_ack: true,
    batch: 10,
    gaps: false,
};

fn texts(popped: &Popped) -> Vec<String> {
    let payloads = popped.messages.iter().map(|message| message.payload);
    let texts = payloads.map(|payload| String::from_utf8_lossy(&payload).into_owned());
    texts.collect()
}

impl Shards {
    fn new(count: u16, linger_ms: u64) -> Shards {
        let registry = Arc::new(QueueRegistry::new(RegistryConfig {
            broker_bytes: 1 << 20,
            queue_bytes: 1 << 20,
            queue_length: 100,
            lease_ms: 30_000,
            retry_limit: 5,
            rate: None,
            require_grant: false,
            tenants: 1,
            shards: count,
            group_expires_ms: None,
            max_ttl_ms: None,
        }));
        let shard = |shard| {
            let settings = ShardSettings {
                incarnation: Incarnation(1),
                shard,
                shards: count,
                ttl_tick_ms: 100,
                linger_ms,
                implicit_idle_ms: IDLE_MS,
            };
            Shard::new(settings, Arc::clone(&registry))
        };
        Shards {
            shards: (0..count).map(shard).collect(),
            name: "inbox",
            at_ms: 0,
            clients: 0,
            replies: Vec::new(),
        }
    }

    fn queue(&self) -> QueueName<'static> {
        QueueName::new(self.name).expect("a valid name")
    }

    fn owner(&self, partition: &str) -> u16 {
        let count = self.shards.len() as u16;
        routing::owner(TenantId::DEFAULT, self.name, partition, count)
    }

    fn home(&self) -> u16 {
        self.owner(HOME_PARTITION)
    }

    /// Returns one partition name for each shard other than the home shard.
    fn remote_partitions(&self) -> Vec<&'static str> {
        let mut found = vec![self.home()];
        let names = ["a", "b", "c", "d", "e", "f", "g", "h", "i", "j", "k", "l"];
        let is_new = |name: &&str| {
            let owner = self.owner(name);
            let is_new = !found.contains(&owner);
            found.push(owner);
            is_new
        };
        let names: Vec<&str> = names.into_iter().filter(is_new).collect();
        assert_eq!(names.len() + 1, self.shards.len());
        names
    }

    fn now(&self) -> MonoTime {
        MonoTime::ZERO.after_ms(self.at_ms)
    }

    fn check(&self) {
        self.shards.iter().for_each(Shard::check);
    }

    /// Executes effects recursively until no message is in flight.
    fn run_effects(&mut self, shard: u16, effects: Vec<Effect>) {
        let queues = self.queues(shard);
        if queues.0 + queues.1 < 10 {
            self.shards[usize::from(shard)].check();
        }
        for effect in effects {
            match effect {
                Effect::Reply { request_id, reply } => {
                    self.replies.push((request_id.connection, reply))
                }
                Effect::Queue(_) => unreachable!("there are no services"),
                Effect::Send { shard: to, message } => {
                    let now = self.now();
                    let mut effects = Vec::new();
                    self.shards[usize::from(to)].on_message(now, shard, message, &mut effects);
                    self.run_effects(to, effects);
                }
            }
        }
    }

    fn command(&mut self, shard: u16, mut command: Command<'_>) -> RequestId {
        self.clients += 1;
        let request_id = RequestId {
            core: shard,
            connection: self.clients,
            request: 0,
            followers: 0,
            generation: 0,
        };
        let now = self.now();
        let mut effects = Vec::new();
        let tenant = TenantId::DEFAULT;
        self.shards[usize::from(shard)].apply(now, request_id, tenant, &mut command, &mut effects);
        self.run_effects(shard, effects);
        request_id
    }

    fn reply(&mut self, request_id: RequestId) -> Option<Reply> {
        let mut replies = self.replies.iter();
        let at = replies.position(|&(connection, _)| connection == request_id.connection)?;
        Some(self.replies.remove(at).1)
    }

    fn popped(&mut self, request_id: RequestId) -> Option<Popped> {
        self.reply(request_id).map(|reply| match reply {
            Reply::Popped(popped) => popped,
            other => panic!("{other:?}"),
        })
    }

    fn push(&mut self, partition: &'static str, text: &'static str) {
        let push = Command::Push(Push {
            queue: self.queue(),
            partition: PartitionName::new(partition).expect("a valid name"),
            payloads: vec![Bytes::from_static(text.as_bytes())].into(),
            ttls_ms: Vec::new(),
        });
        let request_id = self.command(self.owner(partition), push);
        let reply = self.reply(request_id);
        assert!(matches!(reply, Some(Reply::Pushed(Pushed { count: 1, .. }))));
    }

    fn start_pop(&mut self, params: PopParams) -> RequestId {
        let name = |partition| PartitionName::new(partition).expect("a valid name");
        let pop = Command::Pop(Pop {
            queue: self.queue(),
            partition: params.partition.map(name),
            group: GroupName::new(params.group).expect("a valid name"),
            batch: params.batch,
            wait_ms: params.wait_ms,
            since: None,
            gaps: params.gaps,
            transient: false,
            auto_ack: params.auto_ack,
        });
        self.command(self.owner(params.partition.unwrap_or(HOME_PARTITION)), pop)
    }

    fn pop(&mut self, params: PopParams) -> Vec<String> {
        let request_id = self.start_pop(params);
        let popped = self.popped(request_id);
        texts(&popped.expect("immediate reply"))
    }

    fn configure(&mut self, options: QueueOptions) {
        let configure = Command::Configure(Box::new(Configure {
            queue: self.queue(),
            options,
            options_as_sent: "{}".into(),
            must_exist: false,
            stored: false,
        }));
        let request_id = self.command(self.home(), configure);
        let reply = self.reply(request_id);
        assert!(matches!(reply, Some(Reply::Configured { .. })));
    }

    /// Returns whether the queue existed.
    fn delete(&mut self) -> bool {
        let request_id = self.command(self.home(), Command::Delete(self.queue()));
        match self.reply(request_id) {
            Some(Reply::Deleted { deleted, .. }) => deleted,
            other => panic!("{other:?}"),
        }
    }

    fn with_shard(&mut self, shard: u16, act: impl FnOnce(&mut Shard, MonoTime, &mut Vec<Effect>)) {
        let now = self.now();
        let mut effects = Vec::new();
        act(&mut self.shards[usize::from(shard)], now, &mut effects);
        self.run_effects(shard, effects);
    }

    /// Advances the clock, running each deadline at its scheduled time.
    fn advance_to(&mut self, until_ms: u64) {
        let until = MonoTime::ZERO.after_ms(until_ms);
        for round in 0.. {
            assert!(round < 100_000, "deadline livelock");
            let deadlines = self.shards.iter().map(Shard::next_deadline);
            let due = (0..).zip(deadlines).filter_map(|(at, due)| Some((due?, at)));
            let Some((due, shard)) = due.min().filter(|&(due, _)| due <= until) else {
                break;
            };
            self.at_ms = self.at_ms.max(due.as_us().div_ceil(1_000));
            self.with_shard(shard, |shard, now, effects| shard.run_due(now, effects));
        }
        self.at_ms = until_ms;
    }

    /// Returns the numbers of (active, hibernated) queues on a shard.
    fn queues(&self, shard: u16) -> (usize, usize) {
        let shard = &self.shards[usize::from(shard)];
        (shard.store.queues.len(), shard.store.hibernated.len())
    }
}

#[test]
fn drained_queue_hibernates_and_wakes() {
    let mut shards = Shards::new(1, 0);
    let sequence = |shards: &mut Shards| {
        let request_id = shards.start_pop(ANY);
        let popped = shards.popped(request_id).expect("immediate reply");
        popped.messages.iter().next().unwrap().sequence
    };
    shards.push(HOME_PARTITION, "1");
    assert_eq!(sequence(&mut shards), 1);
    shards.advance_to(999);
    assert_eq!(shards.queues(0), (1, 0));
    shards.advance_to(1_000);
    assert_eq!(shards.queues(0), (0, 1));
    assert_eq!(shards.shards[0].store.registry.cursors(), 1);
    shards.push(HOME_PARTITION, "2");
    assert_eq!(shards.queues(0), (1, 0));
    assert_eq!(sequence(&mut shards), 2, "sequence numbers continue");
    shards.advance_to(7_000);
    assert_eq!(shards.queues(0), (0, 1));
    // Hibernated queues are still collected.
    shards.advance_to(1_000 + 2 * IDLE_MS);
    let registry = &shards.shards[0].store.registry;
    assert_eq!((registry.queue_count(), registry.cursors()), (0, 0));
    assert_eq!(shards.queues(0), (0, 0));
    assert_eq!(shards.shards[0].next_deadline(), None);
}

#[test]
fn queue_in_use_stays_active() {
    let mut shards = Shards::new(1, 0);
    let leased = PopParams { auto_ack: false, ..ANY };
    shards.push(HOME_PARTITION, "1");
    shards.advance_to(2_000);
    assert_eq!(shards.queues(0), (1, 0), "has a live message");
    assert_eq!(shards.pop(leased), ["1"]);
    shards.advance_to(5_000);
    assert_eq!(shards.queues(0), (1, 0), "it is leased");
    shards.advance_to(40_000);
    assert_eq!(shards.pop(ANY), ["1"]);
    shards.push("other", "2");
    assert_eq!(shards.pop(ANY), ["2"]);
    shards.advance_to(50_000);
    assert_eq!(shards.queues(0), (1, 0), "it has two partitions");
    // Keep using one partition until the other is collected.
    for round in 1..=IDLE_MS / 10_000 {
        shards.push("other", "3");
        assert_eq!(shards.pop(ANY), ["3"]);
        shards.advance_to(50_000 + round * 10_000);
    }
    assert_eq!(shards.queues(0), (0, 1));
}

#[test]
fn hibernates_after_last_waiter_leaves() {
    let leave: [fn(&mut Shards, RequestId); 3] = [
        |shards, request_id| {
            shards.advance_to(10_000);
            assert!(texts(&shards.popped(request_id).expect("pop timed out")).is_empty());
        },
        |shards, request_id| {
            shards.with_shard(0, |shard, now, effects| shard.cancel(now, request_id, effects))
        },
        |shards, request_id| {
            shards.with_shard(0, |shard, now, effects| shard.reject_all_waiters(now, effects));
            assert!(matches!(shards.reply(request_id), Some(Reply::Rejected(_))));
        },
    ];
    for partition in [None, Some(HOME_PARTITION)] {
        for leave in leave {
            for is_new in [true, false] {
                let mut shards = Shards::new(1, 0);
                if !is_new {
                    shards.push(HOME_PARTITION, "1");
                    assert_eq!(shards.pop(ANY), ["1"]);
                }
                let wait_ms = Some(10_000);
                let request_id = shards.start_pop(PopParams { partition, wait_ms, ..ANY });
                shards.advance_to(9_000);
                assert_eq!(shards.queues(0), (1, 0), "a request is waiting");
                leave(&mut shards, request_id);
                shards.advance_to(11_000);
                assert_eq!(shards.queues(0), (0, 1));
            }
        }
    }
}

#[test]
fn queue_without_ring_hibernates() {
    let mut shards = Shards::new(1, 0);
    shards.configure(QueueOptions::default());
    shards.advance_to(1_000);
    assert_eq!(shards.queues(0), (0, 1));
    // The queue started out implicit, so it has one collection deadline and none after that.
    shards.advance_to(2 * IDLE_MS);
    assert_eq!(shards.queues(0), (0, 1));
    assert_eq!(shards.shards[0].next_deadline(), None);
    shards.push(HOME_PARTITION, "1");
    assert_eq!(shards.pop(ANY), ["1"]);
    // The queue hibernates again after its ring is collected.
    shards.advance_to(4 * IDLE_MS);
    assert_eq!(shards.queues(0), (0, 1));
    let hibernated = shards.shards[0].store.hibernated.iter().next();
    assert!(hibernated.is_some_and(|(_, hibernated)| hibernated.ring.is_none()));
    assert_eq!(shards.shards[0].store.registry.cursors(), 0);
    assert!(shards.delete());
    assert_eq!(shards.queues(0), (0, 0));

    let mut shards = Shards::new(1, 0);
    assert!(shards.pop(ANY).is_empty());
    shards.advance_to(2_000);
    assert_eq!(shards.queues(0), (0, 1));
    shards.advance_to(2 * IDLE_MS);
    assert_eq!(shards.queues(0), (0, 0));
    assert_eq!(shards.shards[0].store.registry.queue_count(), 0);
}

#[test]
fn remote_messages_postpone_collection() {
    let mut shards = Shards::new(2, 0);
    let partition = shards.remote_partitions()[0];
    let home = shards.home();
    assert!(shards.pop(ANY).is_empty());
    shards.push(partition, "1");
    for round in 1..5 {
        shards.advance_to(round * IDLE_MS + 2_000);
        assert_eq!(shards.queues(home), (0, 1));
        let next = shards.shards[usize::from(home)].next_deadline();
        assert!(next.is_some_and(|at| at > shards.now()));
    }
    assert_eq!(shards.pop(ANY), ["1"]);
    shards.advance_to(7 * IDLE_MS);
    assert_eq!((shards.queues(0), shards.queues(1)), ((0, 0), (0, 0)));
}

#[test]
fn polled_queue_stays_active() {
    let mut shards = Shards::new(1, 0);
    shards.push(HOME_PARTITION, "1");
    assert_eq!(shards.pop(ANY), ["1"]);
    let serial = shards.shards[0].store.ring_serial;
    for round in 1..100 {
        shards.advance_to(round * 100);
        assert_eq!(shards.queues(0), (1, 0));
        assert!(shards.pop(ANY).is_empty());
    }
    assert_eq!(shards.shards[0].store.ring_serial, serial);
    shards.advance_to(11_000);
    assert_eq!(shards.queues(0), (0, 1));
}

#[test]
fn ring_emptied_by_eviction_shrinks() {
    let mut shards = Shards::new(1, 0);
    shards.configure(QueueOptions {
        max_length: Some(2),
        policy: Policy::DropOldest,
        ..QueueOptions::default()
    });
    shards.push("full", "1");
    shards.advance_to(10_000);
    shards.push(HOME_PARTITION, "2");
    shards.push(HOME_PARTITION, "3");
    shards.advance_to(12_000);
    let mut rings = shards.shards[0].store.rings.iter();
    assert!(rings.all(|(_, ring)| (ring.slots.capacity() > 0) == (ring.slots.live() > 0)));
}

#[test]
fn windowed_queue_hibernates_on_remote_shard() {
    let mut shards = Shards::new(2, 0);
    let partition = shards.remote_partitions()[0];
    let remote = shards.owner(partition);
    shards.configure(QueueOptions {
        window_buffer: WindowBuffer { ms: 0, count: 2 },
        ..QueueOptions::default()
    });
    let wait_ms = Some(60_000);
    for texts in [["1", "2"], ["3", "4"]] {
        let request_id = shards.start_pop(PopParams { wait_ms, ..ANY });
        shards.push(partition, texts[0]);
        assert!(shards.popped(request_id).is_none(), "window is still open");
        shards.push(partition, texts[1]);
        let popped = shards.popped(request_id).expect("the window closes");
        assert_eq!(self::texts(&popped), texts);
        shards.advance_to(shards.at_ms + 2_000);
        assert_eq!(shards.queues(remote), (0, 1));
    }
    let shared = &shards.shards[0].store.registry.peek(TenantId::DEFAULT, shards.name);
    let groups = shared.as_ref().expect("queue exists").groups_since(0);
    assert_eq!(groups[0].available_elsewhere(shards.home()), 0);
}

#[test]
fn round_robin_position_survives_hibernation() {
    let mut shards = Shards::new(3, 0);
    let partitions = shards.remote_partitions();
    shards.push(HOME_PARTITION, "0");
    assert_eq!(shards.pop(ANY), ["0"]);
    for partition in &partitions {
        for _ in 0..3 {
            shards.push(partition, partition);
        }
    }
    let mut seen = Vec::new();
    for _ in 0..6 {
        shards.advance_to(shards.at_ms + 5_000);
        assert_eq!(shards.queues(shards.home()), (0, 1));
        seen.extend(shards.pop(PopParams { batch: 1, ..ANY }));
    }
    let mut pairs = seen.windows(2);
    assert!(pairs.all(|pair| pair[0] != pair[1]), "not round-robin: {seen:?}");
    assert!(shards.delete());
    assert!(shards.shards.iter().all(|shard| shard.store.hibernated_next_shard.is_empty()));
}

#[test]
fn group_added_during_hibernation_misses_nothing() {
    let mut shards = Shards::new(2, 0);
    let partition = shards.remote_partitions()[0];
    let remote = shards.owner(partition);
    let late = PopParams { group: "late", ..ANY };
    shards.push(partition, "1");
    shards.push(HOME_PARTITION, "2");
    let mut first = shards.pop(ANY);
    first.sort_unstable();
    assert_eq!(first, ["1", "2"]);
    shards.advance_to(2_000);
    assert_eq!((shards.queues(0), shards.queues(1)), ((0, 1), (0, 1)));
    assert!(shards.pop(PopParams { batch: 0, ..late }).is_empty());
    assert_eq!(shards.queues(remote), (0, 1), "remote shard was not woken");
    shards.push(partition, "3");
    assert_eq!(shards.pop(ANY), ["3"]);
    assert_eq!(shards.pop(late), ["3"]);
    // The same applies to a pop parked on the home shard while the other shard hibernates.
    shards.advance_to(4_000);
    assert_eq!(shards.queues(remote), (0, 1));
    let request_id = shards.start_pop(PopParams { wait_ms: Some(60_000), ..late });
    shards.advance_to(6_000);
    shards.push(partition, "4");
    assert_eq!(texts(&shards.popped(request_id).expect("woken")), ["4"]);
    assert_eq!(shards.pop(ANY), ["4"]);
}

#[test]
fn group_behind_tail_receives_requeued_message() {
    let mut shards = Shards::new(2, 2_000);
    let home = shards.home();
    shards.push(HOME_PARTITION, "1");
    let request_id = shards.start_pop(ANY);
    let lost = shards.popped(request_id).expect("immediate reply");
    assert_eq!(texts(&lost), ["1"]);
    // Register a group whose cursor points at the lingering message, without consuming it.
    let late = PopParams { group: "late", ..ANY };
    assert!(shards.pop(PopParams { batch: 0, ..late }).is_empty());
    shards.advance_to(10_000);
    assert_eq!(shards.queues(home), (1, 0), "the group is not at the tail");
    shards.with_shard(home, |shard, now, effects| shard.requeue(now, lost, effects));
    assert_eq!(shards.pop(late), ["1"]);
    assert_eq!(shards.pop(ANY), ["1"]);
}

#[test]
fn waiters_survive_delete_of_hibernated_queue() {
    for count in [1, 2, 4] {
        let mut shards = Shards::new(count, 0);
        let remote = shards.remote_partitions();
        let partition = remote.first().copied().unwrap_or(HOME_PARTITION);
        let owner = shards.owner(partition);
        for _ in 0..3 {
            shards.push(partition, "1");
            assert_eq!(shards.pop(ANY), ["1"]);
            shards.advance_to(shards.at_ms + 2_000);
            assert_eq!(shards.queues(owner), (0, 1));
            let wait_ms = Some(60_000);
            let request_id = shards.start_pop(PopParams { wait_ms, ..ANY });
            for _ in 0..3 {
                assert!(shards.delete());
                assert!(shards.popped(request_id).is_none(), "pop stays parked");
                shards.advance_to(shards.at_ms + 2_000);
            }
            shards.push(partition, "2");
            assert_eq!(texts(&shards.popped(request_id).expect("woken")), ["2"]);
            shards.advance_to(shards.at_ms + 2_000);
            assert!(shards.delete());
            let queues = shards
                .shards
                .iter()
                .map(|shard| shard.store.queues.len() + shard.store.hibernated.len());
            assert_eq!(queues.sum::<usize>(), 0);
        }
    }
}

#[test]
fn queue_churn_leaks_nothing() {
    let names: Vec<&'static str> =
        (0..500).map(|at| &*Box::leak(format!("inbox-{at}").into_boxed_str())).collect();
    for count in [1, 2, 4] {
        let mut shards = Shards::new(count, 1_000);
        let mut random: u64 = 7;
        for step in 0..20_000_u64 {
            random ^= random << 13;
            random ^= random >> 7;
            random ^= random << 17;
            shards.name = names[(random >> 8) as usize % names.len()];
            let partition = [HOME_PARTITION, "a"][(random >> 20) as usize % 2];
            let wait_ms = (random & (1 << 30) != 0).then_some(3_000);
            let named = (random & (1 << 31) != 0).then_some(partition);
            let params = PopParams { partition: named, wait_ms, ..ANY };
            match random % 16 {
                0..6 => {
                    shards.push(partition, "1");
                    shards.pop(ANY);
                }
                6..8 => shards.push(partition, "2"),
                8..11 => {
                    shards.start_pop(params);
                }
                11..13 => {
                    let request_id = shards.start_pop(params);
                    let owner = shards.owner(named.unwrap_or(HOME_PARTITION));
                    shards.with_shard(owner, |shard, now, effects| {
                        shard.cancel(now, request_id, effects)
                    });
                }
                13 => {
                    shards.delete();
                }
                14 => {
                    shards.command(shards.home(), Command::Reset(shards.queue()));
                }
                _ => {
                    let queue = shards.queue();
                    let group = None;
                    shards.command(shards.home(), Command::Depth { queue, group });
                }
            }
            shards.replies.clear();
            shards.advance_to(shards.at_ms + (random >> 40) % 50);
            if step % 1_000 == 0 {
                shards.check();
            }
        }
        for name in &names {
            shards.name = name;
            shards.pop(PopParams { batch: 100, ..ANY });
        }
        shards.advance_to(shards.at_ms + 3 * IDLE_MS);
        shards.check();
        assert!((0..count).all(|shard| shards.queues(shard) == (0, 0)));
        assert!(shards.shards.iter().all(|shard| shard.next_deadline().is_none()));
        let registry = &shards.shards[0].store.registry;
        assert_eq!((registry.queue_count(), registry.cursors()), (0, 0));
    }
}

#[test]
fn gap_after_a_move_reaches_queues_that_hibernate_or_wake_during_the_scan() {
    let names = Vec::from_iter((0..1_200).map(|number| &*format!("inbox.{number}").leak()));
    let poll = |shards: &mut Shards, index: usize| {
        shards.name = names[index];
        let partition = index.is_multiple_of(2).then_some("room");
        let request_id = shards.start_pop(PopParams { partition, gaps: true, ..ANY });
        shards.popped(request_id).expect("immediate reply").gap
    };
    let mut shards = Shards::new(1, 0);
    (0..600).for_each(|index| _ = poll(&mut shards, index));
    shards.advance_to(1_000);
    (600..1_200).for_each(|index| _ = poll(&mut shards, index));
    assert_eq!(shards.queues(0), (600, 600));

    shards.shards[0].set_gaps(MovedQueues { settled: None, current: Arc::default() });
    let step = |shards: &mut Shards| shards.with_shard(0, |it, now, out| it.run_due(now, out));
    step(&mut shards);
    assert!(poll(&mut shards, 0) && !poll(&mut shards, 599), "one step visits only some queues");
    (0..5).for_each(|_| step(&mut shards));
    assert_eq!(shards.queues(0), (602, 598));
    // Some active queues now hibernate before the scan reaches them.
    shards.at_ms = 2_000;
    let active = Vec::from_iter(shards.shards[0].store.queues.iter().map(|(key, _)| key));
    let now = shards.now();
    assert!(active[300..].iter().all(|&key| shards.shards[0].store.hibernate(now, key)));
    shards.advance_to(3_000);
    assert_eq!(shards.queues(0), (0, 1_200));
    for index in 1..1_200 {
        assert_eq!([(); 2].map(|()| poll(&mut shards, index)), [true, false], "{index}");
    }
}
