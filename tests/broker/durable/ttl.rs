//! TTLs and expiry of durable queues, as clients see them. The engine's unit tests cover the exact
//! rules on a manual clock.

use crate::tenant::*;

fn item(id: &str, fields: Value) -> Value {
    with(json!({"queue": "q", "transactionId": id, "payload": id}), fields)
}

impl Tenant {
    #[track_caller]
    fn push_items(&self, items: Value) -> Value {
        self.post("push", json!({"items": items})).expect(201)
    }

    #[track_caller]
    fn wait_for(&self, path: &str, expected: Value) -> Value {
        eventually_within(WAIT_TIMEOUT, &format!("{path} has {expected}"), || {
            has_fields(&self.request("GET", path, "").json(), &expected)
        });
        self.request("GET", path, "").json()
    }

    #[track_caller]
    fn wait_for_queues(&self, names: &[&str]) {
        self.wait_for(
            "resources/queues",
            json!({"queues": Value::from_iter(names.iter().map(|name| json!({"name": name})))}),
        );
    }
}

fn select(fixture: &Fixture, query: &str) -> i64 {
    fixture.database.client().query_one(query, &[]).unwrap().get(0)
}

#[track_caller]
fn wait_for_checks(fixture: &Fixture) {
    eventually_within(WAIT_TIMEOUT, "all checks have run", || {
        select(fixture, "SELECT count(*) FROM queen.expiry_check") == 0
    });
}

#[test]
fn expiry_is_visible_and_survives_a_restart() {
    let mut fixture = start(&[]);
    let mut tenant = Tenant::on(&fixture.broker);
    tenant.configure(json!({"maxSize": 3}));
    tenant.pop("q", "");
    let pushed = tenant.push_items(json!([
        item("a", json!({})),
        item("b", json!({"ttlMs": 300})),
        item("c", json!({"ttlSeconds": 3600}))
    ]));
    assert_eq!(time(&pushed[1]["expiresAt"]).as_millisecond() % 100, 0);
    let row = json!({"data": "b", "offset": 1, "reason": "expired", "expiredAt": pushed[1]["expiresAt"],
        "ttlSource": "message", "originalTtlMs": 300, "attempts": 0, "deathCount": 1});
    for _ in 0..2 {
        tenant.restart(&mut fixture, &[]);
        tenant.wait_for("dlq?queue=q", json!({"messages": [row]}));
    }
    for (path, expected) in [
        (
            "resources/queues/q/depth",
            json!({"pending": 2, "partitions": [{"pending": 2}], "expired": {"dlq": 1}}),
        ),
        ("resources/partitions", json!({"partitions": [{"pending": 2}]})),
        ("consumer-groups", json!([{"totalLag": 2}])),
        ("consumer-groups/lagging?minLagSeconds=0", json!([{"offset_lag": 2}])),
    ] {
        assert_fields(&tenant.get(path), expected);
    }
    tenant.post("dlq/replay", json!({"queue": "q"})).expect(200);
    let expected = json!([{"data": "a", "expiresAt": null}, {"data": "c", "expiresAt": pushed[2]["expiresAt"]}, {"data": "b", "expiresAt": null}]);
    assert_fields(&tenant.pop("q", "leaseSeconds=1"), expected);
    tenant.configure(json!({"ttlMs": 0}));
    let all = tenant.wait_for("dlq?queue=q", json!({"total": 3}));
    assert_fields(
        &all["messages"][0],
        json!({"data": "b", "ttlSource": "queue", "deathCount": 2, "attempts": 1}),
    );
}

#[test]
fn group_that_starts_after_expired_messages_counts_the_later_ones() {
    let mut fixture = start(&[]);
    let mut tenant = Tenant::on(&fixture.broker);
    let items = |prefix: &str, count: usize, fields: Value| {
        Value::from_iter((0..count).map(|n| item(&format!("{prefix}{n}"), fields.clone())))
    };
    tenant.push_items(items("live", 1, json!({})));
    assert_fields(
        &tenant.pop("q", "consumerGroup=g&subscriptionMode=all"),
        json!([{"data": "live0"}]),
    );
    tenant.push_items(items("expired", 50, json!({"ttlMs": 1})));
    tenant.wait_for("dlq?queue=q", json!({"total": 50}));
    tenant.post("consumer-groups/g/queues/q/seek", json!({"toEnd": true})).expect(200);
    tenant.restart(&mut fixture, &[]);
    assert_eq!(tenant.pop("q", "consumerGroup=late&subscriptionMode=new"), json!([]));
    tenant.push_items(items("later", 20, json!({})));
    assert_fields(&tenant.get("resources/queues/q/depth"), json!({"pending": 20}));
    assert_fields(&tenant.get("consumer-groups"), json!([{"totalLag": 20}, {"totalLag": 20}]));
}

