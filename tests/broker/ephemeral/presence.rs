//! What clients and operators see of abandoned cursors and queues, through either of two brokers. The
//! timing rules are tested on a simulated clock, in `tests/simulation/mesh/presence.rs`.

use queen_types::limits::GROUPS_MAX;
use serde_json::json;

use crate::support::queue::numbers;
use crate::support::{Broker, BrokerBuilder, Cluster, Database, eventually};

const DELETED_CURSORS: &str = r#"queen_ephemeral_abandoned_total{kind="cursor"}"#;

fn cluster() -> Cluster<2> {
    Cluster::start_on(Database::create(), |_, builder| {
        builder
            .set("QUEEN_EPHEMERAL_IMPLICIT_IDLE_S", 1)
            .set("QUEEN_EPHEMERAL_MAX_BYTES", 8 << 20)
            .set("QUEEN_EPHEMERAL_QUEUE_MAX_LENGTH", 10)
            .start()
    })
}

fn total(brokers: &[Broker], series: &str) -> f64 {
    brokers.iter().map(|broker| broker.sample(series)).sum()
}

#[test]
fn removals_make_room_and_are_counted_and_logged() {
    let Cluster { brokers, .. } = &cluster();
    let [producer, cache] = brokers.each_ref().map(|broker| broker.queue_named("invalidations"));
    producer.push(&numbers(0..5));
    cache.pop("group=old&autoAck=true&batch=1");
    let messages = cache.pop("group=new&batch=10");
    cache.ack(Some("new"), &messages);
    eventually("the old group skips", || producer.try_push(None, &numbers(5..15)).status == 201);
    assert_eq!(cache.drops("abandoned"), 4);
    assert_eq!(cache.group("old")["skipped"], 4);
    assert_eq!(total(brokers, DELETED_CURSORS), 0.0);

    for number in 0..20 {
        let progress = brokers[number % 2].queue("progress");
        let payloads = [json!("x".repeat(1 << 20))];
        eventually("unread queues give way", || progress.try_push(None, &payloads).status == 201);
    }
    eventually("each lost message is counted", || {
        total(brokers, r#"queen_ephemeral_dropped_total{cause="abandoned"}"#)
            == 4.0 + total(brokers, r#"queen_ephemeral_abandoned_total{kind="queue"}"#)
    });
    let text = "deleted an abandoned implicit queue";
    eventually(text, || brokers.iter().any(|broker| broker.output().contains(text)));
    for query in ["group=old&autoAck=true&batch=20", "group=new&batch=20"] {
        assert_eq!(cache.pop_payloads(query), numbers(5..15));
    }
}

#[test]
fn declared_queue_keeps_the_messages_of_an_idle_auto_ack_group() {
    let broker = BrokerBuilder::any().set("QUEEN_EPHEMERAL_IMPLICIT_IDLE_S", 1).start();
    let queue = broker.queue("declared");
    queue.configure(json!({"maxLength": 10}));
    queue.push(&numbers(0..10));
    queue.pop_one("group=away&autoAck=true");
    assert_eq!(queue.pop("group=fast&autoAck=true&batch=10").len(), 10);
    let implicit = broker.queue("implicit");
    implicit.pop("");
    eventually("the idle time has passed", || implicit.row().is_none());

    let body = queue.try_push(None, &numbers(10..12)).expect(429);
    for text in [r#"group "away""#, "dropOldest", "TTL", "groupExpiresMs"] {
        assert!(body["error"].as_str().unwrap().contains(text), "{body}");
    }
    assert_eq!(queue.pop_payloads("group=away&autoAck=true&batch=10"), numbers(1..10));
}

#[test]
fn abandoned_groups_are_deleted_to_admit_another() {
    let broker = BrokerBuilder::any().set("QUEEN_EPHEMERAL_IMPLICIT_IDLE_S", 1).start();
    let queue = broker.queue("visitors");
    queue.configure(json!({"policy": "dropOldest"}));
    let visit = |group| queue.get(&queue.pop_target(&format!("group={group}&autoAck=true")));
    for group in 0..GROUPS_MAX {
        visit(group).expect(200);
    }
    // This creates a partition, and thus a cursor for each group.
    queue.push(&numbers(0..1));
    eventually("a further group is admitted", || visit(GROUPS_MAX).status == 200);
    assert!(broker.sample(DELETED_CURSORS) >= 1.0);
    let text = "removed the abandoned cursors";
    eventually(text, || broker.output().contains(text));
}

#[test]
fn group_that_acks_is_named_until_a_policy_expires_it() {
    let Cluster { brokers, .. } = &cluster();
    let queue = brokers[0].queue_named("rooms");
    queue.configure(json!({"maxLength": 10}));
    queue.pop("partition=lobby&group=stopped");
    queue.push_to("lobby", &numbers(0..10));
    let cause = r#"Partition "lobby" holds 10 of the messages, and waits for group "stopped"."#;
    for broker in brokers {
        let body = broker.queue_named("rooms").try_push(Some("lobby"), &numbers(0..1)).expect(429);
        let error = body["error"].as_str().unwrap();
        assert!(error.contains(cause) && error.contains("groupExpiresMs"), "{error}");
        eventually("the attention list names the group", || {
            let item =
                broker.client().get("/api/v1/activity/attention").expect(200)["items"][0].take();
            item["cause"].as_str().is_some_and(|it| it.contains(cause))
                && item["remedy"].to_string().contains("groupExpiresMs")
        });
    }

    let policy = json!({"pattern": "^rooms$", "definition": {"groupExpiresMs": 100}});
    brokers[1].put_policy("rooms", &policy).expect(200);
    eventually("the group expires", || queue.depth()["groups"] == json!([]));
    assert_eq!(queue.pop("partition=lobby&group=next&autoAck=true&batch=10").len(), 10);
    queue.push_to("lobby", &numbers(0..10));
}
