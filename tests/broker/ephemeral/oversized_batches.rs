//! Batches that are larger than their `dropOldest` queue.

use serde_json::json;

use crate::support::queue::{name_with_owners, numbers, payloads};
use crate::support::session::calls::Frame;
use crate::support::{Broker, Cluster, Message, Queue, each_setup, eventually};

const PUSH: &str = "/api/v1/ephemeral/push";

/// Each takes a new queue for five messages and 100 bytes.
const SCENARIOS: [fn(&Broker, &Queue); 6] = [
    newest_messages_stay,
    each_message_may_fill_the_queue,
    waiting_pops_are_served_before_the_eviction,
    expired_messages_go_first,
    subscriber_gets_a_gap_and_the_newest_messages,
    publishes_and_calls_must_fit,
];

fn run_scenarios(broker: &Broker, new_queue: impl Fn() -> Queue) {
    for scenario in SCENARIOS {
        let queue = new_queue();
        queue.configure(json!({"maxLength": 5, "maxBytes": 100, "policy": "dropOldest"}));
        scenario(broker, &queue);
    }
}

#[test]
fn on_one_broker() {
    each_setup(|broker| run_scenarios(broker, || broker.queue("oversized")));
}

#[test]
fn through_a_second_broker() {
    let Cluster { brokers: [broker, _], .. } = &Cluster::<2>::start();
    run_scenarios(broker, || broker.queue_named(&name_with_owners(2, 1, 2)));
}

fn newest_messages_stay(_: &Broker, queue: &Queue) {
    let query = "group=g&batch=99&gaps=true";
    queue.pop(query);
    queue.push_to("a", &[json!("leased")]);
    let leased = queue.pop_one(query);
    queue.push_to("b", &[json!("unread")]);

    assert_eq!(queue.try_push(Some("c"), &numbers(0..20)).expect(201)["pushed"], 20);
    assert_eq!(queue.depth()["drops"]["bounds"], 17);
    assert_eq!(queue.group("g")["skipped"], 16);
    assert_eq!(queue.settle_one(Some("g"), &leased.id, "completed"), "unknown");
    let response = queue.get(&queue.pop_target(query));
    assert_eq!(response.json()["gap"], true);
    assert_eq!(payloads(&Message::all(&response)), numbers(15..20));
}

fn each_message_may_fill_the_queue(_: &Broker, queue: &Queue) {
    let batch = ["a", "b", "c"].map(|letter| json!(letter.repeat(98)));
    queue.push(&batch);
    assert_eq!(queue.pop_payloads("batch=9"), batch[2..]);
}

fn waiting_pops_are_served_before_the_eviction(broker: &Broker, queue: &Queue) {
    let mut all = queue.park(broker.client(), "partition=p&group=all&batch=99&autoAck=true");
    let mut one = queue.park(broker.client(), "partition=p&group=one");
    queue.push_to("p", &numbers(0..20));
    assert_eq!(payloads(&all.messages()), numbers(0..20));
    assert_eq!(queue.group("all")["skipped"], 0);
    assert_eq!(one.message().payload, 0);
    assert_eq!(queue.group("one")["skipped"], 14);
    assert_eq!(queue.pop_payloads("partition=p&group=one&batch=99"), numbers(15..20));
}

fn expired_messages_go_first(_: &Broker, queue: &Queue) {
    let push = |ttl_ms: fn(u64) -> u64| {
        let messages = Vec::from_iter((0..20).map(|n| json!({"payload": n, "ttlMs": ttl_ms(n)})));
        queue.post(PUSH, &json!({"queue": queue.name, "messages": messages})).expect(201);
    };
    push(|number| if number < 8 { 600_000 } else { 0 });
    assert_eq!(queue.pop_payloads("batch=99&autoAck=true"), numbers(3..8));
    // The messages that stay keep their own TTL.
    push(|number| if number < 18 { 600_000 } else { 200 });
    eventually("two messages expire", || queue.depth()["pending"] == 3);
    assert_eq!(queue.pop_payloads("batch=99"), numbers(15..18));
}

fn subscriber_gets_a_gap_and_the_newest_messages(broker: &Broker, queue: &Queue) {
    let mut session = broker.session();
    let subscriber = session.subscribe(&queue.name, json!({"credit": 99}));
    queue.push(&numbers(0..20));
    session.expect_gap(subscriber);
    assert_eq!(session.payloads(subscriber, 5), numbers(15..20));
}

fn publishes_and_calls_must_fit(broker: &Broker, queue: &Queue) {
    queue.push(&numbers(0..5));
    let messages = vec![json!({"payload": 0}); 6];
    let publish = json!({"queue": queue.name, "publish": true, "messages": messages});
    assert_eq!(queue.post(PUSH, &publish).expect(429)["permanent"], true);
    let _worker = queue.worker(1);
    let call = Frame::call(&queue.name, "x".repeat(100));
    broker.session().request(call).expect_failure(429, "queue_full");
    assert_eq!(queue.pop_payloads("batch=9"), numbers(0..5));
}