#[test]
fn first_group_that_starts_between_expired_messages_counts_the_later_ones() {
    let mut fixture = start(&[]);
    let mut tenant = Tenant::on(&fixture.broker);
    let expiring = |id| item(id, json!({"ttlMs": 1}));
    tenant.push_items(json!([item("a", json!({})), expiring("b"), expiring("c")]));
    tenant.wait_for("dlq?queue=q", json!({"total": 2}));
    tenant.push_items(json!([item("d", json!({})), expiring("e")]));
    tenant.wait_for("dlq?queue=q", json!({"total": 3}));
    let listed = tenant.get("messages?queue=q")["messages"].take();
    let live = listed.as_array().unwrap().iter().find(|it| it["transactionId"] == "d");
    let created_at = live.unwrap()["createdAt"].as_str().unwrap();
    tenant.restart(&mut fixture, &[]);
    let query = format!("consumerGroup=g&subscriptionFrom={created_at}");
    assert_eq!(tenant.pop("q/partition/other", &query), json!([]));
    tenant.wait_for("resources/queues/q/depth?group=g", json!({"pending": 1}));
    assert_fields(&tenant.pop("q", "consumerGroup=g&batch=9"), json!([{"data": "d"}]));
}

#[test]
fn dropped_message_is_listed_as_expired() {
    let tenant = Tenant::new();
    let wait_for_statuses = |statuses: &[&str]| {
        let messages = Value::from_iter(statuses.iter().map(|status| json!({"status": status})));
        tenant.wait_for("messages?queue=q", json!({"messages": messages}))
    };
    tenant.configure(json!({"onExpired": "drop"}));
    tenant.push_items(json!([
        item("a", json!({})),
        item("b", json!({"ttlMs": 0})),
        item("c", json!({}))
    ]));
    let list = wait_for_statuses(&["pending", "expired", "pending"]);
    let filtered = |status| {
        let list = tenant.get(&format!("messages?queue=q&status={status}"));
        column(&list["messages"], "data")
    };
    assert_eq!(filtered("pending"), ["c", "a"]);
    assert_eq!(filtered("expired"), ["b"]);

    for group in ["g", "h"] {
        let query = format!("consumerGroup={group}&subscriptionMode=all&leaseSeconds=3600");
        assert_eq!(column(&tenant.pop("q", &query), "data"), ["a", "c"]);
    }
    wait_for_statuses(&["processing", "expired", "processing"]);
    let partition_id = list["messages"][0]["partitionId"].as_str().unwrap();
    let group = json!({"status": "expired", "consumed": false, "leaseExpiresAt": null});
    assert_fields(
        &tenant.get(&format!("messages/{partition_id}/b")),
        json!({"status": "expired", "consumerGroups": [group, group]}),
    );

    // The leases can still complete the messages that expire now.
    tenant.push_items(json!([item("d", json!({}))]));
    tenant.configure(json!({"ttlMs": 0}));
    wait_for_statuses(&["expired", "processing", "expired", "processing"]);
}

#[test]
fn transactions_timers_and_the_spool_carry_ttls() {
    let fixture = start(&[("QUEEN_ENCRYPTION_KEY", &"ab".repeat(32))]);
    let tenant = Tenant::on(&fixture.broker);
    tenant.configure(
        json!({"onExpired": "forward", "expiredQueue": "late", "encryptionEnabled": true}),
    );
    let operation = item("a", json!({"type": "push", "ttlMs": 200, "payload": string_of(2 * MIB)}));
    let timer = with(schedule("b", 100), json!({"ttlMs": 200}));
    assert_eq!(
        tenant
            .post("transaction", json!({"operations": [operation], "timers": [timer]}))
            .expect(200)["success"],
        true
    );
    tenant.wait_for("resources/queues/q", json!({"expired": {"forwarded": 2}}));
    tenant.post("system/maintenance", json!({"enabled": true})).expect(200);
    assert_eq!(tenant.push_items(json!([item("c", json!({"ttlMs": 0}))]))[0]["status"], "buffered");
    tenant.post("system/maintenance", json!({"enabled": false})).expect(200);
    tenant.wait_for(
        "resources/queues/q",
        json!({"expired": {"forwarded": 3, "dlq": 0}, "totals": {"pending": 0}}),
    );
    assert!(
        column(&tenant.pop("late", ""), "data")
            == [string_of(2 * MIB), json!({"n": 1}), json!("c")]
    );
    assert_eq!(tenant.push_items(json!([item("a", json!({}))]))[0]["status"], "duplicate");
}

