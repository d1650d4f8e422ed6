//! Tests of a queue's traffic counts, with a manual clock and two shards.

use std::sync::Arc;

use bytes::Bytes;

use super::*;
use crate::registry::{QueueRegistry, RegistryConfig};
use crate::routing::{self, ShardTarget};
use crate::shard::{Effect, Shard, ShardSettings};
use crate::types::{
    Ack, AckItem, AckStatus, Command, Configure, Incarnation, Policy, Pop, Push, QueueOptions,
    ShardMessage,
};
use queen_metrics::QueueTraffic;
use queen_types::{DEFAULT_PARTITION, GroupName, PartitionName, QueueName};

const SHARDS: u16 = 2;
const LEASE_MS: u64 = 30_000;
/// Long enough for a consumer that has stopped to be no longer live.
const AFTER_GRACE_MS: u64 = CONSUMER_GRACE_MS + 1_000;

struct Test {
    shards: Vec<Shard>,
    now: MonoTime,
    requests: u64,
}

fn queue() -> QueueName<'static> {
    QueueName::new("q").unwrap()
}

fn owner(partition: &str) -> u16 {
    routing::owner(TenantId::DEFAULT, "q", partition, SHARDS)
}

fn remote_partition() -> &'static str {
    let mut names = ["a", "b", "c", "d", "e", "f", "g", "h"].into_iter();
    names.find(|name| owner(name) != owner(DEFAULT_PARTITION)).unwrap()
}

fn push(partition: &'static str, messages: usize) -> Push<'static> {
    Push {
        queue: queue(),
        partition: PartitionName::new(partition).unwrap(),
        payloads: vec![Bytes::from_static(b"1"); messages].into(),
        ttls_ms: Vec::new(),
    }
}

fn pop() -> Pop<'static> {
    Pop {
        queue: queue(),
        partition: None,
        group: GroupName::new("workers").unwrap(),
        batch: 10,
        wait_ms: None,
        since: None,
        gaps: false,
        transient: false,
        auto_ack: true,
    }
}

fn long_poll() -> Pop<'static> {
    Pop { wait_ms: Some(60_000), ..pop() }
}

fn client(connection: u32) -> RequestId {
    RequestId { core: 0, connection, request: 0, followers: 0, generation: 0 }
}

impl Test {
    fn new() -> Test {
        let registry = Arc::new(QueueRegistry::new(RegistryConfig {
            broker_bytes: 1 << 30,
            queue_bytes: 1 << 20,
            queue_length: 10_000,
            lease_ms: LEASE_MS,
            retry_limit: 5,
            rate: None,
            require_grant: false,
            tenants: 1,
            shards: SHARDS,
            group_expires_ms: None,
            max_ttl_ms: None,
        }));
        let shard = |shard| {
            let settings = ShardSettings {
                incarnation: Incarnation(1),
                shard,
                shards: SHARDS,
                ttl_tick_ms: 100,
                linger_ms: 0,
                implicit_idle_ms: 0,
            };
            Shard::new(settings, Arc::clone(&registry))
        };
        let shards = (0..SHARDS).map(shard).collect();
        Test { shards, now: MonoTime::ZERO, requests: 0 }
    }

    /// Runs an event on a shard, and delivers the messages that it sends.
    fn run(&mut self, shard: u16, event: impl FnOnce(&mut Shard, MonoTime, &mut Vec<Effect>)) {
        let mut effects = Vec::new();
        event(&mut self.shards[usize::from(shard)], self.now, &mut effects);
        for effect in effects {
            if let Effect::Send { shard: to, message } = effect {
                self.deliver(shard, to, message);
            }
        }
    }

    fn deliver(&mut self, from: u16, to: u16, message: ShardMessage) {
        self.run(to, |shard, now, effects| shard.on_message(now, from, message, effects));
    }

    fn apply(&mut self, client: RequestId, mut command: Command<'_>) -> RequestId {
        self.requests += 1;
        let id = RequestId { request: self.requests, ..client };
        let tenant = TenantId::DEFAULT;
        let shard = match routing::route(tenant, &command, SHARDS) {
            ShardTarget::Shard(shard) => shard,
            ShardTarget::Split => owner(DEFAULT_PARTITION),
        };
        self.run(shard, |shard, now, effects| shard.apply(now, id, tenant, &mut command, effects));
        id
    }

    fn push(&mut self, push: Push<'_>) {
        self.apply(client(0), Command::Push(push));
    }

    fn pop(&mut self, client: RequestId, pop: Pop<'_>) -> RequestId {
        self.apply(client, Command::Pop(pop))
    }

    fn cancel(&mut self, id: RequestId) {
        self.run(owner(DEFAULT_PARTITION), |shard, now, effects| shard.cancel(now, id, effects));
    }

    fn limit_length(&mut self, max_length: u64, policy: Policy) {
        let options = QueueOptions { max_length: Some(max_length), policy, ..Default::default() };
        let configure = Configure {
            queue: queue(),
            options,
            options_as_sent: "{}".into(),
            must_exist: false,
            stored: false,
        };
        self.apply(client(0), Command::Configure(Box::new(configure)));
    }

