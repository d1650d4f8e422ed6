//! A group that pops by namespace or task counts in a matching queue before it has popped from it.

use super::formats::database_sql;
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
fn retention_and_idle_partitions_wait_for_the_group() {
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
fn group_is_counted_listed_and_deleted() {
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

/// The queues on which a group is registered.
fn queues_of(tenant: &Tenant, group: &str) -> Vec<String> {
    let queues = tenant.get(&format!("consumer-groups/{group}"));
    queues.as_object().unwrap().keys().cloned().collect()
}

#[track_caller]
fn configure(tenant: &Tenant, queue: &str, options: Value) {
    tenant.post("configure", json!({"queue": queue, "options": options})).expect(200);
}

#[test]
fn expired_message_is_dead_lettered_for_the_group() {
    let mut fixture = start(&[]);
    let mut tenant = Tenant::on(&fixture.broker);
    configure(&tenant, "relabelled", json!({}));
    assert_eq!(pop_count(&tenant, "namespace=n&consumerGroup=away&subscriptionMode=new"), 0);
    tenant.restart(&mut fixture, &[]);
    for queue in ["configured", "relabelled"] {
        configure(&tenant, queue, json!({"namespace": "n"}));
    }
    for queue in ["configured", "relabelled", "n.pushed"] {
        tenant.pop(queue, OTHER);
        let item = json!({"queue": queue, "payload": 1, "ttlMs": 1});
        tenant.post("push", json!({"items": [item]})).expect(201);
        let path = format!("dlq?queue={queue}&consumerGroup=away");
        wait_for_fields(&tenant, &path, json!({"messages": [{"consumerGroup": "away"}]}));
    }
}

#[test]
fn max_size_counts_the_backlog_of_the_group() {
    let tenant = Tenant::new();
    assert_eq!(pop_count(&tenant, "task=t&consumerGroup=away"), 0);
    configure(&tenant, "n.t", json!({"maxSize": 10}));
    fill_and_consume(&tenant, "n.t");
    assert_eq!(tenant.post("push", push("n.t", "over")).json()["code"], "queue_full");
    assert_eq!(pop_count(&tenant, "task=t&consumerGroup=away"), 10);
    tenant.post("push", push("n.t", "over")).expect(201);
}

#[test]
fn group_gets_the_options_of_its_first_pop() {
    let tenant = Tenant::new();
    // Above 256 partitions, a worker stores the cursors.
    for (queue, partitions) in [("small", 2), ("large", 300)] {
        let items = numbered(partitions, |id| json!({"queue": queue, "partition": id}));
        tenant.post("push", json!({"items": items})).expect(201);
    }
    for query in ["all&subscriptionMode=all", "new&subscriptionMode=new&conflation=true"] {
        tenant.request("GET", &format!("pop?namespace=n&consumerGroup={query}"), "");
    }
    tenant.post("push", push("later", "old")).expect(201);
    for queue in ["small", "large", "later"] {
        configure(&tenant, queue, json!({"namespace": "n"}));
        tenant.post("push", push(queue, "m")).expect(201);
    }
    let rows = [("large", 301, 1), ("later", 2, 2), ("small", 3, 1)].map(|(queue, all, new)| {
        [
            json!({"queueName": queue, "name": "all", "totalLag": all, "conflation": false}),
            json!({"queueName": queue, "name": "new", "totalLag": new, "conflation": true}),
        ]
    });
    wait_for_fields(&tenant, "consumer-groups", json!(rows.as_flattened()));
}

#[test]
fn deleted_group_is_not_registered_again() {
    let tenant = Tenant::new();
    assert_eq!(pop_count(&tenant, "namespace=n&consumerGroup=away"), 0);
    configure(&tenant, "n.a", json!({}));
    tenant.delete("consumer-groups/away/queues/n.a");
    configure(&tenant, "n.a", json!({"task": "changed"}));
    tenant.post("push", push("n.b", "m")).expect(201);
    assert_eq!(queues_of(&tenant, "away"), ["n.b"]);

    // The leader loads the matching groups for this transaction, which then creates no queue.
    tenant.write(once("done"));
    let operations = json!({"operations": [push_op("n.c", "m")], "kv": [once("done")]});
    assert_eq!(tenant.post("transaction", operations).json()["success"], false);
    tenant.delete("consumer-groups/away");
    tenant.post("push", push("n.c", "m")).expect(201);
    assert_eq!(tenant.delete("consumer-groups/away")["deleted"], false);
}

#[test]
fn request_creates_queues_with_more_groups_than_one_load_reads() {
    let fixture = start(&[]);
    let tenant = Tenant::on(&fixture.broker);
    fixture.database.execute(&format!(
        "INSERT INTO queen.durable_discovery (tenant, group_name, namespace, task, since_us)
         SELECT '{}', n, 'n', '', 0 FROM generate_series(1, 4100) AS n",
        tenant.id
    ));
    tenant.pop("n.k00000", OTHER);
    let items = numbered(5, |name| json!({"queue": format!("n.{name}"), "payload": 1}));
    tenant.post("push", json!({"items": items})).expect(201);
    let sql = "SELECT count(*) FROM queen.durable_group GROUP BY queue";
    let rows = fixture.database.client().query(sql, &[]).unwrap();
    assert_eq!(Vec::from_iter(rows.iter().map(|row| row.get::<_, i64>(0))), [4_096; 5]);
}

#[test]
fn upgrade_registers_the_groups_that_had_yet_to_join() {
    const TENANT: &str = "00000000-0000-0000-0000-00000000000a";
    let database = Database::create();
    database.execute(&database_sql("schema_23"));
    // The queue `orders` has the namespace `shop` and the task `t`. All its messages are overdue.
    database.execute(&format!(
        r#"UPDATE queen.durable_queue SET options = options || '{{"message_ttl_ms": 1, "delay_s": 0}}'
           WHERE name = 'orders';
         INSERT INTO queen.durable_discovery VALUES
           ('{TENANT}', 'away', 'shop', '', 0, '{{}}', NULL), ('{TENANT}', 'away', '', 't', 0, '{{}}', '{{ord%}}'),
           ('{TENANT}', 'deleted', 'shop', '', 0, '{{5}}', NULL), ('{TENANT}', 'scoped', 'shop', '', 0, '{{}}', '{{x}}')"#
    ));
    // A message of the first queue expired before it had a group.
    database.execute(&format!(
        "UPDATE queen.durable_queue SET namespace = 'first' WHERE id = 1;
         INSERT INTO queen.durable_discovery VALUES ('{TENANT}', 'late', 'first', '', 0, '{{}}', NULL)"
    ));
    let checks = include_str!("../../formats/fixtures/schema_23/checks.jsonl");
    let header: Value = serde_json::from_str(checks.lines().next().unwrap()).unwrap();
    let settings = header["settings"].as_object().unwrap().iter();
    let settings = settings.map(|(name, value)| (name.as_str(), value.as_str().unwrap()));
    let fixture = start_on(database, &Vec::from_iter(settings));
    let tenant = Tenant { id: TENANT.to_owned(), ..Tenant::on(&fixture.broker) };
    eventually_within(WAIT_TIMEOUT, "the messages expire for the group", || {
        tenant.get("dlq?queue=orders&consumerGroup=away")["total"] != 0
    });
    assert_eq!(tenant.get("dlq?orphaned=true")["total"], 0);
    for group in ["deleted", "scoped"] {
        tenant.request("GET", &format!("consumer-groups/{group}/queues/orders"), "").expect(404);
    }
    tenant.pop("orders", OTHER);
    configure(&tenant, "shop.new", json!({}));
    assert_eq!(queues_of(&tenant, "away"), ["orders", "shop.new"]);
}
