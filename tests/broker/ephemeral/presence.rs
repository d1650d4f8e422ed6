//! What clients and operators see of abandoned cursors and queues, through either of two brokers. The
//! timing rules are tested on a simulated clock, in `tests/simulation/mesh/presence.rs`.

use serde_json::json;

use crate::support::queue::numbers;
use crate::support::{Broker, Cluster, Database, eventually};

fn cluster() -> Cluster<2> {
    Cluster::start_on(Database::create(), |_, builder| {
        builder
            .set("QUEEN_EPHEMERAL_IMPLICIT_IDLE_S", 1)
            .set("QUEEN_EPHEMERAL_MAX_BYTES", 8 << 20)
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
    producer.configure(json!({"maxLength": 10}));
    producer.push(&numbers(0..5));
    cache.pop("group=old&autoAck=true&batch=1");
    let messages = cache.pop("group=new&batch=10");
    cache.ack(Some("new"), &messages);
    eventually("the old group gives way", || {
        producer.try_push(None, &numbers(0..10)).status == 201
    });
    assert_eq!(cache.drops("abandoned"), 4);
    assert_eq!(total(brokers, r#"queen_ephemeral_abandoned_total{kind="cursor"}"#), 1.0);

    for number in 0..20 {
        let progress = brokers[number % 2].queue("progress");
        let payloads = [json!("x".repeat(1 << 20))];
        eventually("unread queues give way", || progress.try_push(None, &payloads).status == 201);
    }
    eventually("each lost message is counted", || {
        total(brokers, r#"queen_ephemeral_dropped_total{cause="abandoned"}"#)
            == 4.0 + total(brokers, r#"queen_ephemeral_abandoned_total{kind="queue"}"#)
    });
    for text in ["removed the abandoned cursors", "deleted an abandoned implicit queue"] {
        eventually(text, || brokers.iter().any(|broker| broker.output().contains(text)));
    }
    assert_eq!(cache.pop("group=new&batch=10").len(), 10);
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
