//! The HTTP surface of message TTLs, queue and group expiry, and policies. The timing rules are
//! tested on a simulated clock, in `tests/simulation/mesh/expiry`.

use std::time::Duration;

use serde_json::{Value, json};

use crate::support::queue::numbers;
use crate::support::{
    Broker, BrokerBuilder, Queue, Response, each_builder, each_setup, eventually_within,
};

const TIMEOUT: Duration = Duration::from_secs(30);

/// Sends a request for `queue` with further JSON `members`.
fn post(queue: &Queue, route: &str, members: &str) -> Response {
    let body = format!(r#"{{"queue":"{}",{members}}}"#, queue.name);
    queue.post_raw(&format!("/api/v1/ephemeral/{route}"), body.as_bytes())
}

/// Pops messages and returns `expiresAt` minus the rounded `createdAt` of each.
fn pop_lifetimes_ms(queue: &Queue) -> Vec<Option<i64>> {
    let ms =
        |time: &Value| Some(time.as_str()?.parse::<jiff::Timestamp>().unwrap().as_millisecond());
    let body = queue.get(&queue.pop_target("batch=9")).expect(200);
    let lifetime = |message: &Value| {
        Some(
            ms(message.get("expiresAt").unwrap())? - ms(&message["createdAt"]).unwrap() / 100 * 100,
        )
    };
    body["messages"].as_array().unwrap().iter().map(lifetime).collect()
}

#[test]
fn message_ttl_overrides_request_ttl() {
    each_setup(|broker| {
        let queue = broker.queue("message-ttl");
        let members = r#""ttlSeconds":600,"messages":[{"payload":1,"createdAt":"2999-01-01"},
            {"payload":2,"ttlMs":4294967300},{"payload":3,"ttlSeconds":0},{"payload":4,"ttlMs":null}]"#;
        let pushed = post(&queue, "push", members).expect(201);
        assert_eq!(
            pop_lifetimes_ms(&queue),
            [Some(600_000), Some(4_294_967_300), None, Some(600_000)]
        );
        let first = &queue.get(&queue.pop_target("group=other")).expect(200)["messages"][0];
        assert_eq!(pushed, json!({"pushed": 4, "expiresAt": first["expiresAt"]}));
    });
}