    fn traffic_after(&mut self, ms: u64) -> QueueTraffic {
        let end = self.now.after_ms(ms);
        while let Some((at, shard)) = (0..SHARDS)
            .filter_map(|shard| Some((self.shards[usize::from(shard)].next_deadline()?, shard)))
            .min()
            .filter(|&(at, _)| at <= end)
        {
            self.now = self.now.max(at);
            self.run(shard, Shard::run_due);
        }
        self.now = end;
        self.shards.iter().for_each(Shard::check);
        self.shards[0].store.registry.peek(TenantId::DEFAULT, "q").unwrap().traffic_at(end)
    }

    fn traffic(&mut self) -> QueueTraffic {
        self.traffic_after(FLUSH_DELAY_MS)
    }
}

#[test]
fn totals_cover_all_shards_and_survive_hibernation() {
    let mut test = Test::new();
    for round in 1..=2 {
        test.push(push(DEFAULT_PARTITION, 2));
        test.push(push(remote_partition(), 3));
        assert_eq!(test.traffic_after(400).pushed, round * 5);
        test.pop(client(1), pop());
        let traffic = test.traffic_after(60_000);
        assert_eq!((traffic.popped, traffic.waits), (round * 5, round * 5));
        assert_eq!((traffic.wait_us / traffic.waits).div_ceil(1_000), 400);
        for shard in &test.shards {
            assert_eq!((shard.store.hibernated.len(), shard.next_deadline()), (1, None));
        }
    }
}

#[test]
fn message_offered_to_another_shard_counts_once() {
    let mut test = Test::new();
    test.pop(client(1), long_poll());
    test.push(Push { ttls_ms: vec![Some(0)], ..push(remote_partition(), 1) });
    let traffic = test.traffic();
    assert_eq!((traffic.pushed, traffic.popped, traffic.dropped), (1, 1, 0));
}

#[test]
fn full_queue_counts_rejections_and_drops() {
    let mut test = Test::new();
    test.limit_length(3, Policy::Reject);
    test.push(push(DEFAULT_PARTITION, 3));
    test.push(push(remote_partition(), 2));
    let traffic = test.traffic();
    assert_eq!((traffic.pushed, traffic.rejected, traffic.dropped), (3, 2, 0));

    // This push is blocked until the other shard has evicted messages.
    test.limit_length(3, Policy::DropOldest);
    test.push(push(remote_partition(), 2));
    let traffic = test.traffic();
    assert_eq!((traffic.pushed, traffic.rejected, traffic.dropped), (5, 2, 2));
}

#[test]
fn pollers_are_live_for_a_few_seconds() {
    let mut test = Test::new();
    for client in [client(1), client(2), client(2), client(3), client(1)] {
        test.pop(client, pop());
    }
    assert_eq!(test.traffic_after(CONSUMER_GRACE_MS - 1).consumers, 3);
    assert_eq!(test.traffic_after(1_000).consumers, 0);
}

#[test]
fn worker_with_a_lease_is_live_until_shortly_after_its_ack() {
    let mut test = Test::new();
    for connection in 1..=2 {
        test.pop(client(connection), Pop { auto_ack: false, ..long_poll() });
    }
    assert_eq!(test.traffic_after(AFTER_GRACE_MS).consumers, 2);
    test.push(push(DEFAULT_PARTITION, 1));
    assert_eq!(test.traffic_after(0).consumers, 2);
    assert_eq!(test.traffic_after(LEASE_MS / 2).consumers, 2);
    let item = AckItem { id: "1".into(), status: AckStatus::Completed, attempts: None };
    let ack = Ack { queue: queue(), group: pop().group, acks: vec![item] };
    test.apply(client(1), Command::Ack(ack));
    assert_eq!(test.traffic_after(AFTER_GRACE_MS).consumers, 1);
}

#[test]
fn idle_queue_counts_no_more_workers_than_it_has_messages() {
    let mut test = Test::new();
    test.push(push(remote_partition(), 1));
    test.pop(client(1), Pop { auto_ack: false, ..pop() });
    test.pop(client(2), pop());
    assert_eq!(test.traffic().consumers, 2);
    assert_eq!(test.traffic_after(AFTER_GRACE_MS).consumers, 1);
    test.apply(client(0), Command::Reset(queue()));
    assert_eq!(test.traffic_after(AFTER_GRACE_MS).consumers, 0);
}

#[test]
fn workers_behind_one_peer_link_are_counted_separately() {
    let mut test = Test::new();
    let link = RequestId::forwarded(0, 64, 0);
    let ids = [(); 4].map(|()| test.pop(link, long_poll()));
    for _ in 0..3 {
        test.push(push(DEFAULT_PARTITION, 1));
    }
    assert_eq!(test.traffic().consumers, 4);
    assert_eq!(test.traffic_after(AFTER_GRACE_MS).consumers, 1);
    test.cancel(ids[3]);
    assert_eq!(test.traffic_after(AFTER_GRACE_MS).consumers, 0);
}
