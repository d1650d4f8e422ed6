//! Subscribers on sessions: where they start, their gaps, and the lifetime of their groups.

use serde_json::{Value, json};

use super::scenarios::*;
use crate::catalog::fixtures::database;
use crate::support::queue::{name_with_owners, numbers};
use crate::support::session::topics::{Event, subscribe_frame};
use crate::support::session::with;
use crate::support::{Broker, BrokerBuilder, Queue, Session, Setup, eventually, shared};

scenarios! {
    absent_subscribers_do_not_block_publishers,
    subscriber_starts_at_the_newest_message,
    subscriber_that_keeps_up_gets_no_gap,
    gap_precedes_the_message_after_an_eviction,
    gap_is_where_a_message_expired,
    gap_needs_no_credit_or_later_message,
    waiting_subscriber_gets_a_gap_when_its_group_is_deleted,
    waiting_subscriber_gets_a_brief_message_or_a_gap,
    group_ends_with_its_subscription,
    same_name_replaces_a_subscriber,
    groups_and_subscribers_cannot_share_a_name,
    backlog_is_kept_for_a_late_worker,
}

/// A session with one subscription.
struct Subscriber {
    session: Session,
    id: u32,
}

impl Subscriber {
    #[track_caller]
    fn start(broker: &Broker, queue: &Queue, name: &str, credit: usize) -> Subscriber {
        let mut session = broker.session();
        let id = session.subscribe(&queue.name, json!({"subscriber": name, "credit": credit}));
        Subscriber { session, id }
    }

    fn add_credit(&mut self, credit: usize) {
        self.session.add_credit(self.id, credit);
    }

    /// The payloads of the next frame, or [`GAP`].
    #[track_caller]
    fn read(&mut self) -> Vec<Value> {
        match self.session.next_event(self.id) {
            Event::Gap => vec![json!(GAP)],
            Event::Messages(payloads) => payloads,
        }
    }

    /// The payloads and gaps up to the frame that contains `last`. Adjacent gaps are merged.
    #[track_caller]
    fn read_until(&mut self, last: impl Into<Value>) -> Vec<Value> {
        let last = last.into();
        let mut events = Vec::new();
        while !events.contains(&last) {
            events.extend(self.read());
        }
        events.dedup_by(|a, b| a == GAP && b == GAP);
        events
    }

    /// Asserts that the next message is a new one. The last gap may be repeated before it.
    #[track_caller]
    fn assert_resumes(&mut self, queue: &Queue) {
        publish(queue, &["resumed"]);
        self.add_credit(1);
        let events = self.read_until("resumed");
        assert!(events == ["resumed"] || events == [GAP, "resumed"], "{events:?}");
    }
}

fn absent_subscribers_do_not_block_publishers(broker: &Broker, queue: &Queue) {
    publish(queue, &numbers(0..5_250));
    publish(queue, &numbers(5_250..10_500));
    queue.try_depth("").assert_error(404, "ephemeral_queue_not_found");

    let mut live = Subscriber::start(broker, queue, "live", 10_500);
    let mut stalled = Subscriber::start(broker, queue, "stalled", 0);
    Subscriber::start(broker, queue, "killed", 0).session.reset();
    for batch in numbers(0..10_500).chunks(1_500) {
        publish(queue, batch);
        assert_eq!(live.read_until(batch[1_499].clone()), batch);
        stalled.session.ping();
    }
    assert_eq!(stalled.read(), [GAP]);
    drop(stalled);
    wait_for_groups(queue, &["live"]);
    eventually("the messages are freed", || queue.held() == (0, 0));
    live.session.assert_idle();
}

fn subscriber_starts_at_the_newest_message(broker: &Broker, queue: &Queue) {
    let mut reader = Subscriber::start(broker, queue, "reader", 1_000);
    let _stalled = Subscriber::start(broker, queue, "stalled", 0);
    for (partition, batch) in numbers(0..300).chunks(50).enumerate() {
        publish_with(queue, json!({"partition": format!("p{partition}")}), batch);
    }
    reader.session.payloads(reader.id, 300);
    for partition in 0..8 {
        let mut late = Subscriber::start(broker, queue, &format!("late{partition}"), 1_000);
        publish_with(queue, json!({"partition": format!("p{partition}")}), &["new"]);
        assert_eq!(late.read(), ["new"]);
        assert!(late.session.unsubscribe(late.id).is_empty());
        late.session.assert_idle();
    }
}

