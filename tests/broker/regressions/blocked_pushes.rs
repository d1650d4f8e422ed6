//! Regressions in pushes that wait for a remote eviction, and in handling of full cross-core channels.

use std::assert_matches;
use std::sync::Arc;

use bytes::Bytes;
use queen_channel as channel;
use queen_ephemeral::api::Response;
use queen_ephemeral::registry::{QueueRegistry, RegistryConfig};
use queen_ephemeral::routing;
use queen_ephemeral::shard::{Effect, Shard};
use queen_ephemeral::types::{Command, Configure, Policy, Push, Pushed, QueueOptions, Reply};
use queen_messaging::SharedMessaging;
use queen_server::{ShardCore, Submission};
use queen_types::limits;
use queen_types::{
    DEFAULT_PARTITION, MonoTime, PartitionName, QueueName, RequestError, RequestId, TenantId,
};

use super::cross_shard::shard_of_two;
use super::registry_config;

const QUEUE: &str = "q";

/// Two shards with manual message delivery.
struct ShardPair {
    shards: [Shard; 2],
    effects: [Vec<Effect>; 2],
    requests: u64,
    now: MonoTime,
}

impl ShardPair {
    fn new(registry_config: RegistryConfig) -> ShardPair {
        let registry = Arc::new(QueueRegistry::new(registry_config));
        ShardPair {
            shards: [0, 1].map(|shard| shard_of_two(shard, &registry)),
            effects: Default::default(),
            requests: 0,
            now: MonoTime::ZERO,
        }
    }

    fn apply(&mut self, shard: usize, mut command: Command<'_>) {
        self.requests += 1;
        let request_id = request_id(shard, self.requests);
        let effects = &mut self.effects[shard];
        let tenant = TenantId::DEFAULT;
        self.shards[shard].apply(self.now, request_id, tenant, &mut command, effects);
    }

    /// Removes and returns a shard's pending replies, oldest first.
    fn replies(&mut self, shard: usize) -> Vec<Reply> {
        let effects = std::mem::take(&mut self.effects[shard]);
        let (replies, rest) =
            effects.into_iter().partition(|effect| matches!(effect, Effect::Reply { .. }));
        self.effects[shard] = rest;
        let replies: Vec<Effect> = replies;
        let reply = |effect| match effect {
            Effect::Reply { reply, .. } => reply,
            other => panic!("{other:?}"),
        };
        replies.into_iter().map(reply).collect()
    }

    /// Removes all pending replies, which must be successes, and counts them.
    fn stored(&mut self) -> usize {
        let replies = Vec::from_iter([0, 1].into_iter().flat_map(|shard| self.replies(shard)));
        assert!(replies.iter().all(|reply| matches!(reply, Reply::Pushed(_))), "{replies:?}");
        replies.len()
    }

    fn run_due(&mut self, shard: usize, after_ms: u64) {
        self.now = self.now.after_ms(after_ms);
        self.shards[shard].run_due(self.now, &mut self.effects[shard]);
    }

    /// Delivers pending messages between the shards.
    fn deliver(&mut self) {
        for from in [0, 1, 0, 1, 0, 1] {
            let effects = std::mem::take(&mut self.effects[from]);
            for effect in effects {
                match effect {
                    Effect::Queue(_) => unreachable!("there are no services"),
                    Effect::Send { shard, message } => {
                        let to = usize::from(shard);
                        let effects = &mut self.effects[to];
                        self.shards[to].on_message(self.now, from as u16, message, effects);
                    }
                    reply => self.effects[from].push(reply),
                }
            }
        }
    }
}

fn request_id(core: usize, request: u64) -> RequestId {
    RequestId { core: core as u16, connection: 0, request, followers: 0, generation: 0 }
}

