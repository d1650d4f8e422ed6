//! The log lines of administrative changes.

use serde_json::{Value, json};

use crate::support::queue::name_with_owners;
use crate::support::token::{SECRET, bearer};
use crate::support::{Broker, BrokerBuilder, Cluster, eventually};

const CONFIGURE: &str = "/api/v1/ephemeral/configure";

/// Waits for `count` lines, and checks that there are no more.
#[track_caller]
fn audit_lines(broker: &Broker, count: usize) -> Vec<String> {
    let mut lines = Vec::new();
    eventually("the changes are logged", || {
        lines = broker.output().lines().map(str::to_owned).collect();
        lines.retain(|line| line.contains("administrative change"));
        lines.len() >= count
    });
    assert_eq!(lines.len(), count, "{lines:#?}");
    lines
}

#[test]
fn line_names_the_caller_and_cannot_be_forged() {
    let subject = "ada\" result=500\nadministrative change\u{1b}[2J";
    let tenant = "018f4d3e-2b7c-7e0f-9d6e-0a1b2c3d4e5f";
    let body = "{\"queue\":\n\"q\"}";
    for is_json in [false, true] {
        let builder = BrokerBuilder::any().set("JWT_ENABLED", "on").set("JWT_SECRET", SECRET);
        let builder = builder.set("QUEEN_TENANCY_HEADER", "on").set("QUEEN_LOG_JSON", is_json);
        let broker = builder.start();
        broker.plain_client().post(CONFIGURE, &json!({})).expect(401);
        let admin = broker.plain_client().with_header("authorization", &bearer("admin", subject));
        let mut admin = admin.with_header("x-queen-tenant", tenant);
        let address = admin.stream().local_addr().unwrap();
        let push = json!({"queue": "q", "messages": [{"payload": "confidential"}]});
        admin.post("/api/v1/ephemeral/push", &push).expect(201);
        admin.post_raw("/api/v1/ephemeral/reset", body.as_bytes()).expect(200);
        admin.post(CONFIGURE, &push).expect(400);

        let lines = audit_lines(&broker, 2);
        assert!(!lines[1].contains("confidential"), "{lines:?}");
        let request = "POST /api/v1/ephemeral/reset";
        if is_json {
            let line: Value = serde_json::from_str(&lines[0]).unwrap();
            let expected = json!({"subject": subject, "tenant": tenant, "address": address,
                "result": "200", "request": request, "body": body});
            assert!(crate::tenant::has_fields(&line, &expected), "{line}");
        } else {
            let expected = format!(
                "subject={subject:?} tenant={tenant} address={address} result=200 \
                 request={request:?} body={body:?}"
            );
            assert!(lines[0].ends_with(&expected), "{lines:?}");
        }
    }
}

#[test]
fn change_is_logged_once_by_the_broker_that_receives_it() {
    let cluster = Cluster::<2>::start();
    let [leader, follower] = &cluster.brokers;
    let queue = name_with_owners(1, 2, 2);
    let remote = json!({"queue": queue, "options": {}}).to_string();
    let large = " ".repeat(1 << 20) + &remote;
    let changes = [
        ("POST", CONFIGURE, &*remote),
        ("POST", CONFIGURE, &*large),
        ("POST", "/api/v1/configure", r#"{"queue":"q","options":{}}"#),
        ("DELETE", "/api/v1/dlq?queue=q", ""),
        ("DELETE", "/api/v1/resources/queues/q", ""),
        ("POST", "/api/v1/system/ephemeral", r#"{"enabled":true}"#),
    ];
    for broker in [follower, leader] {
        let mut client = broker.plain_client();
        for (index, (method, target, body)) in changes.into_iter().enumerate() {
            let status = client.request(method, target, Some(body.as_bytes())).status;
            let line = &audit_lines(broker, index + 1)[index];
            let expected = format!("result={status} request=\"{method} {target}\"");
            assert!(status < 300 && line.contains(&expected) && line.len() < 20_000, "{line}");
            assert!(target != CONFIGURE || line.contains(&queue), "{line}");
        }
    }

    // The client resets its connection before the follower has read the request.
    let mut client = follower.plain_client();
    let address = client.stream().local_addr().unwrap();
    leader.while_stopped(|| {
        follower.while_stopped(|| {
            client.send("DELETE", "/api/v1/resources/queues/q", None);
            client.reset();
        });
        let line = &audit_lines(follower, changes.len() + 1)[changes.len()];
        assert!(line.contains(&format!("address={address} result=unknown")), "{line}");
    });
    follower.terminate();
    audit_lines(follower, changes.len() + 1);
    audit_lines(leader, changes.len());
}
