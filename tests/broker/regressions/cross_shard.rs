//! Regressions in queues whose partitions span several shards.

use std::assert_matches;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use bytes::Bytes;
use queen_ephemeral::registry::{QueueRegistry, RegistryConfig};
use queen_ephemeral::routing;
use queen_ephemeral::shard::{Effect, Shard, ShardSettings};
use queen_ephemeral::types::{Command, Incarnation, Pop, Push, Pushed, Reply};
use queen_types::{DEFAULT_PARTITION, MonoTime, PartitionName, QueueName, RequestId, TenantId};
use serde_json::{Value, json};

use super::{pop_of, queue, registry_config};
use crate::support::{Broker, BrokerBuilder, Client, Queue, Setup};

const SHARDS: u16 = 4;

fn broker() -> Broker {
    BrokerBuilder::new(Setup::with_shards(SHARDS)).start()
}

/// Returns a queue and one partition name for each shard except its home shard.
fn spread_queue(broker: &Broker, name: &str) -> (Queue, Vec<String>) {
    let name = format!("{name}-spread");
    let owner = |partition: &str| routing::owner(TenantId::DEFAULT, &name, partition, SHARDS);
    let mut found = BTreeMap::new();
    for number in 0..1_000 {
        let partition = format!("p{number}");
        found.entry(owner(&partition)).or_insert(partition);
    }
    found.remove(&owner(DEFAULT_PARTITION));
    assert_eq!(found.len(), usize::from(SHARDS) - 1);
    (broker.queue_named(&name), found.into_values().collect())
}

fn window(ms: u64, count: u64) -> Value {
    json!({"windowBuffer": {"ms": ms, "count": count}})
}

pub(crate) fn shard_of_two(shard: u16, registry: &Arc<QueueRegistry>) -> Shard {
    let settings = ShardSettings {
        incarnation: Incarnation(1),
        shard,
        shards: 2,
        ttl_tick_ms: 100,
        linger_ms: 0,
        implicit_idle_ms: 0,
    };
    Shard::new(settings, Arc::clone(registry))
}

/// Other shards can clear a ready flag at any time, so a pop must not assume that two reads agree.
#[test]
fn ready_flag_may_clear_during_pop() {
    const QUEUE: &str = "q";
    let registry = Arc::new(QueueRegistry::new(registry_config(2)));
    let home = routing::owner(TenantId::DEFAULT, QUEUE, DEFAULT_PARTITION, 2);
    let mut shard = shard_of_two(home, &registry);
    let mut effects = Vec::new();
    let mut pop = |request| {
        let pop = Pop { wait_ms: Some(1_000), ..pop_of("g") };
        let client = RequestId { core: home, connection: 0, request, followers: 0, generation: 0 };
        let (tenant, mut command) = (TenantId::DEFAULT, Command::Pop(pop));
        shard.apply(MonoTime::ZERO, client, tenant, &mut command, &mut effects);
        shard.cancel(MonoTime::ZERO, client, &mut effects);
        effects.clear();
    };
    pop(0);
    let shared_queue = registry.peek(TenantId::DEFAULT, QUEUE).expect("queue");
    let group = shared_queue.groups_since(0).remove(0);
    let running = Arc::new(());
    let watched = Arc::downgrade(&running);
    let other = thread::spawn(move || {
        while watched.strong_count() > 0 {
            group.set_ready(1 - home, true);
            group.set_ready(1 - home, false);
        }
    });
    for request in 1..2_000_000 {
        pop(request);
    }
    drop(running);
    other.join().expect("the other shard's thread");
}

/// A pop filled by the first shard left messages on the other shards out of the window count.
#[test]
fn window_counts_messages_left_on_other_shards() {
    let broker = broker();
    let (queue, partitions) = spread_queue(&broker, "left");
    queue.configure(window(100, 1_000));
    queue.pop("");
    for partition in &partitions {
        queue.push_to(partition, &[json!(partition)]);
    }
    let mut client = broker.client();
    client.set_read_timeout(Duration::from_secs(10));
    for _ in &partitions {
        let received = pop_waiting(&mut client, &queue, "batch=1&autoAck=true");
        assert_eq!(received, 1);
    }
}

/// Changing the window re-evaluated only pops that had messages on the home shard.
#[test]
fn window_change_releases_remote_messages() {
    let broker = broker();
    for (number, changed) in [window(0, 2), window(300, 20), json!({})].into_iter().enumerate() {
        let (queue, partitions) = spread_queue(&broker, &format!("changed-{number}"));
        queue.configure(window(0, 10));
        queue.push_to(&partitions[0], &[json!(1), json!(2), json!(3)]);
        let mut parked = queue.park(broker.client(), "batch=100&timeout=60000");
        parked.client().set_read_timeout(Duration::from_secs(10));
        queue.configure(changed);
        assert_eq!(parked.messages().len(), 3);
    }
}

/// Long-polls with a timeout above the client's read timeout and returns the message count.
fn pop_waiting(client: &mut Client, queue: &Queue, query: &str) -> usize {
    let target = queue.pop_target(&format!("{query}&wait=true&timeout=60000"));
    let response = client.get(&target).expect(200);
    response["messages"].as_array().expect("messages").len()
}

/// Pushes `payloads`, resets the queue and returns the push reply.
fn push_and_reset(shard: &mut Shard, partition: &str, payloads: Vec<Bytes>) -> Reply {
    let client = RequestId { core: 0, connection: 0, request: 0, followers: 0, generation: 0 };
    let push = Push {
        queue: queue(),
        partition: PartitionName::new(partition).expect("valid name"),
        payloads: payloads.into(),
        ttls_ms: Vec::new(),
    };
    let mut effects = Vec::new();
    let mut run = |mut command| {
        shard.apply(MonoTime::ZERO, client, TenantId::DEFAULT, &mut command, &mut effects);
    };
    run(Command::Push(push));
    run(Command::Reset(QueueName::new("q").expect("valid name")));
    // A rejected push that removes its new queue first notifies the other shard.
    let reply = effects.into_iter().find_map(|effect| match effect {
        Effect::Reply { reply, .. } => Some(reply),
        Effect::Send { .. } | Effect::Queue(_) => None,
    });
    reply.expect("a reply to the push")
}

/// A rejected push briefly reserved capacity, causing concurrent pushes to be rejected.
#[test]
fn rejected_push_does_not_reserve_capacity() {
    let registry = Arc::new(QueueRegistry::new(RegistryConfig {
        broker_bytes: 500,
        queue_bytes: 650,
        ..registry_config(2)
    }));
    let mut small = shard_of_two(0, &registry);
    let mut large = shard_of_two(1, &registry);
    let running = Arc::new(());
    let watched = Arc::downgrade(&running);
    let other = thread::spawn(move || {
        let payload = Bytes::from(vec![b'1'; 600]);
        while watched.strong_count() > 0 {
            let reply = push_and_reset(&mut large, "large", vec![payload.clone()]);
            assert_matches!(reply, Reply::Rejected(_));
        }
    });
    let payload = Bytes::from(vec![b'1'; 100]);
    for _ in 0..300_000 {
        let reply = push_and_reset(&mut small, "small", vec![payload.clone()]);
        assert_matches!(reply, Reply::Pushed(Pushed { count: 1, .. }));
    }
    drop(running);
    other.join().expect("the other shard's thread");
}
