//! Validation and encoding of queue, partition and group names.

use serde_json::json;

use crate::support::{each_setup, encode, unique};

#[test]
fn any_printable_name_works_everywhere() {
    each_setup(|broker| {
        let odd = [
            "a b",
            "reply/42",
            "q?x=1&y#z",
            "100%",
            "a+b",
            "caf\u{e9} \u{1f600}",
            "::",
            "quote\"back\\slash",
            "\u{7f}",
            "%2F",
            "..",
        ];
        for name in odd {
            let queue = broker.queue_named(&unique(name));
            let group = format!("g {name}");
            queue.push_to(name, &[json!(name)]);
            let query = format!("partition={}&group={}", encode(name), encode(&group));
            let message = queue.pop_one(&query);
            assert_eq!(message.partition, name);
            queue.ack(Some(&group), std::slice::from_ref(&message));
            assert_eq!(queue.group(&group)["pending"], 0);
            assert_eq!(queue.row().expect("listed")["queue"], queue.name);
            queue.configure(json!({}));
            assert_eq!(queue.delete(), (true, true));
        }
    });
}

#[test]
fn plus_decodes_to_space_only_in_query() {
    each_setup(|broker| {
        let name = unique("plus sign");
        let queue = broker.queue_named(&name);
        queue.push(&[json!(1)]);
        let plus = name.replace(' ', "+");
        let target = format!("/api/v1/ephemeral/pop?queue={plus}&autoAck=true");
        let body = queue.get(&target).expect(200);
        assert_eq!(body["queue"], name);
        assert_eq!(body["messages"][0]["payload"], 1);
        let target = format!("/api/v1/ephemeral/queues/{plus}/depth");
        queue.get(&target).assert_error(404, "ephemeral_queue_not_found");
    });
}

#[test]
fn path_is_decoded_once() {
    each_setup(|broker| {
        let name = unique("twice%2Fencoded");
        let queue = broker.queue_named(&name);
        queue.push(&[json!(1)]);
        assert_eq!(queue.depth()["queue"], name);
    });
}

#[test]
fn query_keys_may_be_encoded_and_unordered() {
    each_setup(|broker| {
        let queue = broker.queue("key-order");
        queue.push(&[json!(1), json!(2)]);
        let name = encode(&queue.name);
        let target = format!("/api/v1/ephemeral/pop?autoAck=true&b%61tch=2&queue={name}");
        let body = queue.get(&target).expect(200);
        assert_eq!(body["messages"].as_array().unwrap().len(), 2);
    });
}

#[test]
fn name_length_is_limited_in_bytes() {
    each_setup(|broker| {
        let fits = broker.queue_named(&format!("{}{}", unique("long"), "x".repeat(480)));
        assert!(fits.name.len() <= 512);
        fits.push(&[json!(1)]);
        fits.delete();
        for name in ["x".repeat(513), "\u{e9}".repeat(257), String::new()] {
            let queue = broker.queue_named(&name);
            let assert_rejected = |response: crate::support::Response| {
                response.assert_error(400, "ephemeral_bad_request");
            };
            assert_rejected(queue.try_push(None, &[json!(1)]));
            assert_rejected(queue.get(&queue.pop_target("")));
            assert_rejected(queue.try_configure(json!({})));
            assert_rejected(queue.post("/api/v1/ephemeral/reset", &json!({"queue": name})));
            let ack = json!({"queue": name, "acks": []});
            assert_rejected(queue.post("/api/v1/ephemeral/ack", &ack));
        }
    });
}

#[test]
fn empty_path_name_returns_400() {
    each_setup(|broker| {
        let mut client = broker.client();
        for (method, target) in
            [("DELETE", "/api/v1/ephemeral/queue/"), ("GET", "/api/v1/ephemeral/queues//depth")]
        {
            let response = client.request(method, target, None);
            response.assert_error(400, "ephemeral_bad_request");
            assert!(response.text().contains("empty"), "{}", response.text());
        }
    });
}

#[test]
fn control_characters_are_rejected_in_every_name() {
    each_setup(|broker| {
        let queue = broker.queue("control");
        let bad = "a\u{1f}b";
        let response = queue.try_push(Some(bad), &[json!(1)]);
        response.assert_error(400, "ephemeral_bad_request");
        for query in ["partition=a%00b", "group=a%0Ab", "group=%1F"] {
            let response = queue.get(&queue.pop_target(query));
            response.assert_error(400, "ephemeral_bad_request");
        }
        let response = broker.client().delete("/api/v1/ephemeral/queue/a%00b");
        response.assert_error(400, "ephemeral_bad_request");
    });
}

#[test]
fn malformed_escapes_are_rejected() {
    each_setup(|broker| {
        for target in [
            "/api/v1/ephemeral/pop?queue=a%",
            "/api/v1/ephemeral/pop?queue=a%2",
            "/api/v1/ephemeral/pop?queue=a%zz",
            "/api/v1/ephemeral/pop?queue=%ff%fe",
            "/api/v1/ephemeral/queues/%C3/depth",
        ] {
            assert_eq!(broker.client().get(target).status, 400, "{target}");
        }
    });
}
