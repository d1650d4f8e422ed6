//! Subscribers on sessions: where they start, and their gaps.

use std::time::Duration;

use serde_json::{Value, json};

use super::scenarios::*;
use crate::support::poll::sleep;
use crate::support::queue::{name_with_owners, numbers};
use crate::support::session::calls::Frame;
use crate::support::session::topics::Event;
use crate::support::{
    Broker, BrokerBuilder, Database, Queue, Session, Setup, eventually, shared, unique,
    wait_until_formed,
};

scenarios! {
    absent_subscribers_do_not_block_publishers,
    subscriber_starts_at_the_newest_message,
    subscriber_that_keeps_up_gets_no_gap,
    gap_precedes_the_message_after_an_eviction,
    gap_is_where_a_message_expired,
    gap_needs_no_credit_or_later_message,
    subscriber_with_credit_gets_a_gap_when_its_queue_is_reset_or_deleted,
    subscriber_with_credit_gets_every_brief_message,
    pushes_only_linger_until_there_is_a_group,
    backlog_is_kept_for_a_late_worker,
}

/// A session with one subscription.
struct Subscriber {
    session: Session,
    id: u32,
}

impl Subscriber {
    #[track_caller]
    fn start(broker: &Broker, queue: &Queue, credit: usize) -> Subscriber {
        let mut session = broker.session();
        let id = session.subscribe(&queue.name, json!({"credit": credit}));
        Subscriber { session, id }
    }

    fn add_credit(&mut self, credit: usize) {
        self.session.add_credit(self.id, credit);
    }

    /// The next payload, or [`GAP`].
    #[track_caller]
    fn read(&mut self) -> Value {
        match self.session.next_event(self.id) {
            Event::Gap => json!(GAP),
            Event::Message(payload) => payload,
        }
    }

    /// The payloads and gaps up to `last`. Adjacent gaps are merged.
    #[track_caller]
    fn read_until(&mut self, last: impl Into<Value>) -> Vec<Value> {
        let last = last.into();
        let mut events = Vec::new();
        while events.last() != Some(&last) {
            events.push(self.read());
        }
        events.dedup_by(|a, b| a == GAP && b == GAP);
        events
    }

