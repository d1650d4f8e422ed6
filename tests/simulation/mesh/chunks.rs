//! The messages of a batch share their memory, leases and place in the linger limit, but each still
//! ends by itself.

use bytes::Bytes;
use queen_ephemeral::types::{AckOutcome, Command, Pop, Popped, Push};
use queen_types::PartitionName;

use super::broker::{Broker, brokers, delete_group, large, lease, name, pop};

fn numbered(count: usize, bytes: usize) -> Vec<Bytes> {
    (0..count).map(|number| format!("{number:<bytes$}").into()).collect()
}

/// Completes the messages of a pop whose index is selected.
fn ack_some(broker: &mut Broker, popped: &Popped, select: impl Fn(usize) -> bool) {
    let messages = popped.messages.iter().enumerate().filter(|&(index, _)| select(index));
    let some = Popped {
        queue: popped.queue.clone(),
        gap_partition: None,
        messages: messages.map(|(_, message)| message).collect(),
        charge: Default::default(),
        ..*popped
    };
    assert!(broker.ack("g", &some, true).iter().all(|&outcome| outcome == AckOutcome::Acked));
}

#[test]
fn unacked_messages_of_a_batch_come_again_and_count_exactly() {
    for kept_one_in in [2, 3, 7, 40, 300] {
        for mut broker in brokers() {
            let payloads = numbered(600, 200);
            broker.push("q", "a", payloads.clone()).unwrap();
            let popped = broker.popped(lease("q", Some("a"), "g"));
            ack_some(&mut broker, &popped, |index| index % kept_one_in != 0);
            // Lingering ends, and so do the leases.
            broker.sleep(70_000);
            broker.check();

            let kept = Vec::from_iter(payloads.into_iter().step_by(kept_one_in));
            assert_eq!(broker.mesh.registry.broker().used(), 200 * kept.len() as u64);
            assert_eq!(broker.take(lease("q", Some("a"), "g")), kept);
            broker.check();
        }
    }
}

#[test]
fn batch_lingers_and_is_evicted_after_its_last_message_has_expired() {
    let mut broker = brokers().next().unwrap();
    let (payloads, partition) = (numbered(10, 8), PartitionName::new("a").unwrap());
    let ttls_ms = Vec::from_iter([None; 9].into_iter().chain([Some(500)]));
    let push = Push { queue: name("q"), partition, payloads: payloads.clone().into(), ttls_ms };
    broker.call(Command::Push(push)).unwrap();
    assert_eq!(broker.take(pop("q", Some("a"), "first")).len(), 10);
    broker.sleep(1_000);
    assert_eq!(broker.take(pop("q", Some("a"), "second")), payloads[..9]);

    // The entries of expired messages make the shard compact its list.
    broker.configure("brief", r#"{"ttlMs":200}"#);
    for _ in 0..300 {
        broker.push("brief", "a", numbered(1, 8)).unwrap();
        broker.take(pop("brief", Some("a"), "first"));
        broker.sleep(50);
    }
    assert_eq!(broker.take(pop("q", Some("a"), "third")), payloads[..9]);

    for _ in 0..40 {
        broker.push("large", "a", large(100_000)).unwrap();
        broker.take(pop("large", Some("a"), "first"));
    }
    assert_eq!(broker.take(pop("q", Some("a"), "fourth")).len(), 0);
    broker.check();
}

#[test]
fn late_group_finds_no_history_only_while_the_partition_is_busy() {
    for mut broker in brokers() {
        let mut late_groups = 0..;
        let mut history = |broker: &mut Broker, batches: usize, pause_ms: u64| {
            for _ in 0..batches {
                broker.push("q", "a", numbered(100, 4)).unwrap();
                assert_eq!(broker.take(pop("q", Some("a"), "first")).len(), 100);
                broker.sleep(pause_ms);
            }
            let group = format!("late-{}", late_groups.next().unwrap());
            let found = broker.take(Pop { batch: 5_000, ..pop("q", Some("a"), &group) }).len();
            broker.call(delete_group(&group)).unwrap();
            broker.check();
            found
        };
        assert_eq!(history(&mut broker, 10, 0), 1_000);
        assert_eq!(history(&mut broker, 100, 20), 0);
        broker.sleep(1_100);
        assert_eq!(history(&mut broker, 30, 200), 1_024);
    }
}