#[test]
fn zero_ttl_reaches_only_parked_pops() {
    each_setup(|broker| {
        let queue = broker.queue("zero-ttl");
        for partition in 0..4 {
            let members =
                format!(r#""partition":"{partition}","messages":[{{"payload":1,"ttlMs":0}}]"#);
            assert_eq!(post(&queue, "push", &members).expect(201)["expired"], 1);
            let mut parked = queue.park(broker.client(), "autoAck=true");
            assert_eq!(post(&queue, "push", &members).expect(201).get("expired"), None);
            assert_eq!(parked.message().payload, 1);
        }
        assert_eq!((queue.drops("ttl"), queue.held()), (4, (0, 0)));
    });
}

#[test]
fn invalid_values_change_nothing() {
    let broker = BrokerBuilder::any().start();
    let queue = broker.queue("invalid");
    queue.configure(json!({"ttlMs": 600_000}));
    let before = queue.row();
    let check = |route: &str, members: String, field: String, reason: &str| {
        let body = post(&queue, route, &members).expect(400);
        assert_eq!(
            [&body["code"], &body["reason"], &body["field"]],
            ["ephemeral_bad_request", reason, &field],
            "{members}"
        );
    };
    let not_integers = ["\"60000\"", "1.5", "5.0", "1e3", "true", "[]", "{}"]
        .map(|value| (value, "ttl_not_integer"));
    let out_of_range = [
        ("-1", "ttl_negative"),
        ("315360000001", "ttl_too_large"),
        ("6779303336614035452", "ttl_too_large"),
    ];
    let mut cases = vec![
        ("ttlMs", r#"1,"ttlSeconds":1"#, "ttl_conflict"),
        ("queueExpiresMs", "0", "queue_expires_too_small"),
        ("groupExpiresSeconds", "0", "group_expires_too_small"),
        ("onExpired", "\"drop\"", "option_not_on_class"),
        ("x-message-ttl", "1", "unknown_option"),
    ];
    for key in ["ttlMs", "ttlSeconds", "queueExpiresMs", "queueExpiresSeconds", "groupExpiresMs"] {
        cases.extend(
            not_integers.iter().chain(&out_of_range).map(|&(value, reason)| (key, value, reason)),
        );
    }
    for (key, value, reason) in cases {
        let member = format!(r#""{key}":{value}"#);
        check("configure", format!(r#""options":{{{member}}}"#), format!("options.{key}"), reason);
        if key.starts_with("ttl") {
            check(
                "push",
                format!(r#"{member},"messages":[{{"payload":1}}]"#),
                key.to_owned(),
                reason,
            );
            let members = format!(r#""messages":[{{"payload":1}},{{"payload":2,{member}}}]"#);
            check("push", members, format!("messages[1].{key}"), reason);
        }
    }
    assert_eq!(queue.row(), before);
}

#[test]
fn broker_settings_cap_ttls_and_expire_groups() {
    let builder = BrokerBuilder::any().set("QUEEN_EPHEMERAL_MAX_TTL_S", 600);
    let broker = builder.set("QUEEN_EPHEMERAL_GROUP_EXPIRES_MS", 50).start();
    let queue = broker.queue("settings");
    queue.pop("group=gone");
    eventually_within(TIMEOUT, "the group expires", || {
        broker.sample("queen_ephemeral_groups_expired_total") == 1.0
    });
    assert_eq!(queue.row().unwrap()["groups"], 0);
    post(&queue, "push", r#""messages":[{"payload":1},{"payload":2,"ttlSeconds":3600}]"#)
        .expect(201);
    assert_eq!(pop_lifetimes_ms(&queue), [None, Some(600_000)]);
    assert_eq!(queue.configure(json!({"ttlSeconds": 3600}))["effective"]["ttlSeconds"], 600);
}

#[test]
fn deleting_a_group_unblocks_the_queue() {
    each_setup(|broker| {
        let queue = broker.queue("abandoned-group");
        queue.configure(json!({"maxLength": 3}));
        queue.pop("group=gone");
        ["a", "b", "c"].iter().for_each(|partition| queue.push_to(partition, &numbers(0..1)));
        assert_eq!(queue.pop("group=live&batch=3&autoAck=true").len(), 3);
        queue.try_push(None, &numbers(0..1)).assert_error(429, "queue_full");
        let path = format!("/api/v1/ephemeral/queues/{}/groups/gone", queue.name);
        for deleted in [true, false] {
            assert_eq!(
                broker.client().delete(&path).expect(200),
                json!({"queue": queue.name, "group": "gone", "deleted": deleted})
            );
        }
        queue.push(&numbers(0..3));
    });
}

#[test]
fn ack_must_match_its_attempt() {
    each_setup(|broker| {
        let queue = broker.queue("attempts");
        queue.push(&numbers(0..1));
        let id = queue.pop_one("").id;
        for (attempts, outcome) in [(2, "unknown"), (1, "acked")] {
            let members = format!(r#""acks":[{{"id":"{id}","attempts":{attempts}}}]"#);
            assert_eq!(post(&queue, "ack", &members).expect(200)["results"][0]["outcome"], outcome);
        }
    });
}

#[test]
fn expires_policy_frees_abandoned_inboxes() {
    each_builder(|builder| {
        let broker = builder.set("QUEEN_EPHEMERAL_MAX_BYTES", 300).start();
        let mut inbox = broker.queue("inbox");
        let mut fill = |count: u64| {
            (0..count).for_each(|number| {
                inbox.name = format!("inbox.{number}");
                inbox.push_to("replies", &numbers(0..1));
            })
        };
        fill(300);
        let bystander = broker.queue("bystander");
        let error = bystander.try_push(None, &numbers(0..1)).expect(503).to_string();
        assert!(error.contains("expires policy") && error.contains("message TTL"), "{error}");
        broker
            .put_policy("inboxes", &json!({"pattern": "^inbox\\.", "definition": {"expires": 50}}))
            .expect(200);
        let wait_for = |count: f64| {
            eventually_within(TIMEOUT, "the inboxes expire", || {
                broker.sample("queen_queues_expired_total{class=\"ephemeral\"}") >= count
                    && broker.sample("queen_ephemeral_bytes") == 0.0
            })
        };
        wait_for(300.0);
        fill(10);
        wait_for(310.0);
        bystander.push(&numbers(0..1));
    });
}

fn put_ttl_policy(broker: &Broker, name: &str, class: &str, priority: i32, ttl_ms: u64) {
    let policy = json!({"name": name, "pattern": "^job", "class": class, "priority": priority, "definition": {"message-ttl": ttl_ms}});
    assert_eq!(broker.put_policy(name, &policy).expect(200), policy);
    assert_eq!(broker.client().get(&format!("/api/v1/policies/{name}")).expect(200), policy);
}

#[test]
fn highest_priority_policy_and_lower_value_win() {
    let broker = BrokerBuilder::any().start();
    let queues = ["job-declared", "job-implicit", "other-job"].map(|name| broker.queue(name));
    queues[0].configure(json!({"ttlMs": 500}));
    queues.iter().for_each(|queue| drop(queue.pop("")));
    let ttls =
        || json!(queues.each_ref().map(|queue| queue.row().unwrap()["options"]["ttlMs"].take()));
    put_ttl_policy(&broker, "low", "all", 0, 100);
    put_ttl_policy(&broker, "durable", "durable", 9, 1);
    assert_eq!(ttls(), json!([100, 100, null]));
    put_ttl_policy(&broker, "high", "ephemeral", 1, 900);
    assert_eq!(ttls(), json!([500, 900, null]));
    for (name, deleted) in [("high", true), ("low", true), ("low", false)] {
        let path = format!("/api/v1/policies/{name}");
        assert_eq!(broker.client().delete(&path).expect(200)["deleted"], deleted);
        broker.client().get(&path).assert_error(404, "policy_not_found");
    }
    assert_eq!(ttls(), json!([500, null, null]));
}

#[test]
fn invalid_policies_are_rejected() {
    let broker = BrokerBuilder::any().start();
    let valid = json!({"pattern": r"^(inbox|réponse)\.\w+\.[0-9a-f-]{36}$", "definition": {}});
    for (key, value, code) in [
        ("pattern", json!("("), "bad_request"),
        ("pattern", json!("(a{100}){100}"), "bad_request"),
        ("pattern", json!("\0"), "bad_request"),
        ("class", json!("quorum"), "bad_request"),
        ("name", json!("other"), "bad_request"),
        ("definition", json!({"expires": 0}), "queue_expires_too_small"),
        ("definition", json!({"groupExpiresMs": 0}), "group_expires_too_small"),
        ("definition", json!({"message-ttl": -1}), "ttl_negative"),
        ("definition", json!({"message-ttl": "5"}), "ttl_not_integer"),
        ("definition", json!({"max-length": 5}), "unknown_option"),
    ] {
        let mut policy = valid.clone();
        policy[key] = value;
        broker.put_policy("p", &policy).assert_error(400, code);
    }
    let policy = json!({"pattern": "", "priority": 99_999_999_999_u64, "definition": {}});
    let error = &broker.put_policy("p", &policy).expect(400)["error"];
    assert_eq!(error, "priority must be a whole number from -2147483648 to 2147483647");
    assert_eq!(broker.client().get("/api/v1/policies").expect(200), json!({"policies": []}));
    broker.put_policy("p", &valid).expect(200);
}
