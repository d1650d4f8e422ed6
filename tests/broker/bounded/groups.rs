//! The limit on the consumer groups of a durable queue, and pops that match many queues.

use crate::tenant::*;

#[test]
#[ignore = "slow"]
fn full_queue_rejects_only_new_groups() {
    let mut fixture = start(&[]);
    let mut tenant = Tenant::on(&fixture.broker);
    let items = ["n.full", "n.other"].map(|queue| json!({"queue": queue, "payload": 1}));
    tenant.post("push", json!({"items": items})).expect(201);
    tenant.pop("n.other", "wait=true&timeout=20000");
    // An earlier version may have stored more groups than the limit.
    let sql = "INSERT INTO queen.durable_group (id, tenant, queue, name, mode, created_us)
        SELECT 1000000 + n, tenant, name, 'g' || n, 'all', 0
        FROM queen.durable_queue, generate_series(1, 4097) AS n WHERE name = 'n.full'";
    fixture.database.client().batch_execute(sql).unwrap();
    tenant.restart(&mut fixture, &[]);

    let pop = |path: &str| tenant.request("GET", &format!("{path}&subscriptionMode=all"), "");
    let seek = |group: &str| {
        tenant.post(&format!("consumer-groups/{group}/queues/n.full/seek"), json!({"offset": 0}))
    };
    let by_namespace = "pop?namespace=n&consumerGroup=new";
    assert_eq!(column(&pop(by_namespace).expect(200)["messages"], "data"), [json!(1)]);
    for rejected in [
        pop(by_namespace),
        pop("pop/queue/n.full?consumerGroup=new"),
        pop("pop/queue/n.full/partition/Default?consumerGroup=new"),
        seek("new"),
    ] {
        assert_eq!(rejected.expect(403)["code"], "group_quota_exceeded");
    }
    pop("pop/queue/n.full?consumerGroup=g4097").expect(200);
    seek("g4097").expect(200);

    tenant.delete("consumer-groups/g1");
    seek("new").expect(403);
    tenant.delete("consumer-groups/g2");
    pop(by_namespace).expect(200);
    seek("another").expect(403);
}

#[test]
#[ignore = "slow"]
fn pop_by_label_reads_every_page_of_queues() {
    let mut fixture = start(&[]);
    let mut tenant = Tenant::on(&fixture.broker);
    let items = ["n.a.last", "n.t.last", "n.z.last", "other.t.last"]
        .map(|queue| json!({"queue": queue, "payload": queue}));
    tenant.post("push", json!({"items": items})).expect(201);
    tenant.pop("other.t.last", "wait=true&timeout=20000");
    let sql =
        "INSERT INTO queen.durable_queue (id, tenant, name, namespace, task, options, created_us)
        SELECT 1000000 + n, tenant, 'n.t.' || n, namespace, task, options, created_us
        FROM queen.durable_queue, generate_series(1, 1100) AS n WHERE name = 'n.t.last'";
    fixture.database.client().batch_execute(sql).unwrap();
    tenant.restart(&mut fixture, &[]);

    for (labels, expected) in [
        ("namespace=n&consumerGroup=a", &["n.a.last", "n.t.last", "n.z.last"][..]),
        ("namespace=n&task=t&consumerGroup=b", &["n.t.last"]),
        ("task=t&consumerGroup=c", &["n.t.last", "other.t.last"]),
    ] {
        let path = format!("pop?{labels}&subscriptionMode=all&batch=10&partitions=10");
        let mut received = Vec::new();
        while received.len() < expected.len() {
            received.extend(column(&tenant.get(&path)["messages"], "data"));
        }
        received.sort_by_key(Value::to_string);
        assert_eq!(received, expected);
        assert_eq!(tenant.request("GET", &path, "").status, 204);
    }
}

#[test]
#[ignore = "slow"]
fn request_loads_a_limited_number_of_groups() {
    let mut fixture = start(&[]);
    let mut tenant = Tenant::on(&fixture.broker);
    let push = |queues: u32, payload: &str| {
        let items = (0..queues).map(|n| json!({"queue": format!("q{n}"), "payload": payload}));
        json!({"items": Vec::from_iter(items)})
    };
    tenant.post("push", push(66, "first")).expect(201);
    tenant.pop("q65", "wait=true&timeout=20000");
    let sql = "INSERT INTO queen.durable_group (id, tenant, queue, name, mode, created_us)
        SELECT 1000000 + row_number() OVER (), tenant, name, 'g' || n, 'all', 0
        FROM queen.durable_queue, generate_series(1, 4096) AS n";
    fixture.database.client().batch_execute(sql).unwrap();
    tenant.restart(&mut fixture, &[]);

    let error = tenant.post("push", push(66, "rejected")).expect(400);
    assert!(error["error"].as_str().unwrap().contains("name fewer queues"), "{error}");
    tenant.post("push", push(10, "second")).expect(201);
    // The first load had no room for this queue. Its group exists, and so starts at the beginning.
    let popped = tenant.request("GET", "pop/queue/q9?consumerGroup=g4096&batch=9", "").expect(200);
    assert_eq!(column(&popped["messages"], "data"), [json!("first"), json!("second")]);
}