#[test]
fn zero_ttl_reaches_a_pop_waiting_at_another_broker() {
    let tenant = Tenant::new();
    tenant.configure(json!({"ttlSeconds": 0}));
    thread::scope(|scope| {
        let popped = scope.spawn(|| tenant.pop("q", "wait=true&timeout=50000"));
        tenant.wait_for("resources/queues/q", json!({"waiting": 1}));
        tenant.push_items(json!([item("a", json!({}))]));
        assert_eq!(column(&popped.join().unwrap(), "data"), ["a"]);
    });
}

#[test]
fn conflation_delivers_the_newest_live_message() {
    let tenant = Tenant::new();
    tenant.push_items(json!([
        item("a", json!({})),
        item("b", json!({})),
        item("c", json!({"ttlMs": 0}))
    ]));
    assert_eq!(
        column(&tenant.pop("q", "consumerGroup=g&subscriptionMode=all&conflation=true"), "data"),
        ["b"]
    );
}

#[test]
#[ignore = "slow"]
fn new_limits_reach_every_cold_partition() {
    let mut fixture = start(&[]);
    let mut tenant = Tenant::on(&fixture.broker);
    tenant.push_items(numbered(2_500, |id| item(id, json!({"partition": id}))));
    tenant.push_items(json!([item("newest", json!({}))]));
    tenant.restart(&mut fixture, &[]);
    tenant.configure(json!({"maxSize": 2_400, "overflow": "dropOldest"}));
    let dropped = tenant.wait_for("dlq?queue=q&limit=200", json!({"total": 101}));
    assert!(!column(&dropped["messages"], "data").contains(&json!("newest")));
    tenant.configure(json!({"ttlMs": 1, "onExpired": "drop"}));
    tenant.restart(&mut fixture, &[]);
    tenant.wait_for(
        "resources/queues/q?limit=1",
        json!({"expired": {"dlq": 101, "dropped": 2_400}, "totals": {"pending": 0}}),
    );
}

#[test]
fn seek_does_not_postpone_expiry() {
    let fixture = start(&[]);
    let tenant = Tenant::on(&fixture.broker);
    let seek = || tenant.post("consumer-groups/g/queues/q/seek", json!({"offset": 0})).expect(200);
    let pop = |query| tenant.pop("q", &format!("consumerGroup=g&subscriptionMode=all&{query}"));
    let pause = || crate::support::poll::sleep(std::time::Duration::from_secs(1));
    tenant.push_items(json!([item("a", json!({}))]));
    pop("autoAck=true");
    tenant.configure(json!({"ttlMs": 100}));
    pause();
    seek();
    tenant.wait_for("resources/queues/q", json!({"totals": {"pending": 0}}));

    tenant.configure(json!({"ttlMs": null}));
    tenant.push_items(json!([item("b", json!({}))]));
    pop("leaseSeconds=3600");
    tenant.configure(json!({"queueExpiresMs": 300}));
    pause();
    seek();
    tenant.wait_for_queues(&[]);
}

#[test]
fn seek_does_not_make_expired_messages_pending() {
    let fixture = start(&[]);
    let tenant = Tenant::on(&fixture.broker);
    tenant
        .push_items(numbered(600, |id| item(id, json!({"ttlMs": id.ends_with('5').then_some(0)}))));
    wait_for_checks(&fixture);
    tenant.pop("q", "consumerGroup=g&subscriptionMode=all&autoAck=true&batch=1000");
    for (offset, pending) in [(0, 540), (100, 450)] {
        tenant.post("consumer-groups/g/queues/q/seek", json!({"offset": offset})).expect(200);
        wait_for_checks(&fixture);
        tenant.wait_for(
            "resources/queues/q",
            json!({"totals": {"pending": pending}, "expired": {"dlq": 60}}),
        );
    }
}