fn push(queue: &str, partition: &str, payload: &'static str) -> Command<'static> {
    Command::Push(Push {
        queue: QueueName::new(queue.to_owned()).expect("valid name"),
        partition: PartitionName::new(partition.to_owned()).expect("valid name"),
        payloads: vec![Bytes::from_static(payload.as_bytes())].into(),
        ttls_ms: Vec::new(),
    })
}

fn partition_of(queue: &str, shard: usize) -> String {
    let mut names = (0..).map(|number| format!("p{number}"));
    let owned =
        |name: &String| usize::from(routing::owner(TenantId::DEFAULT, queue, name, 2)) == shard;
    names.find(owned).expect("partition owned by the shard")
}

/// Creates a full `dropOldest` queue whose only message is on shard `holder`.
fn full_queue(pair: &mut ShardPair, holder: usize) {
    let home = usize::from(routing::owner(TenantId::DEFAULT, QUEUE, DEFAULT_PARTITION, 2));
    let options =
        QueueOptions { max_length: Some(1), policy: Policy::DropOldest, ..QueueOptions::default() };
    pair.apply(
        home,
        Command::Configure(Box::new(Configure {
            queue: QueueName::new(QUEUE).expect("valid name"),
            options,
            options_as_sent: "{}".into(),
            must_exist: false,
            stored: false,
        })),
    );
    pair.apply(holder, push(QUEUE, &partition_of(QUEUE, holder), "1"));
    pair.deliver();
    assert_eq!(pair.replies(0).len() + pair.replies(1).len(), 2);
    pair.now = pair.now.after_ms(1);
}

/// Messages beyond the queue's limit count towards the broker's, but only delay the queue's own pushes.
#[test]
fn broker_limit_is_exact_during_an_eviction() {
    let mut pair =
        ShardPair::new(RegistryConfig { broker_bytes: 2, queue_bytes: 2, ..registry_config(2) });
    full_queue(&mut pair, 1);
    pair.apply(0, push(QUEUE, &partition_of(QUEUE, 0), "2"));
    assert!(pair.replies(0).is_empty(), "the push should block");
    pair.apply(0, push("other", &partition_of("other", 0), "3"));
    let rejected = pair.replies(0).pop();
    assert_matches!(rejected, Some(Reply::Rejected(RequestError::Unavailable { .. })));
    pair.apply(0, push(QUEUE, &partition_of(QUEUE, 0), "4"));
    assert_eq!(pair.stored(), 0);
    pair.deliver();
    pair.run_due(0, 1);
    assert_eq!(pair.stored(), 2);
}

#[test]
fn any_number_of_pushes_may_wait_for_an_eviction() {
    let mut pair = ShardPair::new(registry_config(2));
    full_queue(&mut pair, 1);
    for _ in 0..=limits::BLOCKED_PUSHES_MAX {
        pair.apply(0, push(QUEUE, &partition_of(QUEUE, 0), "2"));
    }
    pair.run_due(0, limits::SHARD_STALL_MS - 1);
    assert_eq!(pair.stored(), 0);
    pair.deliver();
    assert_eq!(pair.stored(), limits::BLOCKED_PUSHES_MAX + 1);
}

/// Clients that do not wait for their responses could fill the broker's budget through one small queue.
#[test]
fn queue_stays_small_while_an_eviction_is_behind() {
    let mut pair = ShardPair::new(registry_config(2));
    full_queue(&mut pair, 1);
    for _ in 0..100 {
        pair.run_due(0, 1);
        pair.apply(0, push(QUEUE, &partition_of(QUEUE, 0), "2"));
    }
    assert_eq!(pair.shards[0].statistics().dropped.bounds, 98);
    pair.deliver();
    assert_eq!(pair.stored(), 100);
}

#[test]
fn eviction_that_is_behind_leaves_memory_for_other_queues() {
    let mut pair =
        ShardPair::new(RegistryConfig { broker_bytes: 4, queue_bytes: 4, ..registry_config(2) });
    full_queue(&mut pair, 1);
    for _ in 0..10 {
        pair.apply(0, push(QUEUE, &partition_of(QUEUE, 0), "2"));
    }
    pair.apply(0, push("other", &partition_of("other", 0), "3"));
    assert_eq!(pair.stored(), 1);
}

#[test]
fn stalled_eviction_answers_stored_pushes_and_rejects_further_ones() {
    let mut pair = ShardPair::new(registry_config(2));
    full_queue(&mut pair, 1);
    let push = || push(QUEUE, &partition_of(QUEUE, 0), "2");
    pair.apply(0, push());
    pair.run_due(0, limits::SHARD_STALL_MS);
    assert_eq!(pair.stored(), 0, "the whole process may have been paused");
    pair.run_due(0, 200);
    assert_eq!(pair.stored(), 1);
    pair.apply(0, push());
    assert_matches!(pair.replies(0)[..], [Reply::Rejected(RequestError::Overloaded { .. })]);
    pair.deliver();
    assert_eq!(pair.shards[1].statistics().dropped.bounds, 1);
    pair.apply(0, push());
    assert_eq!(pair.stored(), 1);
}

/// A full channel to any core rejected whole-queue commands, even for queues with no state on that
/// core.
#[test]
fn full_channel_does_not_affect_unrelated_queues() {
    let registry = Arc::new(QueueRegistry::new(registry_config(2)));
    let mut endpoints = channel::mesh(2, 1, 1).into_iter();
    let endpoint = endpoints.next().expect("mesh endpoint");
    let shard = shard_of_two(0, &registry);
    let mut core =
        ShardCore::new(endpoint, shard, SharedMessaging::new(&registry, 0)).with_overflow_limit(1);
    let mut requests = 0;
    let mut serve = |command| {
        requests += 1;
        core.command(MonoTime::ZERO, request_id(0, requests), TenantId::DEFAULT, command)
    };
    let home_of = |name: &str| routing::owner(TenantId::DEFAULT, name, DEFAULT_PARTITION, 2);
    let mut names = (0..).map(|number| format!("q{number}"));
    let local = names.find(|name| home_of(name) == 0).expect("valid name");
    let remote = names.find(|name| home_of(name) == 1).expect("valid name");
    let remote_push = || push(&remote, DEFAULT_PARTITION, "1");
    for _ in 0..2 {
        assert_matches!(serve(remote_push()), Submission::Brief);
    }
    let full = serve(remote_push()).ready();
    assert_matches!(full, Some(Response::Rejected(RequestError::Overloaded { .. })));
    assert_matches!(
        serve(push(&local, DEFAULT_PARTITION, "1")).ready(),
        Some(Response::Pushed(Pushed { count: 1, .. }))
    );
    let reset = serve(Command::Reset(QueueName::new(local.as_str()).expect("valid name")));
    let Some(Response::Admin(reset)) = reset.ready() else { panic!("the reset was not executed") };
    assert_matches!(reset.1, Reply::Reset { dropped: 1 }, "{reset:?}");
}
