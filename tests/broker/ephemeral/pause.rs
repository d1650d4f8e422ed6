//! Pausing ephemeral queues. The flag is broker-wide, so each test starts its own broker.

use serde_json::json;

use crate::support::{Broker, Response, each_builder};

const PAUSE_PATH: &str = "/api/v1/system/ephemeral";

fn each_dedicated_broker(test: impl Fn(&Broker) + Sync) {
    each_builder(|builder| {
        test(&builder.start());
    });
}

#[track_caller]
fn assert_paused(response: &Response) {
    response.assert_error(503, "ephemeral_disabled");
    assert_eq!(response.header("retry-after"), Some("1"));
}

#[test]
fn get_and_post_return_same_state() {
    each_dedicated_broker(|broker| {
        let mut client = broker.client();
        let on = json!({"ephemeralEnabled": true, "mirrored": false});
        let off = json!({"ephemeralEnabled": false, "mirrored": false});
        assert_eq!(client.get(PAUSE_PATH).expect(200), on);
        let response = client.post(PAUSE_PATH, &json!({"enabled": false}));
        assert_eq!(response.expect(200), off);
        assert_eq!(client.get(PAUSE_PATH).expect(200), off);
        let response = client.post(PAUSE_PATH, &json!({"enabled": true}));
        assert_eq!(response.expect(200), on);
        assert_eq!(client.get(PAUSE_PATH).expect(200), on);
    });
}

#[test]
fn pause_rejects_requests_and_keeps_messages() {
    each_dedicated_broker(|broker| {
        let queue = broker.queue("paused");
        queue.configure(json!({}));
        queue.push(&[json!("kept")]);
        let mut client = broker.client();
        client.post(PAUSE_PATH, &json!({"enabled": false})).expect(200);
        assert_paused(&queue.try_push(None, &[json!(1)]));
        assert_paused(&queue.get(&queue.pop_target("")));
        assert_paused(&queue.get(&queue.pop_target("wait=true&timeout=5000")));
        assert_paused(&queue.try_configure(json!({})));
        assert_paused(&queue.try_depth(""));
        assert_paused(&queue.get("/api/v1/ephemeral/queues"));
        let named = json!({"queue": queue.name});
        assert_paused(&queue.post("/api/v1/ephemeral/reset", &named));
        let ack = json!({"queue": queue.name, "acks": [{"id": "e:1:p:1"}]});
        assert_paused(&queue.post("/api/v1/ephemeral/ack", &ack));
        let target = format!("/api/v1/ephemeral/queue/{}", queue.name);
        assert_paused(&client.delete(&target));
        assert_eq!(client.get("/health").status, 200);
        assert_eq!(client.get("/metrics/prometheus").status, 200);
        client.post(PAUSE_PATH, &json!({"enabled": true})).expect(200);
        assert_eq!(queue.pop_payloads(""), [json!("kept")]);
    });
}

#[test]
fn pause_rejects_parked_pops() {
    each_dedicated_broker(|broker| {
        let queue = broker.queue("paused-parked");
        let mut anywhere = queue.park(broker.client(), "group=g");
        let mut fixed = queue.park(broker.client(), "partition=p");
        let mut client = broker.client();
        client.post(PAUSE_PATH, &json!({"enabled": false})).expect(200);
        assert_paused(&anywhere.response());
        assert_paused(&fixed.response());
        client.post(PAUSE_PATH, &json!({"enabled": true})).expect(200);
        queue.push(&[json!(1)]);
        assert_eq!(queue.pop_payloads("group=g"), [json!(1)]);
        // The connection remains usable.
        assert_eq!(anywhere.client().get("/health").status, 200);
    });
}

#[test]
fn enabled_must_be_boolean() {
    each_dedicated_broker(|broker| {
        let mut client = broker.client();
        for body in [json!({}), json!({"enabled": "no"}), json!({"enabled": null})] {
            let response = client.post(PAUSE_PATH, &body);
            assert_eq!(response.status, 400, "{body}");
            assert_eq!(response.json()["error"], "enabled (boolean) is required");
        }
        assert_eq!(client.post(PAUSE_PATH, &json!([])).status, 400);
        assert_eq!(client.get(PAUSE_PATH).expect(200)["ephemeralEnabled"], true);
    });
}
