//! Subscribers that pop over HTTP: positions, gaps and the expiry of their groups.

use serde_json::{Value, json};

use super::scenarios::*;
use crate::catalog::fixtures::database;
use crate::support::queue::{name_with_owners, numbers};
use crate::support::{Broker, BrokerBuilder, Queue, Setup, encode, eventually, shared};

scenarios! {
    subscriber_gets_every_later_message_and_no_gap,
    gap_precedes_the_message_after_an_eviction,
    eviction_by_another_partition_is_a_gap,
    gap_is_where_a_message_expired,
    gap_needs_no_later_message,
    gap_ends_a_waiting_pop,
    waiting_pop_gets_a_brief_message_or_a_gap,
    lost_response_is_a_gap,
    lost_gap_is_repeated,
    unused_group_expires,
    pop_without_a_position_starts_again,
    groups_and_subscribers_cannot_share_a_name,
}

#[derive(Clone)]
struct Subscriber<'a> {
    queue: &'a Queue,
    position: String,
}

impl Subscriber<'_> {
    #[track_caller]
    fn start(queue: &Queue) -> Subscriber<'_> {
        let mut subscriber = Subscriber { queue, position: String::new() };
        // The first pop does not wait, or this would exceed the client's timeout.
        let body = queue.get(&queue.pop_target("subscriber=s&wait=true&timeout=300000"));
        let events = subscriber.accept(&body.expect(200));
        assert!(events.is_empty(), "{events:?}");
        subscriber
    }

    fn query(&self) -> String {
        format!("subscriber=s&batch=100&position={}", encode(&self.position))
    }

    /// Keeps the position of a response, and returns its gap and payloads.
    #[track_caller]
    fn accept(&mut self, body: &Value) -> Vec<Value> {
        self.position = body["position"].as_str().expect("a position").to_owned();
        let gap = body["gap"].as_bool().expect("a gap flag").then(|| json!(GAP));
        let messages = body["messages"].as_array().expect("messages");
        gap.into_iter().chain(messages.iter().map(|message| message["payload"].clone())).collect()
    }

    #[track_caller]
    fn pop(&mut self, options: &str) -> Vec<Value> {
        let target = self.queue.pop_target(&(self.query() + options));
        self.accept(&self.queue.get(&target).expect(200))
    }

    /// The payloads and gaps up to the response that contains `last`. Adjacent gaps are merged.
    #[track_caller]
    fn read_until(&mut self, last: impl Into<Value>) -> Vec<Value> {
        let last = last.into();
        let mut events = Vec::new();
        eventually(&format!("{last} has arrived"), || {
            events.extend(self.pop("&wait=true&timeout=300000"));
            events.contains(&last)
        });
        events.dedup_by(|a, b| a == GAP && b == GAP);
        events
    }

    /// Asserts that the next message is a new one. The last gap may be repeated before it.
    #[track_caller]
    fn assert_resumes(&mut self) {
        publish(self.queue, &["resumed"]);
        let events = self.read_until("resumed");
        assert!(events == ["resumed"] || events == [GAP, "resumed"], "{events:?}");
    }
}

fn subscriber_gets_every_later_message_and_no_gap(broker: &Broker, queue: &Queue) {
    queue.pop("group=stalled");
    publish(queue, &numbers(0..300));
    let mut subscriber = Subscriber::start(queue);
    assert!(subscriber.pop("").is_empty());
    for partition in ["Default", "p0", "p1", "p2", "p3"] {
        publish_with(queue, json!({"partition": partition}), &numbers(300..450));
        assert_eq!(subscriber.read_until(449), numbers(300..450));
        let mut parked = queue.park(broker.client(), &subscriber.query());
        publish_with(queue, json!({"partition": partition}), &["awaited"]);
        assert_eq!(subscriber.accept(&parked.response().expect(200)), ["awaited"]);
        assert!(subscriber.pop("&wait=true&timeout=1").is_empty());
    }
}

fn gap_precedes_the_message_after_an_eviction(_: &Broker, queue: &Queue) {
    queue.configure(json!({"maxLength": 1}));
    let mut subscriber = Subscriber::start(queue);
    for partition in ["Default", "p0", "p1", "p2"] {
        publish(queue, &["a"]);
        assert_eq!(subscriber.read_until("a"), ["a"]);
        publish_with(queue, json!({"partition": partition}), &["b"]);
        publish_with(queue, json!({"partition": partition}), &["c"]);
        assert_eq!(subscriber.read_until("c"), [GAP, "c"], "{partition}");
    }
}

fn eviction_by_another_partition_is_a_gap(_: &Broker, queue: &Queue) {
    queue.configure(json!({"maxLength": 1}));
    for partition in ["p0", "p1", "p2"] {
        let mut subscriber = Subscriber::start(queue);
        publish_with(queue, json!({"partition": partition}), &["lost"]);
        publish(queue, &["kept"]);
        // There is no order between partitions.
        if subscriber.read_until("kept") != [GAP, "kept"] {
            assert_eq!(subscriber.read_until(GAP), [GAP], "{partition}");
        }
    }
}

fn gap_is_where_a_message_expired(_: &Broker, queue: &Queue) {
    let mut subscriber = Subscriber::start(queue);
    publish_and_expire_b(queue);
    assert_eq!(subscriber.read_until("c"), ["a", GAP, "c"]);
}