    /// Runs `action`, and waits until the message `last` has reached the subscriber's shard.
    #[track_caller]
    fn after_arrival(&mut self, queue: &Queue, last: &str, action: impl FnOnce()) {
        let probe = self.session.subscribe(&queue.name, json!({"credit": 99}));
        action();
        while self.session.next_event(probe) != Event::Message(json!(last)) {}
        self.session.unsubscribe(probe);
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

    let mut live = Subscriber::start(broker, queue, 10_500);
    let mut stalled = Subscriber::start(broker, queue, 0);
    Subscriber::start(broker, queue, 0).session.reset();
    for batch in numbers(0..10_500).chunks(1_500) {
        publish(queue, batch);
        assert_eq!(live.read_until(batch[1_499].clone()), batch);
        stalled.session.ping();
    }
    assert_eq!(stalled.read(), GAP);
    assert_eq!(queue.held(), (0, 0));
    live.session.assert_idle();
}

fn subscriber_starts_at_the_newest_message(broker: &Broker, queue: &Queue) {
    let mut reader = Subscriber::start(broker, queue, 1_000);
    let _stalled = [(); 4].map(|()| Subscriber::start(broker, queue, 0));
    for (partition, batch) in numbers(0..300).chunks(50).enumerate() {
        send_with(queue, json!({"partition": format!("p{partition}")}), batch);
    }
    reader.session.payloads(reader.id, 300);
    for partition in 0..8 {
        let mut late = Subscriber::start(broker, queue, 1_000);
        send_with(queue, json!({"partition": format!("p{partition}")}), &["new"]);
        assert_eq!(late.read(), "new");
        assert!(late.session.unsubscribe(late.id).is_empty());
        late.session.assert_idle();
    }
}

fn subscriber_that_keeps_up_gets_no_gap(broker: &Broker, queue: &Queue) {
    queue.configure(json!({"maxLength": 40, "policy": "dropOldest"}));
    let mut live = Subscriber::start(broker, queue, 0);
    let stalled = live.session.subscribe(&queue.name, json!({}));
    for batch in numbers(0..50).chunks(5) {
        for partition in 0..6 {
            let payloads = Vec::from_iter(batch.iter().map(|number| json!([partition, number])));
            send_with(queue, json!({"partition": format!("p{partition}")}), &payloads);
        }
        live.add_credit(30);
        let payloads = live.session.payloads(live.id, 30);
        for partition in 0..6 {
            let own = payloads.iter().filter(|payload| payload[0] == partition);
            assert!(own.map(|payload| &payload[1]).eq(batch), "{payloads:?}");
        }
    }
    live.session.expect_gap(stalled);
    live.session.assert_idle();
}

fn gap_precedes_the_message_after_an_eviction(broker: &Broker, queue: &Queue) {
    queue.configure(json!({"maxLength": 1, "policy": "dropOldest"}));
    let mut subscriber = Subscriber::start(broker, queue, 0);
    for partition in ["Default", "p0", "p1", "p2"] {
        publish(queue, &["a"]);
        subscriber.add_credit(1);
        assert_eq!(subscriber.read_until("a").last().unwrap(), "a");
        subscriber.after_arrival(queue, "c", || {
            queue.push_to(partition, &[json!("b")]);
            queue.push_to(partition, &[json!("c")]);
        });
        subscriber.add_credit(1);
        assert_eq!(subscriber.read_until("c"), [GAP, "c"], "{partition}");
    }
}

fn gap_is_where_a_message_expired(broker: &Broker, queue: &Queue) {
    let mut subscriber = Subscriber::start(broker, queue, 0);
    subscriber.after_arrival(queue, "c", || publish_and_expire_b(queue));
    // The TTL counts from the arrival at that shard.
    sleep(Duration::from_millis(40));
    subscriber.add_credit(9);
    assert_eq!(subscriber.read_until("c"), ["a", GAP, "c"]);
}

fn gap_needs_no_credit_or_later_message(broker: &Broker, queue: &Queue) {
    type Loss = fn(&Queue);
    let losses: [(u64, Loss); 4] = [
        (1, |_| ()),
        (0, |_| ()),
        (600_000, |queue| _ = queue.reset()),
        (600_000, |queue| _ = queue.delete()),
    ];
    for (ttl_ms, lose) in losses {
        let mut subscriber = Subscriber::start(broker, queue, 0);
        let fields = json!({"ttlMs": ttl_ms, "partition": "other"});
        subscriber.after_arrival(queue, "lost", || send_with(queue, fields, &["lost"]));
        lose(queue);
        assert_eq!(subscriber.read(), GAP, "{ttl_ms}");
        subscriber.assert_resumes(queue);
        subscriber.session.unsubscribe(subscriber.id);
    }
}

fn subscriber_with_credit_gets_a_gap_when_its_queue_is_reset_or_deleted(
    broker: &Broker,
    queue: &Queue,
) {
    for deletes_queue in [false, true] {
        let mut subscriber = Subscriber::start(broker, queue, 9);
        if deletes_queue {
            queue.delete();
        } else {
            queue.reset();
        }
        assert_eq!(subscriber.read(), GAP);
        subscriber.assert_resumes(queue);
    }
}

fn subscriber_with_credit_gets_every_brief_message(broker: &Broker, queue: &Queue) {
    let mut subscriber = Subscriber::start(broker, queue, 1_000);
    let mut publisher = broker.session();
    let brief = |number| Frame::publish(&queue.name, number).with_ttl_ms(0);
    let mut ids = publisher.call_all((0..50).map(brief));
    ids.extend((50..100).map(|number| publisher.call(brief(number))));
    publisher.expect_published(ids);
    assert_eq!(subscriber.read_until(99), numbers(0..100));
    for (options, fields) in brief_messages() {
        queue.configure(options);
        send_with(queue, fields.clone(), &["brief"]);
        assert_eq!(subscriber.read(), "brief", "{fields}");
    }
}

fn pushes_only_linger_until_there_is_a_group(broker: &Broker, queue: &Queue) {
    let mut subscriber = Subscriber::start(broker, queue, 99);
    for number in 0..12 {
        queue.push_to(&format!("p{}", number % 3), &[json!(number)]);
        assert_eq!(subscriber.read(), number);
    }
    assert_eq!(queue.held(), (0, 0));

    // A group that registers a moment late still gets the newest ones.
    eventually("a new group gets a lingering message", || {
        queue.push(&[json!("lingers")]);
        let group = unique("g");
        let payloads = queue.pop_payloads(&format!("group={group}&batch=99&autoAck=true"));
        delete_group(queue, &group);
        payloads.contains(&json!("lingers"))
    });

    queue.pop("group=g&batch=99&autoAck=true");
    queue.push(&numbers(0..4));
    queue.configure(json!({"maxLength": 4}));
    queue.try_push(None, &numbers(0..1)).assert_error(429, "queue_full");
}

fn backlog_is_kept_for_a_late_worker(broker: &Broker, queue: &Queue) {
    queue.push(&numbers(0..2));
    queue.push_to("p", &numbers(2..4));
    let mut subscriber = Subscriber::start(broker, queue, 9);
    publish(queue, &["published"]);
    assert_eq!(subscriber.read(), "published");
    subscriber.session.close();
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
    let broker = shared(BrokerBuilder::new(Setup::with_shards(1)));
    let queue = broker.queue("topic");
    queue.configure(json!({"maxLength": 2}));
    let mut frozen = Subscriber::start(&broker, &queue, 1_000);
    let mut live = Subscriber::start(&broker, &queue, 1_000);
    let large = Frame::publish(&queue.name, "x".repeat(1 << 18));
    // This is more than the buffers of a socket take.
    for _ in 0..64 {
        frozen.session.send_pong();
        live.session.request(large.clone());
        assert!(live.session.next_message(live.id).payload == large.payload);
    }
    publish(&queue, &["last"]);
    assert_eq!(live.read(), "last");
    live.session.assert_idle();
    assert!(frozen.read_until("last").contains(&json!(GAP)));
}

#[test]
fn move_is_a_gap() {
    let database = Database::create();
    let first = join(&database);
    let queue = first.queue_named(&name_with_owners(2, 1, 2));
    let mut subscribers = [0, 9].map(|credit| Subscriber::start(&first, &queue, credit));
    let mut assert_gap_and_resumption = |step: &str| {
        for subscriber in &mut subscribers {
            assert_eq!(subscriber.read(), GAP, "{step}");
        }
        // A gap can precede the registration with the new owner.
        let members = format!("/api/v1/ephemeral/queues/{}/members", queue.name);
        eventually("the new owner lists both subscribers", || {
            queue.get(&members).json()["members"][1].is_object()
        });
        publish(&queue, &[step]);
        for subscriber in &mut subscribers {
            subscriber.add_credit(1);
            let events = subscriber.read_until(step);
            assert!(events == [step] || events == [GAP, step], "{events:?}");
        }
    };
    let second = join(&database);
    wait_until_formed(&[&first, &second]);
    assert_gap_and_resumption("joined");
    second.terminate();
    first.wait_for_brokers(1);
    assert_gap_and_resumption("left");
}
