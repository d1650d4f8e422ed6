//! Many pushes between two readings of the clock.

use queen_ephemeral::types::{Command, Push};
use queen_types::PartitionName;

use super::broker::{Broker, IDLE_MS, name, pop, small};

/// Unlike [`Broker::push`], this lets no time pass.
fn push_at_once(broker: &mut Broker, queue: &str, partition: &str) {
    let (queue, partition) = (name(queue), PartitionName::new(partition).unwrap());
    let push = Push { queue, partition, payloads: small(1).into(), ttls_ms: Vec::new() };
    let id = broker.submit(Command::Push(push));
    broker.reply(id).expect("one shard replies at once");
}

#[test]
fn flood_of_pushes_moves_no_timestamp_and_no_deadline() {
    let mut broker = Broker::new(1, false, IDLE_MS);
    broker.configure("flood", r#"{"maxLength":10,"policy":"dropOldest"}"#);
    broker.configure("q", r#"{"ttlMs":200}"#);
    // 1,000 pushes in each microsecond.
    for _ in 0..200 {
        (0..1_000).for_each(|_| push_at_once(&mut broker, "flood", "a"));
        broker.mesh.now = broker.mesh.now.next_us();
    }
    let now = broker.mesh.now;
    push_at_once(&mut broker, "q", "a");
    let popped = broker.popped(pop("q", None, "early"));
    assert_eq!(popped.messages.iter().next().unwrap().pushed.time(), now);
    assert_eq!(popped.messages.iter().next().unwrap().expires_at, now.ttl_deadline(200));
    broker.sleep(200);
    assert_eq!(broker.take(pop("q", None, "late")).len(), 0);
}

#[test]
fn pushes_at_the_same_time_are_evicted_in_their_order() {
    let mut broker = Broker::new(1, false, IDLE_MS);
    broker.configure("q", r#"{"maxLength":4,"policy":"dropOldest"}"#);
    for partition in ["a", "b", "c", "d", "d", "c", "b", "a", "e", "e"] {
        push_at_once(&mut broker, "q", partition);
    }
    let popped = broker.popped(pop("q", None, "reader"));
    let mut partitions = Vec::from_iter(popped.messages.iter().map(|it| it.partition.to_string()));
    partitions.sort_unstable();
    assert_eq!(partitions, ["a", "b", "e", "e"]);
}
