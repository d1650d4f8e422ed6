//! A group that pops by namespace or task counts in a matching queue before it has joined it.

use crate::tenant::*;

const SETTINGS: &[(&str, &str)] = &[("RETENTION_INTERVAL", "100"), ("PARTITION_CLEANUP_DAYS", "1")];
const OTHER: &str = "consumerGroup=other&subscriptionMode=all&autoAck=true&batch=99";

/// Creates a queue with retention, and ten messages that the group `other` consumes.
fn fill_and_consume(tenant: &Tenant, queue: &str) {
    let options = json!({"retentionEnabled": true, "retentionSeconds": 1, "dedupWindowSeconds": 0});
    tenant.post("configure", json!({"queue": queue, "options": options})).expect(200);
    let items = numbered(10, |id| json!({"queue": queue, "payload": id}));
    tenant.post("push", json!({"items": items})).expect(201);
    assert_eq!(column(&tenant.pop(queue, OTHER), "data").len(), 10);
}

#[track_caller]
fn pop_count(tenant: &Tenant, query: &str) -> usize {
    let response = tenant.request("GET", &format!("pop?{query}&autoAck=true&batch=99"), "");
    if response.status == 204 { 0 } else { column(&response.expect(200)["messages"], "data").len() }
}

#[track_caller]
fn wait_for_fields(tenant: &Tenant, path: &str, expected: Value) {
    eventually_within(WAIT_TIMEOUT, &format!("{path} has {expected}"), || {
        has_fields(&tenant.get(path), &expected)
    });
}

#[test]
fn retention_and_idle_partitions_wait_for_an_absent_group() {
    let mut fixture = start(SETTINGS);
    let mut tenant = Tenant::on(&fixture.broker);
    let pops = [
        ("a.x", "namespace=a&consumerGroup=g&subscriptionMode=new"),
        ("b.x", "namespace=b&task=x&consumerGroup=g&subscriptionMode=all"),
        ("c.y", "task=y"),
    ];
    for (queue, query) in pops {
        assert_eq!(pop_count(&tenant, query), 0);
        fill_and_consume(&tenant, queue);
    }
    // Retention and the search for idle partitions reach this queue last.
    fill_and_consume(&tenant, "b.unmatched");
    fixture.broker.kill();
    fixture.database.execute(
        "UPDATE queen.durable_segment SET created_us = created_us - 200000000000;
         UPDATE queen.durable_cursor SET settled_us = settled_us - 200000000000",
    );
    fixture.broker = start_broker(&fixture.database, SETTINGS);
    tenant.brokers = vec![fixture.broker.address()];
    wait_for_fields(&tenant, "resources/queues/b.unmatched", json!({"partitions": []}));
    for (queue, query) in pops {
        assert_eq!(pop_count(&tenant, query), 10, "{queue}");
        wait_for_fields(
            &tenant,
            &format!("messages?queue={queue}&from=2000-01-01"),
            json!({"total": 0}),
        );
    }
}

#[test]
fn absent_group_is_counted_listed_and_deleted() {
    let tenant = Tenant::new();
    assert_eq!(pop_count(&tenant, "namespace=n&consumerGroup=away"), 0);
    for queue in ["n.a", "n.b"] {
        fill_and_consume(&tenant, queue);
    }
    let pending = |queue: &str, count: u64| {
        let path = format!("resources/queues/{queue}");
        wait_for_fields(&tenant, &format!("{path}/depth"), json!({"pending": count}));
        wait_for_fields(&tenant, &path, json!({"partitions": [{"stats": {"pending": count}}]}));
    };
    pending("n.a", 10);
    let group = |queue, name, lag| json!({"queueName": queue, "name": name, "totalLag": lag});
    let all = [("n.a", "away", 10), ("n.a", "other", 0), ("n.b", "away", 10), ("n.b", "other", 0)];
    let all = all.map(|(queue, name, lag)| group(queue, name, lag));
    assert_fields(&tenant.get("consumer-groups"), json!(all));
    for (offset, expected) in all.iter().enumerate() {
        let page = tenant.get(&format!("consumer-groups?limit=1&offset={offset}"));
        assert_fields(&page, json!([expected]));
    }
    let detail = tenant.get("consumer-groups/away/queues/n.a");
    assert_fields(&detail, json!({"blocking": {"offset": 0}}));
    assert_fields(&tenant.get("consumer-groups/away"), json!({"n.a": {}, "n.b": {}}));
    let lagging = json!({"consumer_group": "away", "offset_lag": 10});
    wait_for_fields(&tenant, "consumer-groups/lagging?minLagSeconds=0", json!([lagging, lagging]));
    assert_eq!(tenant.get("messages?queue=n.a&status=pending")["total"], 10);

    assert_eq!(tenant.delete("consumer-groups/away/queues/n.a")["deleted"], true);
    pending("n.a", 0);
    pending("n.b", 10);
    assert_eq!(tenant.delete("consumer-groups/away")["deleted"], true);
    pending("n.b", 0);
    wait_for_fields(&tenant, "consumer-groups", json!([all[1], all[3]]));
    assert_eq!(tenant.delete("consumer-groups/away")["deleted"], false);
}