fn subscriber_that_keeps_up_gets_no_gap(broker: &Broker, queue: &Queue) {
    queue.configure(json!({"maxLength": 40}));
    let mut live = Subscriber::start(broker, queue, "live", 0);
    let _stalled = Subscriber::start(broker, queue, "stalled", 0);
    for batch in numbers(0..50).chunks(5) {
        for partition in 0..6 {
            let payloads = Vec::from_iter(batch.iter().map(|number| json!([partition, number])));
            publish_with(queue, json!({"partition": format!("p{partition}")}), &payloads);
        }
        live.add_credit(30);
        let payloads = live.session.payloads(live.id, 30);
        for partition in 0..6 {
            let own = payloads.iter().filter(|payload| payload[0] == partition);
            assert!(own.map(|payload| &payload[1]).eq(batch), "{payloads:?}");
        }
    }
    assert!(queue.drops("bounds") > 0);
    live.session.assert_idle();
}

fn gap_precedes_the_message_after_an_eviction(broker: &Broker, queue: &Queue) {
    queue.configure(json!({"maxLength": 1, "policy": "dropOldest"}));
    let mut subscriber = Subscriber::start(broker, queue, "s", 0);
    for partition in ["Default", "p0", "p1", "p2"] {
        publish(queue, &["a"]);
        subscriber.add_credit(1);
        assert_eq!(subscriber.read_until("a").last().unwrap(), "a");
        queue.push_to(partition, &[json!("b")]);
        queue.push_to(partition, &[json!("c")]);
        subscriber.add_credit(1);
        assert_eq!(subscriber.read_until("c"), [GAP, "c"], "{partition}");
    }
}

fn gap_is_where_a_message_expired(broker: &Broker, queue: &Queue) {
    let mut subscriber = Subscriber::start(broker, queue, "s", 0);
    publish_and_expire_b(queue);
    subscriber.add_credit(9);
    let events = subscriber.read_until("c");
    // A subscription without credit may have been told of the loss already.
    assert!(events == ["a", GAP, "c"] || events == [GAP, "a", GAP, "c"], "{events:?}");
}

fn gap_needs_no_credit_or_later_message(broker: &Broker, queue: &Queue) {
    for (cause, lose) in LOSSES {
        let mut subscriber = Subscriber::start(broker, queue, "s", 0);
        lose(queue, "s");
        assert_eq!(subscriber.read(), [GAP], "{cause}");
        subscriber.assert_resumes(queue);
        subscriber.session.unsubscribe(subscriber.id);
    }
}

fn waiting_subscriber_gets_a_gap_when_its_group_is_deleted(broker: &Broker, queue: &Queue) {
    for deletes_queue in [false, true] {
        let mut subscriber = Subscriber::start(broker, queue, "s", 9);
        eventually("the subscription waits", || queue.waiting() == 1);
        if deletes_queue {
            queue.delete();
        } else {
            delete_group(queue, "s");
        }
        assert_eq!(subscriber.read(), [GAP]);
        subscriber.assert_resumes(queue);
        subscriber.session.unsubscribe(subscriber.id);
    }
}

fn waiting_subscriber_gets_a_brief_message_or_a_gap(broker: &Broker, queue: &Queue) {
    for (options, fields) in brief_messages() {
        queue.configure(options);
        let mut subscriber = Subscriber::start(broker, queue, "s", 9);
        eventually("the subscription waits", || queue.waiting() == 1);
        publish_with(queue, fields.clone(), &["brief"]);
        let events = subscriber.read();
        assert!(events == [GAP] || events == ["brief"], "{fields}: {events:?}");
        subscriber.session.unsubscribe(subscriber.id);
    }
}

fn group_ends_with_its_subscription(broker: &Broker, queue: &Queue) {
    for credit in [0, 1] {
        let [mut unsubscribed, closed, reset] =
            ["a", "b", "c"].map(|name| Subscriber::start(broker, queue, name, credit));
        publish(queue, &numbers(0..3));
        unsubscribed.session.unsubscribe(unsubscribed.id);
        closed.session.close();
        reset.session.reset();
        wait_for_groups(queue, &[]);
        eventually("the messages are freed", || queue.held() == (0, 0));
    }
}

fn same_name_replaces_a_subscriber(broker: &Broker, queue: &Queue) {
    for credit in [0, 9] {
        let mut old = Subscriber::start(broker, queue, "s", credit);
        publish(queue, &["before"]);
        let mut new = Subscriber::start(broker, queue, "s", 9);
        let ended = old.session.next("ended");
        assert_eq!(json!([ended["status"], ended["code"]]), json!([409, "group_conflict"]));
        publish(queue, &["first"]);
        assert_eq!(new.read(), ["first"]);
        // The end of the old session must not remove the new group.
        old.session.close();
        publish(queue, &["second"]);
        assert_eq!(new.read(), ["second"]);
        new.session.assert_idle();
        new.session.unsubscribe(new.id);
    }
}

