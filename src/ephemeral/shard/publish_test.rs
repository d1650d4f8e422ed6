//! Tests of publishes on one or several shards, including a comparison with a model.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use proptest::prelude::*;

use crate::registry::{QueueRegistry, RegistryConfig};
use crate::routing;
use crate::shard::{Effect, Shard, ShardSettings};
use crate::types::{
    Command, Configure, Incarnation, Policy, Pop, Popped, Push, QueueOptions, Reply,
};
use queen_types::{
    DEFAULT_PARTITION, GroupName, MonoTime, PartitionName, Placement, QueueName, RequestError,
    RequestId, TenantId,
};

const PARTITIONS: [&str; 5] = ["a", "b", "c", "d", "e"];

/// The shards of a broker that has one queue.
struct Test {
    shards: Vec<Shard>,
    registry: Arc<QueueRegistry>,
    now: MonoTime,
    /// How far each event advances the time.
    event_us: u64,
    requests: u64,
    shard_messages: usize,
    /// Effects that have not been applied yet, with the shard that caused each.
    pending: VecDeque<(u16, Effect)>,
}

fn queue() -> QueueName<'static> {
    QueueName::new("q").unwrap()
}

fn push(partition: &'static str, payloads: Vec<Bytes>, is_publish: bool) -> Command<'static> {
    let partition = PartitionName::new(partition).unwrap();
    let ttls_ms = Vec::new();
    Command::Push(Push {
        queue: queue(),
        partition,
        payloads,
        ttls_ms,
        is_publish,
        publisher: None,
    })
}

fn payloads(popped: &Popped) -> Vec<Bytes> {
    popped.messages.iter().map(|message| message.payload.clone()).collect()
}

impl Test {
    fn new(shards: u16, queue_length: u64, queue_bytes: u64) -> Test {
        let registry = Arc::new(QueueRegistry::new(RegistryConfig {
            broker_bytes: 1 << 30,
            queue_bytes,
            queue_length,
            lease_ms: 30_000,
            retry_limit: 5,
            rate: None,
            require_grant: false,
            tenants: 1,
            shards,
            group_expires_ms: None,
            max_ttl_ms: None,
        }));
        let settings = |shard| ShardSettings {
            incarnation: Incarnation(1),
            shard,
            shards,
            ttl_tick_ms: 100,
            linger_ms: 60_000,
            implicit_idle_ms: 300_000,
        };
        let shards =
            (0..shards).map(|shard| Shard::new(settings(shard), Arc::clone(&registry))).collect();
        Test {
            shards,
            registry,
            now: MonoTime::ZERO,
            event_us: 1_000,
            requests: 0,
            shard_messages: 0,
            pending: VecDeque::new(),
        }
    }

    fn owner(&self, partition: &str) -> u16 {
        routing::owner(TenantId::DEFAULT, "q", partition, self.shards.len() as u16)
    }

    fn on_shard(&mut self, shard: u16, event: impl FnOnce(&mut Shard, MonoTime, &mut Vec<Effect>)) {
        let mut effects = Vec::new();
        self.now = MonoTime::from_us(self.now.as_us() + self.event_us);
        event(&mut self.shards[usize::from(shard)], self.now, &mut effects);
        self.pending.extend(effects.into_iter().map(|effect| (shard, effect)));
    }

    fn start(&mut self, partition: &str, mut command: Command<'_>) {
        self.requests += 1;
        let id = RequestId { request: self.requests, ..RequestId::part(0, 0) };
        self.on_shard(self.owner(partition), |shard, now, effects| {
            shard.apply(now, id, TenantId::DEFAULT, &mut command, effects);
        });
    }

    /// Delivers messages and runs deadlines until there is a reply.
    fn finish(&mut self) -> Reply {
        for _ in 0..10_000 {
            match self.pending.pop_front() {
                Some((_, Effect::Reply { reply, .. })) => {
                    self.shards.iter().for_each(Shard::check);
                    return reply;
                }
                Some((_, Effect::Queue(_))) => unreachable!("there are no services"),
                Some((from, Effect::Send { shard, message })) => {
                    self.shard_messages += 1;
                    self.on_shard(shard, |shard, now, effects| {
                        shard.on_message(now, from, message, effects)
                    });
                }
                None => {
                    for shard in 0..self.shards.len() as u16 {
                        self.on_shard(shard, |shard, now, effects| {
                            shard.run_due(now, effects);
                        });
                    }
                }
            }
        }
        panic!("no reply");
    }

    fn call(&mut self, partition: &str, command: Command<'_>) -> Reply {
        self.start(partition, command);
        self.finish()
    }

    fn push(
        &mut self,
        partition: &'static str,
        payloads: Vec<Bytes>,
        is_publish: bool,
    ) -> Result<(), RequestError> {
        match self.call(partition, push(partition, payloads, is_publish)) {
            Reply::Pushed(_) => Ok(()),
            Reply::Rejected(err) => Err(err),
            other => panic!("{other:?}"),
        }
    }

    fn publish(&mut self, payload: &'static str) -> Result<(), RequestError> {
        self.push("a", vec![payload.into()], true)
    }

    fn pop(&mut self, partition: &'static str, group: &'static str, batch: u32) -> Popped {
        let pop = Pop {
            queue: queue(),
            partition: Some(PartitionName::new(partition).unwrap()),
            group: GroupName::new(group).unwrap(),
            batch,
            wait_ms: None,
            since: None,
            subscriber: None,
            auto_ack: true,
        };
        match self.call(partition, Command::Pop(pop)) {
            Reply::Popped(popped) => popped,
            other => panic!("{other:?}"),
        }
    }

    fn delete_group(&mut self) {
        let group = GroupName::new("g").unwrap();
        self.call(DEFAULT_PARTITION, Command::DeleteGroup { queue: queue(), group });
    }
}

#[test]
fn publish_without_groups_fails_if_the_queue_has_moved() {
    let mut test = Test::new(1, 10, 100);
    assert_eq!(test.publish("1"), Ok(()));
    assert!(test.registry.find(0, TenantId::DEFAULT, "q").is_none());
    test.registry.set_placement(Placement {
        owners: vec![2],
        local: Some(1),
        ..Placement::default()
    });
    assert_eq!(test.publish("2"), Err(RequestError::OwnerMoved));
}

#[test]
fn published_messages_do_not_linger() {
    let mut test = Test::new(1, 10, 100);
    test.pop("a", "g", 1);
    test.publish("published").unwrap();
    test.push("a", vec!["plain".into()], false).unwrap();
    assert_eq!(payloads(&test.pop("a", "g", 9)), ["published", "plain"]);
    assert_eq!(payloads(&test.pop("a", "late", 9)), ["plain"]);
}

#[test]
fn large_publish_evicts_over_several_events() {
    let mut test = Test::new(1, 50_000, 50_000);
    test.pop("a", "g", 1);
    test.push("a", vec!["1".into(); 50_000], true).unwrap();
    test.start("b", push("b", vec![vec![b'1'; 50_000].into()], true));
    assert!(test.pending.is_empty());
    assert!(matches!(test.finish(), Reply::Pushed(_)));
    assert!(test.pop("a", "g", 1).messages.is_empty());
}

#[test]
fn burst_of_publishes_to_a_full_queue_needs_few_messages_between_shards() {
    const BURST: usize = 4_000;
    let mut test = Test::new(3, 1_000, 1 << 20);
    test.pop("a", "stalled", 1);
    let partitions = || PARTITIONS.into_iter().cycle();
    for partition in partitions().take(1_000) {
        test.push(partition, vec!["1".into()], true).unwrap();
    }
    // Ten microseconds per event, so that no push times out while the others arrive.
    test.event_us = 10;
    for partition in partitions().flat_map(|partition| [partition; 3]).take(BURST) {
        test.start(partition, push(partition, vec!["2".into()], true));
    }
    test.shard_messages = 0;
    for _ in 0..BURST {
        let reply = test.finish();
        assert!(matches!(reply, Reply::Pushed(_)), "{reply:?}");
    }
    assert!(test.shard_messages < BURST / 4, "{} messages", test.shard_messages);
}

#[test]
fn blocked_publish_releases_its_budget_if_the_last_group_is_deleted() {
    let mut test = Test::new(2, 1, 100);
    let other = PARTITIONS.into_iter().find(|other| test.owner(other) != test.owner("a")).unwrap();
    test.pop("a", "g", 1);
    test.publish("1").unwrap();
    test.start(other, push(other, vec!["2".into()], true));
    test.registry.find(0, TenantId::DEFAULT, "q").unwrap().delete_groups(|_| true);
    assert!(matches!(test.finish(), Reply::Pushed(_)));
    assert!(test.registry.broker().fits(1 << 30));
}

const LENGTH_MAX: usize = 8;
const BYTES_MAX: usize = 40;

#[derive(Clone, Debug)]
enum Step {
    Push { partition: &'static str, sizes: Vec<usize>, is_publish: bool },
    Pop { partition: &'static str, batch: u32, is_requeued: bool },
    DeleteGroup,
    Reset,
}

fn any_step() -> impl Strategy<Value = Step> {
    let partition = || prop::sample::select(&PARTITIONS[..]);
    let sizes = prop::collection::vec(3..9_usize, 1..4);
    prop_oneof![
        20 => (partition(), sizes, prop::bool::weighted(0.75))
            .prop_map(|(partition, sizes, is_publish)| Step::Push { partition, sizes, is_publish }),
        8 => (partition(), 1..4_u32, any::<bool>())
            .prop_map(|(partition, batch, is_requeued)| Step::Pop { partition, batch, is_requeued }),
        1 => Just(Step::DeleteGroup),
        1 => Just(Step::Reset),
    ]
}

#[derive(Clone)]
struct Message {
    partition: &'static str,
    payload: Bytes,
    is_published: bool,
}

/// Returns the messages of a queue after a push, oldest first, or `None` if the push is rejected.
fn after_push(stored: &[Message], added: &[Message], policy: Policy) -> Option<Vec<Message>> {
    let is_evictable = |message: &Message| {
        if added[0].is_published { message.is_published } else { policy == Policy::DropOldest }
    };
    let mut all = [stored, added].concat();
    while all.len() > LENGTH_MAX
        || all.iter().map(|message| message.payload.len()).sum::<usize>() > BYTES_MAX
    {
        all.remove(all[..all.len() - added.len()].iter().position(is_evictable)?);
    }
    Some(all)
}

fn compare_with_model(shards: u16, policy: Policy, steps: Vec<Step>) {
    let mut test = Test::new(shards, LENGTH_MAX as u64, BYTES_MAX as u64);
    // A new group would read the plain messages that linger.
    test.shards.iter_mut().for_each(|shard| shard.settings.linger_ms = 0);
    let options = QueueOptions { policy, ..QueueOptions::default() };
    let configure =
        Configure { queue: queue(), options, options_as_sent: "{}".into(), stored: false };
    test.call(DEFAULT_PARTITION, Command::Configure(configure));
    let shared = test.registry.find(0, TenantId::DEFAULT, "q").unwrap();
    let mut stored: Vec<Message> = Vec::new();
    let mut has_group = false;
    for (number, step) in steps.into_iter().enumerate() {
        match step {
            Step::Push { partition, sizes, is_publish } => {
                let payloads = Vec::from_iter(
                    sizes.iter().map(|&size| Bytes::from(format!("{number:size$}"))),
                );
                let message = |payload| Message { partition, payload, is_published: is_publish };
                let added = Vec::from_iter(payloads.iter().cloned().map(message));
                let is_discarded = is_publish && !has_group;
                let expected = if is_discarded {
                    Some(stored.clone())
                } else {
                    after_push(&stored, &added, policy)
                };
                match (test.push(partition, payloads, is_publish), expected) {
                    (Ok(()), Some(after)) => stored = after,
                    (Err(RequestError::QueueFull { .. }), None) => {}
                    (result, _) => panic!("unexpected {result:?} at step {number}"),
                }
            }
            Step::Pop { partition, batch, is_requeued } => {
                has_group = true;
                let popped = test.pop(partition, "g", batch);
                let mut rest = stored.clone();
                let taken = rest
                    .extract_if(.., |message| message.partition == partition)
                    .take(batch as usize);
                assert_eq!(payloads(&popped), Vec::from_iter(taken.map(|message| message.payload)));
                if is_requeued {
                    test.on_shard(test.owner(partition), |shard, now, effects| {
                        shard.requeue(now, popped, effects)
                    });
                } else {
                    stored = rest;
                }
            }
            Step::DeleteGroup => {
                test.delete_group();
                has_group = false;
                stored.retain(|message| !message.is_published);
            }
            Step::Reset => {
                test.call(DEFAULT_PARTITION, Command::Reset(queue()));
                stored.clear();
            }
        }
        let plain = stored.iter().filter(|message| !message.is_published).count();
        assert_eq!((shared.length(), shared.plain_length()), (stored.len() as u64, plain as u64));
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn publishes_match_the_model(
        shards in 1..4_u16,
        policy in prop::sample::select(&[Policy::Reject, Policy::DropOldest][..]),
        steps in prop::collection::vec(any_step(), 0..120),
    ) {
        compare_with_model(shards, policy, steps);
    }
}