fn gap_needs_no_later_message(_: &Broker, queue: &Queue) {
    for (cause, lose) in LOSSES {
        let mut subscriber = Subscriber::start(queue);
        lose(queue, "s");
        assert_eq!(subscriber.read_until(GAP), [GAP], "{cause}");
        subscriber.assert_resumes();
    }
}

fn gap_ends_a_waiting_pop(broker: &Broker, queue: &Queue) {
    let mut subscriber = Subscriber::start(queue);
    // The timeout exceeds that of the client.
    let mut parked = queue.park(broker.client(), &(subscriber.query() + "&timeout=300000"));
    queue.delete();
    let events = subscriber.accept(&parked.response().expect(200));
    if events != [GAP] {
        assert_eq!(subscriber.read_until(GAP), [GAP]);
    }
    subscriber.assert_resumes();
}

fn waiting_pop_gets_a_brief_message_or_a_gap(broker: &Broker, queue: &Queue) {
    for (options, fields) in brief_messages() {
        queue.configure(options);
        let mut subscriber = Subscriber::start(queue);
        let mut parked = queue.park(broker.client(), &(subscriber.query() + "&timeout=300000"));
        publish_with(queue, fields.clone(), &["brief"]);
        let mut events = subscriber.accept(&parked.response().expect(200));
        if events.is_empty() {
            events = subscriber.read_until(GAP);
        }
        assert!(events == [GAP] || events == ["brief"], "{fields}: {events:?}");
    }
}

fn lost_response_is_a_gap(_: &Broker, queue: &Queue) {
    let mut subscriber = Subscriber::start(queue);
    for partition in ["Default", "p0", "p1", "p2"] {
        assert!(subscriber.clone().pop("").is_empty());
        publish_with(queue, json!({"partition": partition}), &["lost"]);
        assert_eq!(subscriber.clone().read_until("lost").last().unwrap(), "lost");
        publish(queue, &["next"]);
        assert_eq!(subscriber.read_until("next"), [GAP, "next"], "{partition}");
    }
}

fn lost_gap_is_repeated(_: &Broker, queue: &Queue) {
    for (cause, lose) in LOSSES {
        let mut subscriber = Subscriber::start(queue);
        lose(queue, "s");
        subscriber.clone().read_until(GAP);
        assert_eq!(subscriber.read_until(GAP), [GAP], "{cause}");
    }
}

fn unused_group_expires(_: &Broker, queue: &Queue) {
    queue.configure(json!({"leaseSeconds": 1}));
    let mut subscriber = Subscriber::start(queue);
    publish(queue, &["lost"]);
    wait_for_groups(queue, &[]);
    eventually("the message is freed", || queue.held() == (0, 0));
    queue.configure(json!({}));
    assert_eq!(subscriber.pop(""), [GAP]);
    subscriber.assert_resumes();
}

fn pop_without_a_position_starts_again(_: &Broker, queue: &Queue) {
    let replaced = Subscriber::start(queue);
    publish(queue, &["before"]);
    let mut subscriber = Subscriber::start(queue);
    publish(queue, &["after"]);
    queue.get(&queue.pop_target(&replaced.query())).assert_error(409, "group_conflict");
    assert_eq!(subscriber.read_until("after"), ["after"]);
}

fn groups_and_subscribers_cannot_share_a_name(_: &Broker, queue: &Queue) {
    queue.pop("group=g");
    let mut subscriber = Subscriber::start(queue);
    publish(queue, &["kept"]);
    for query in ["subscriber=g", "group=s"] {
        queue.get(&queue.pop_target(query)).assert_error(409, "group_conflict");
    }
    assert_eq!(subscriber.read_until("kept"), ["kept"]);
    assert_eq!(queue.pop_payloads("group=g"), ["kept"]);
}

#[test]
fn move_is_a_gap() {
    let database = database();
    let first = join(&database);
    let queue = first.queue_named(&name_with_owners(2, 1, 2));
    let mut subscriber = Subscriber::start(&queue);
    publish(&queue, &["lost"]);
    let second = join(&database);
    [&first, &second].iter().for_each(|broker| broker.wait_for_members(2));
    assert_eq!(subscriber.read_until(GAP), [GAP]);
    subscriber.assert_resumes();
}

#[test]
fn position_from_before_a_restart_is_a_gap() {
    let broker = BrokerBuilder::any().start();
    let position = Subscriber::start(&broker.queue_named("topic")).position;
    broker.kill();
    let broker = broker.restart();
    let queue = &broker.queue_named("topic");
    assert_eq!(Subscriber { queue, position }.pop(""), [GAP]);
}

#[test]
fn invalid_subscribers_are_rejected() {
    let broker = shared(BrokerBuilder::new(Setup::with_shards(2)));
    let queue = broker.queue("topic");
    let position = encode(&Subscriber::start(&broker.queue("other")).position);
    for query in [
        "subscriber=s&group=g",
        "subscriber=s&partition=p",
        "subscriber=s&autoAck=false",
        "subscriber=s&commitOnDelivery=false",
        "subscriber=s&position=nonsense",
        &format!("subscriber={}", "s".repeat(513)),
        &format!("position={position}"),
    ] {
        let response = queue.get(&queue.pop_target(query));
        assert_eq!(response.status, 400, "{query}: {}", response.text());
    }
    queue.try_depth("").assert_error(404, "ephemeral_queue_not_found");
}