#[test]
fn rewound_group_gets_dead_letters_only_for_live_messages() {
    let fixture = start(&[]);
    for (method, path, body) in [
        ("POST", "g/queues/q/seek", r#"{"offset": 0}"#),
        ("DELETE", "g/queues/q?deleteMetadata=false", ""),
        ("DELETE", "g?deleteMetadata=false", ""),
    ] {
        let tenant = Tenant::on(&fixture.broker);
        let pop = || tenant.pop("q", "consumerGroup=g&subscriptionMode=all&autoAck=true");
        pop();
        tenant.push_items(json!([item("a", json!({})), item("b", json!({"ttlMs": 0}))]));
        pop();
        wait_for_checks(&fixture);
        let path = format!("consumer-groups/{path}");
        tenant.request(method, &path, body).expect(200);
        wait_for_checks(&fixture);
        tenant.wait_for("resources/queues/q", json!({"totals": {"pending": 1}}));
        tenant.configure(json!({"ttlMs": 0}));
        wait_for_checks(&fixture);
        let rows = &tenant.get("dlq?queue=q")["messages"];
        assert_eq!(column(rows, "data"), ["a", "b"], "{path}");
    }
}

#[test]
fn late_sweep_neither_revives_messages_nor_keeps_a_queue_full() {
    let fixture = start(&[("QUEEN_TTL_TICK_MS", "60000")]);
    let tenant = Tenant::on(&fixture.broker);
    let policy = json!({"pattern": "", "definition": {"message-ttl": 0}});
    tenant.configure(json!({}));
    tenant.request("PUT", "policies/p", policy).expect(200);
    tenant.wait_for("resources/queues/q", json!({"options": {"ttlMs": 0}}));
    tenant.push_items(json!([item("a", json!({}))]));
    tenant.delete("policies/p");
    tenant.wait_for("resources/queues/q", json!({"options": {"ttlMs": null}}));
    assert_eq!(tenant.pop("q", ""), json!([]));

    tenant.configure(json!({"maxSize": 2}));
    tenant.push_items(json!([item("b", json!({})), item("c", json!({"ttlMs": 200}))]));
    let push = json!({"items": [item("d", json!({"partition": "other"}))]});
    eventually_within(WAIT_TIMEOUT, "the expired message makes space", || {
        tenant.post("push", &push).status == 201
    });
}

#[test]
fn new_leader_continues_expiry() {
    let Cluster { brokers: [broker, follower], database } = start_cluster(Database::create(), &[]);
    let fixture = Fixture { broker, database };
    let tenant = Tenant::on(&follower);
    let pop = |queue, group| {
        let query = format!("consumerGroup={group}&subscriptionMode=all&leaseSeconds=3600");
        tenant.pop(queue, &query)
    };
    pop("q", "behind");
    tenant.push_items(json!([item("leased", json!({}))]));
    let leased = pop("q", "working")[0].take();
    for _ in 0..2 {
        tenant.push_items(numbered(2_500, |_| json!({"queue": "q", "payload": 1})));
    }
    let unused = json!({"queue": "unused", "options": {"queueExpiresMs": 3_000}});
    tenant.post("configure", unused).expect(200);
    tenant.configure(json!({"ttlMs": 1}));
    let count = |what| select(&fixture, &format!("SELECT {what} FROM queen.dead_letter"));
    eventually_within(WAIT_TIMEOUT, "expiry starts", || count("count(*)") > 0);
    fixture.broker.kill();

    eventually_within(WAIT_TIMEOUT, "the follower takes over", || {
        follower.plain_client().get("/health").json()["role"] == "leader"
            && tenant.request("GET", "pop/queue/none", "").status == 204
    });
    let ack = json!({"status": "completed", "consumerGroup": "working", "transactionId": "leased",
        "partitionId": leased["partitionId"], "leaseId": leased["leaseId"]});
    assert_fields(&tenant.post("ack", ack).expect(200), json!([{"success": true}]));
    tenant.wait_for_queues(&["q"]);
    tenant.wait_for(
        "resources/queues/q",
        json!({"expired": {"dlq": 10_001}, "totals": {"pending": 0}}),
    );
    assert_eq!(count("count(*)"), 10_001);
    assert_eq!(count("count(DISTINCT (group_name, message_offset))"), 10_001);
}

#[test]
#[ignore = "slow"]
fn queue_does_not_expire_while_a_lease_outlasts_a_restart() {
    let mut fixture = start(&[]);
    let mut tenant = Tenant::on(&fixture.broker);
    tenant.push_items(json!([item("a", json!({}))]));
    tenant.pop("q", "leaseSeconds=6");
    tenant.configure(json!({"queueExpiresMs": 100}));
    let unused = json!({"queue": "unused", "options": {"queueExpiresMs": 1_000}});
    tenant.post("configure", unused).expect(200);
    crate::support::data_dir::suspend(fixture.broker.pid());
    crate::support::poll::sleep(std::time::Duration::from_secs(6));
    tenant.restart(&mut fixture, &[]);
    tenant.wait_for_queues(&["q"]);
}

#[test]
fn queue_does_not_expire_while_pops_are_paused() {
    let fixture = start(&[]);
    let tenant = Tenant::on(&fixture.broker);
    let set_paused = |enabled: bool| {
        let body = json!({"enabled": enabled});
        tenant.post("system/maintenance/pop", body).expect(200)
    };
    set_paused(true);
    tenant.configure(json!({"queueExpiresMs": 200}));
    let due_us = || select(&fixture, "SELECT coalesce(max(due_us), 0) FROM queen.expiry_check");
    let first_us = due_us();
    eventually_within(WAIT_TIMEOUT, "the expiry is postponed twice", || {
        due_us() >= first_us + 400_000
    });
    tenant.get("resources/queues/q");
    set_paused(false);
    tenant.wait_for_queues(&[]);
}

#[test]
fn only_consumers_keep_a_queue() {
    let mut fixture = start(&[]);
    let mut tenant = Tenant::on(&fixture.broker);
    let queues = ["leased", "ns.discovered", "polled", "q"];
    tenant.push_items(json!([
        item("a", json!({"queue": "leased"})),
        item("dead", json!({"ttlMs": 0, "partition": "p"}))
    ]));
    tenant.pop("leased", "leaseSeconds=3600");
    tenant.wait_for("dlq", json!({"total": 1}));
    tenant.restart(&mut fixture, &[]);
    let polls = ["pop?namespace=ns&", "pop/queue/polled?"].map(|target| {
        let mut client = fixture.broker.plain_client().with_header("x-queen-tenant", &tenant.id);
        client.send("GET", &format!("/api/v1/{target}wait=true&timeout=200000"), None);
        client
    });
    eventually_within(WAIT_TIMEOUT, "both pops wait", || {
        fixture.broker.sample(r#"queen_parked_long_polls{queue="*"}"#) == 2.0
    });
    for queue in queues {
        tenant
            .post("configure", json!({"queue": queue, "options": {"queueExpiresMs": 300}}))
            .expect(200);
    }
    eventually_within(WAIT_TIMEOUT, "a push creates the queue again", || {
        tenant.push_items(json!([item("dead", json!({"partition": "p"}))]))[0]["status"] == "queued"
    });
    tenant.wait_for_queues(&queues);
    drop(polls);
    tenant.wait_for_queues(&["leased", "q"]);
    assert_fields(
        &tenant.get("dlq?queue=q"),
        json!({"messages": [{"data": "dead", "partition": "p"}]}),
    );
    assert_eq!(tenant.post("dlq/replay", json!({"queue": "q"})).expect(200)["moved"], 1);
    assert_eq!(column(&tenant.pop("q", ""), "partition"), ["p", "p"]);
}

#[test]
fn policies_apply_to_existing_and_future_queues() {
    let tenant = Tenant::new();
    let set = |pattern: &str, definition: Value| {
        tenant
            .request(
                "PUT",
                "policies/p",
                json!({"pattern": pattern, "class": "durable", "definition": definition}),
            )
            .expect(200)
    };
    tenant.configure(json!({"ttlMs": HOUR_MS}));
    tenant.push_items(json!([item("a", json!({})), item("b", json!({"queue": "other"}))]));
    set("^q", json!({"message-ttl": 100}));
    tenant
        .wait_for("resources/queues/q", json!({"options": {"ttlMs": 100}, "expired": {"dlq": 1}}));
    assert!(
        tenant.push_items(json!([item("c", json!({"queue": "q2"}))]))[0]["expiresAt"].is_string()
    );
    set("^q2", json!({"expires": 100}));
    tenant.wait_for_queues(&["other", "q"]);
    assert_eq!(tenant.get("resources/queues/q")["options"]["ttlMs"], HOUR_MS);
}

#[test]
fn policy_expires_the_groups_of_a_queue_that_was_only_popped() {
    let fixture = start(&[]);
    let tenant = Tenant::on(&fixture.broker);
    let wait_for_expiry = || {
        eventually_within(WAIT_TIMEOUT, "only the unmatched group remains", || {
            select(&fixture, "SELECT count(*) FROM queen.durable_group") == 1
        });
        tenant.wait_for_queues(&[]);
    };
    tenant.pop("unmatched", "");
    for group in ["g", "h"] {
        tenant.pop("inbox.earlier", &format!("consumerGroup={group}"));
    }
    let policy = json!({"pattern": "^inbox", "definition": {"expires": 100}});
    tenant.request("PUT", "policies/p", policy).expect(200);
    wait_for_expiry();
    for start in ["subscriptionMode=new", "subscriptionFrom=2020-01-01T00:00:00Z"] {
        tenant.pop("inbox.later", &format!("consumerGroup=g&{start}"));
        wait_for_expiry();
    }
}

#[test]
fn integer_above_64_bits_is_too_large() {
    let body = r#"{"queue": "q", "options": {"ttlMs": 100000000000000000000}}"#;
    let error = Tenant::new().post("configure", body).expect(400);
    assert_eq!(error["code"], "ttl_too_large");
}

#[test]
fn invalid_values_change_nothing() {
    let tenant = Tenant::new();
    for (fields, code, field) in [
        (json!({"ttlMs": -1}), "ttl_negative", "ttlMs"),
        (json!({"ttlMs": "60000"}), "ttl_not_integer", "ttlMs"),
        (json!({"ttlSeconds": 5.0}), "ttl_not_integer", "ttlSeconds"),
        (json!({"ttlMs": 6_779_303_336_614_035_452_u64}), "ttl_too_large", "ttlMs"),
        (json!({"ttlMs": 1, "ttlSeconds": 1}), "ttl_conflict", "ttlMs"),
        (json!({"queueExpiresMs": 0}), "queue_expires_too_small", "queueExpiresMs"),
        (json!({"onExpired": "trash"}), "on_expired_unknown", "onExpired"),
        (json!({"onExpired": "forward"}), "expired_queue_required", "expiredQueue"),
        (
            json!({"onExpired": "dlq", "expiredQueue": "r"}),
            "expired_queue_not_allowed",
            "expiredQueue",
        ),
        (
            json!({"onExpired": "forward", "expiredQueue": "q"}),
            "expired_queue_self",
            "expiredQueue",
        ),
        (json!({"x-message-ttl": 1}), "unknown_option", "x-message-ttl"),
    ] {
        let error = tenant.post("configure", json!({"queue": "q", "options": fields})).expect(400);
        assert_fields(&error, json!({"code": code, "field": format!("options.{field}")}));
        if field.starts_with("ttl") {
            let error = tenant
                .post("push", json!({"items": [item("a", json!({})), item("b", fields)]}))
                .expect(400);
            assert_fields(&error, json!({"code": code, "field": format!("items[1].{field}")}));
        }
    }
    tenant.wait_for_queues(&[]);
}

#[test]
fn amqp_names_get_an_error_with_our_option() {
    let tenant = crate::tenant::Tenant::new();
    let names =
        [("x-message-ttl", "ttlMs"), ("expiration", "ttlMs"), ("x-expires", "queueExpiresMs")];
    for (name, option) in names {
        for (path, body) in [
            ("configure", json!({"queue": "q", "options": {name: 1}})),
            ("configure", json!({"queue": "q", name: 1})),
            ("ephemeral/configure", json!({"queue": "q", "options": {name: 1}})),
            ("push", json!({"items": [{"queue": "q", "payload": 1, name: 1}]})),
            ("ephemeral/push", json!({"queue": "q", "messages": [{"payload": 1, name: 1}]})),
        ] {
            let error = tenant.post(path, body).expect(400)["error"].take();
            assert!(error.as_str().unwrap().contains(&format!("use {option}")), "{path}: {error}");
        }
    }
}
