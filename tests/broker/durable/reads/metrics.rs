//! Durable message counters, and pagination of aggregate listings.

use serde_json::json;

use crate::durable::fixture::{Fixture, Queue, WAIT_TIMEOUT};
use crate::support::eventually_within;

#[test]
fn committed_messages_are_counted() {
    let fixture = Fixture::start();
    let mut client = fixture.broker.plain_client();
    let items = ["a", "b", "c", "a"].map(|id| json!({"queue": "q", "transactionId": id}));
    client.post("/api/v1/push", &json!({"items": items})).expect(201);
    client.get("/api/v1/pop/queue/q?batch=1&autoAck=true").expect(200);
    client.get("/api/v1/pop/queue/q?batch=1").expect(200);
    eventually_within(WAIT_TIMEOUT, "the counters are updated", || {
        let text = client.get("/metrics/prometheus").text();
        let counts = ["pushed_total 3", "popped_total 2", "settled_total 1"];
        counts.iter().all(|count| text.contains(&format!("queen_durable_{count}\n")))
    });
    assert_eq!(client.get("/metrics").json()["messages"]["pushed"], 3);
    eventually_within(WAIT_TIMEOUT, "a push rate is reported", || {
        client.post("/api/v1/push", &json!({"items": [{"queue": "q"}]}));
        let overview = client.get("/api/v1/resources/overview").json();
        overview["throughput"]["ingestedPerSecond"].as_f64() > Some(0.0)
    });
}

#[test]
fn partitions_and_namespaces_are_paged() {
    let queue = Queue::configured(json!({}));
    let name = queue.name.replace('.', "-");
    for (count, part) in [(3, "a"), (2, "b"), (1, "c")] {
        queue.push(part, &Vec::from_iter(0..count));
        queue.post("configure", &json!({"queue": format!("{name}-{part}.task")})).expect(200);
    }
    let second = |listing: &str, query: &str| {
        let page = queue.get(&format!("resources/{listing}?limit=1&offset=1&{query}")).expect(200);
        assert_eq!(page[listing].as_array().map(Vec::len), Some(1));
        page[listing][0].clone()
    };
    assert_eq!(second("partitions", &format!("queue={}", queue.name))["partition"], "b");
    assert_eq!(second("namespaces", &format!("after={name}-"))["namespace"], format!("{name}-b"));
}