fn groups_and_subscribers_cannot_share_a_name(broker: &Broker, queue: &Queue) {
    queue.pop("group=g");
    let mut subscriber = Subscriber::start(broker, queue, "s", 0);
    publish(queue, &["kept"]);
    let mut other = broker.session();
    let frame = with(subscribe_frame(&queue.name), json!({"subscriber": "g", "credit": 1}));
    other.expect_error(409, "group_conflict", frame);
    for (field, name) in [("subscriber", "g"), ("group", "s")] {
        let target = queue.pop_target(&format!("{field}={name}"));
        queue.get(&target).assert_error(409, "group_conflict");
    }
    other.close();
    subscriber.add_credit(1);
    assert_eq!(subscriber.read(), ["kept"]);
    assert_eq!(queue.pop_payloads("group=g"), ["kept"]);
}

fn backlog_is_kept_for_a_late_worker(broker: &Broker, queue: &Queue) {
    queue.push(&numbers(0..2));
    queue.push_to("p", &numbers(2..4));
    let mut subscriber = Subscriber::start(broker, queue, "s", 9);
    publish(queue, &["published"]);
    assert_eq!(subscriber.read(), ["published"]);
    subscriber.session.close();
    wait_for_groups(queue, &[]);
    // Lingering messages would be delivered too, but are not counted.
    assert!(queue.held().0 >= 4, "{}", queue.depth());
    let mut backlog = Vec::new();
    eventually("the worker has the backlog", || {
        backlog.extend(queue.pop_payloads("autoAck=true&batch=9"));
        numbers(0..4).iter().all(|number| backlog.contains(number))
    });
}

#[test]
fn frozen_subscriber_does_not_delay_another() {
    let broker = shared(BrokerBuilder::new(Setup::with_shards(2)));
    let queue = broker.queue("topic");
    queue.configure(json!({"maxLength": 2}));
    let mut frozen = Subscriber::start(&broker, &queue, "frozen", 0);
    let mut live = Subscriber::start(&broker, &queue, "live", 1_000);
    let large = "x".repeat(1 << 18);
    eventually("the frozen subscriber's socket is full", || {
        frozen.add_credit(1);
        publish(&queue, &[large.as_str()]);
        assert!(live.read() == [large.as_str()]);
        queue.drops("bounds") > 0
    });
    publish(&queue, &["last"]);
    assert_eq!(live.read(), ["last"]);
    frozen.add_credit(1);
    assert!(frozen.read_until("last").contains(&json!(GAP)));
}

#[test]
fn new_subscriber_does_not_block_publishes_to_a_large_full_topic() {
    let broker = BrokerBuilder::new(Setup::with_shards(2)).start();
    let queue = broker.queue_named("topic");
    let mut session = broker.session();
    let subscribe =
        |id| json!({"op": "subscribe", "id": id, "queue": "topic", "subscriber": format!("s{id}")});
    for first in [1, 1_001] {
        session.send((first..first + 1_000).map(subscribe).collect());
        (first..first + 1_000).for_each(|id| assert_eq!(session.result(&json!(id))["status"], 200));
    }
    publish(&queue, &numbers(0..10_000));
    // Some of these are on another shard than the messages.
    for partition in ["Default", "p0", "p1", "p2", "p3"] {
        session.subscribe("topic", json!({"subscriber": partition}));
        publish_with(&queue, json!({"partition": partition}), &["accepted"]);
    }
}

#[test]
fn move_is_a_gap() {
    let database = database();
    let first = join(&database);
    let queue = first.queue_named(&name_with_owners(2, 1, 2));
    let mut subscribers = [("stalled", 0), ("waiting", 9)]
        .map(|(name, credit)| Subscriber::start(&first, &queue, name, credit));
    let mut assert_gap_and_resumption = |step: &str| {
        for subscriber in &mut subscribers {
            assert_eq!(subscriber.read(), [GAP], "{step}");
        }
        publish(&queue, &[step]);
        for subscriber in &mut subscribers {
            subscriber.add_credit(1);
            let events = subscriber.read_until(step);
            assert!(events == [step] || events == [GAP, step], "{events:?}");
        }
    };
    let second = join(&database);
    [&first, &second].iter().for_each(|broker| broker.wait_for_members(2));
    assert_gap_and_resumption("joined");
    second.terminate();
    first.wait_for_members(1);
    assert_gap_and_resumption("left");
}

#[test]
fn invalid_subscribers_are_rejected() {
    let broker = shared(BrokerBuilder::new(Setup::with_shards(2)));
    let queue = broker.queue("topic");
    let mut session = broker.session();
    for mut frame in [
        json!({"subscriber": "s", "group": "g"}),
        json!({"subscriber": "s", "partition": "p"}),
        json!({"subscriber": ""}),
        json!({"subscriber": "s".repeat(513)}),
        json!({"subscriber": 1}),
        json!({}),
    ] {
        frame["op"] = json!("subscribe");
        frame["queue"] = json!(queue.name);
        let result = session.execute(frame.clone());
        assert_eq!(result["status"], 400, "{frame}: {result}");
    }
    session.assert_idle();
    queue.try_depth("").assert_error(404, "ephemeral_queue_not_found");
}
