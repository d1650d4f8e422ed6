//! The attention rules, and the routes while PostgreSQL or a broker is unavailable.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::{column, ephemeral_messages, poll, push_durable, push_ephemeral};
use crate::durable::fixture::{WAIT_TIMEOUT, wait_until_disconnected};
use crate::support::queue::metrics_sample;
use crate::support::session::calls::{Frame, WAIT};
use crate::support::{Database, Server, Session, eventually_within};
use crate::tenant::{Tenant, numbered, schedule, start, start_cluster, with};

const SETTINGS: &[(&str, &str)] = &[("QUEEN_STALL_MS", "1000")];

/// Each item as `kind queue`.
fn lines(list: &Value) -> Vec<String> {
    let pairs = column(&list["items"], "kind").into_iter().zip(column(&list["items"], "queue"));
    pairs.map(|(kind, queue)| format!("{kind} {queue}").trim_end().to_owned()).collect()
}

fn has_kind(list: &Value, kind: &str) -> bool {
    column(&list["items"], "kind").contains(&kind)
}

fn configure_ephemeral(tenant: &Tenant, queue: &str, options: Value) {
    let response = tenant.post("ephemeral/configure", json!({"queue": queue, "options": options}));
    assert!(response.status < 300, "{response:?}");
}

#[test]
fn first_response_names_the_problems_worst_first() {
    let cluster = start_cluster(Database::create(), SETTINGS);
    let [_leader, follower] = cluster.brokers;
    let tenant = Tenant::on(&follower);
    configure_ephemeral(&tenant, "full", json!({"maxLength": 20}));
    push_ephemeral(&tenant, "full", 20);
    tenant.post("ephemeral/push", ephemeral_messages("full", 3)).expect(429);
    for (queue, count) in [("idle.1", 11), ("idle.2", 12), ("idle.3", 13), ("failing", 1)] {
        push_durable(&tenant, queue, count);
    }
    let message = tenant.pop("failing", "batch=1")[0].take();
    let ack = json!({
        "partitionId": message["partitionId"], "transactionId": message["transactionId"],
        "leaseId": message["leaseId"], "status": "dlq",
    });
    tenant.post("ack", ack).expect(200);
    push_durable(&tenant, "orders", 1_200);
    tenant.pop("orders", "consumerGroup=billing&subscriptionMode=all&batch=1&leaseSeconds=1");
    // This route does not wake the samplers.
    eventually_within(WAIT_TIMEOUT, "the group is stuck", || {
        tenant.get("consumer-groups").to_string().contains("Stuck")
    });

    let list = poll(&tenant, "attention?perKind=2", |_| true);
    let expected = [
        "stuck_group orders",
        "full_queue full",
        "dead_letters failing",
        "no_consumers idle.3",
        "no_consumers idle.2",
    ];
    assert_eq!(lines(&list), expected, "{list}");
    let causes = column(&list["items"], "cause");
    assert!(causes[0].contains("billing") && causes[0].contains("1,200"), "{list}");
    assert_eq!(list["items"][0]["severity"], "critical");
    assert!(causes[1].contains("rejected 3"), "{list}");
    assert_eq!((&list["items"][3]["more"], &list["items"][4]["more"]), (&json!(0), &json!(1)));
    assert_eq!(Tenant::on(&follower).get("activity/attention")["items"], json!([]));

    tenant.delete("resources/queues/orders");
    poll(&tenant, "attention", |list| !has_kind(list, "stuck_group"));
}

#[test]
fn stuck_group_is_critical_only_while_it_completes_nothing() {
    let fixture = start(&[("QUEEN_STALL_MS", "3600000")]);
    let tenant = Tenant::on(&fixture.broker);
    tenant.configure(json!({"retryLimit": 0, "leaseTime": 3_600}));
    let push = |partition: &str| {
        tenant.post("push", json!({"items": [{"queue": "q", "partition": partition}]})).expect(201);
    };
    let run = |partition: &str, status: &str| {
        push(partition);
        let message = tenant.pop(&format!("q/partition/{partition}"), "batch=1")[0].take();
        let ack = json!({
            "partitionId": message["partitionId"], "transactionId": message["transactionId"],
            "status": status,
        });
        tenant.post("ack", ack).expect(200);
    };
    let backdate = |column: &str| {
        let sql = format!("UPDATE queen.durable_cursor SET {column} = 1 WHERE {column} > 0");
        fixture.database.execute(&sql);
    };
    let wait_for = |severity: &str, pending: u32| {
        let is_expected = |item: &&Value| {
            let pending = format!("; {pending} messages are pending");
            item["severity"] == severity && item["cause"].as_str().unwrap().contains(&pending)
        };
        let find = |list: &Value| list["items"].as_array()?.iter().find(is_expected).cloned();
        let list = poll(&tenant, "attention", |list| find(list).is_some());
        eventually_within(WAIT_TIMEOUT, "the gauges agree with the list", || {
            let metrics = fixture.broker.metrics();
            let gauge = |name: &str| {
                let mut series = metrics.lines().filter(|line| line.starts_with(name));
                series.any(|line| line.ends_with(" 1"))
            };
            gauge("queen_queue_blocked_groups")
                && gauge("queen_queue_stuck_groups") == (severity == "critical")
        });
        find(&list).unwrap()
    };
    run("bad", "retry");
    tenant.pop("q/partition/bad", "batch=1");
    backdate("delivered_us");
    (0..3).for_each(|_| push("bad"));
    wait_for("warning", 4);
    push("bad");
    wait_for("critical", 5);

    run("good", "completed");
    let item = wait_for("warning", 5);
    assert!(item["cause"].as_str().unwrap().contains(r#"partition "bad""#), "{item}");
    assert!(item["remedy"].as_str().unwrap().contains("queen group show"), "{item}");

    // In an outage, each dead letter counts as an ack.
    (0..20).for_each(|_| run("good", "failed"));
    push("bad");
    wait_for("critical", 6);
    (0..10).for_each(|_| run("good", "completed"));
    wait_for("warning", 6);
    backdate("acked_us");
    wait_for("critical", 6);
}

#[test]
fn failing_jobs_are_reported_until_the_group_recovers() {
    // The group must not count as stuck.
    let cluster = start_cluster(Database::create(), &[("QUEEN_STALL_MS", "3600000")]);
    let [_leader, follower] = &cluster.brokers;
    let tenant = Tenant::on(follower);
    tenant.configure(json!({"retryLimit": 100_000, "retryDelay": 0}));
    let run = |group: &str, status: &str| {
        push_durable(&tenant, "q", 1);
        let query = format!("consumerGroup={group}&subscriptionMode=all&batch=1");
        let message = tenant.pop("q", &query)[0].take();
        let ack = json!({
            "type": "ack", "consumerGroup": group, "status": status, "error": "card declined",
            "partitionId": message["partitionId"], "transactionId": message["transactionId"],
        });
        assert_eq!(
            tenant.post("transaction", json!({"operations": [ack]})).expect(200)["success"],
            true
        );
    };
    let state =
        |group: &str| tenant.get(&format!("consumer-groups/{group}/queues/q"))["state"].take();
    for status in ["retry", "failed", "dlq", "failed", "dlq"] {
        run("broken", status);
    }
    assert_eq!(state("broken"), "Stable");
    poll(&tenant, "queues?queue=q", |list| {
        run("broken", "failed");
        run("healthy", "completed");
        ["completedPerSecond", "failedPerSecond"]
            .iter()
            .all(|rate| list["queues"][0][rate].as_f64() > Some(0.0))
    });
    assert_eq!(["broken", "healthy"].map(state), ["Failing", "Stable"]);
    assert_eq!(tenant.get("resources/queues/q")["lastError"]["message"], "card declined");
    let list = poll(&tenant, "attention", |list| has_kind(list, "failing_group"));
    assert!(column(&list["items"], "group").contains(&"broken"), "{list}");

    for status in ["dlq"; 5].into_iter().chain(["completed"]) {
        run("broken", status);
    }
    assert_eq!(state("broken"), "Failing");
    for _ in 0..10 {
        run("broken", "completed");
    }
    poll(&tenant, "attention", |list| !has_kind(list, "failing_group"));
}

#[test]
fn delivery_limit_sets_the_last_error() {
    let fixture = start(SETTINGS);
    let tenant = Tenant::on(&fixture.broker);
    tenant.configure(json!({"maxDeliveries": 1, "leaseTime": 1}));
    push_durable(&tenant, "q", 1);
    eventually_within(WAIT_TIMEOUT, "the queue has the broker's error", || {
        tenant.pop("q", "batch=1");
        let error = tenant.get("resources/queues/q")["lastError"]["message"].clone();
        error.as_str().is_some_and(|text| text.starts_with("not acknowledged"))
    });
    let other = Tenant::on(&fixture.broker);
    push_durable(&other, "q", 1);
    assert!(other.get("resources/queues/q")["lastError"].is_null());
}

#[test]
fn group_that_consumes_too_slowly_is_lagging() {
    let fixture = start(SETTINGS);
    let tenant = Tenant::on(&fixture.broker);
    let consume = |batch: u32| {
        let query =
            format!("consumerGroup=billing&subscriptionMode=all&autoAck=true&batch={batch}");
        tenant.pop("orders", &query);
    };
    let started = Instant::now();
    push_durable(&tenant, "orders", 5_000);
    let list = poll(&tenant, "attention", |list| {
        consume(1);
        has_kind(list, "lagging_group")
    });
    assert!(started.elapsed() >= Duration::from_secs(5), "reported before five stall times");
    assert_eq!(lines(&list), ["lagging_group orders"], "{list}");
    let item = &list["items"][0];
    assert_eq!((&item["group"], &item["severity"]), (&json!("billing"), &json!("warning")));
    assert!(column(&list["items"], "cause")[0].contains(" s behind; "), "{list}");

    poll(&tenant, "attention", |list| {
        consume(1_000);
        lines(list).is_empty()
    });
}

#[test]
fn rejections_are_reported_for_a_queue_that_is_not_full() {
    // With the default stall time, no other rule applies to the backlog.
    let fixture = start(&[]);
    let tenant = Tenant::on(&fixture.broker);
    for queue in ["accepting", "rejecting"] {
        configure_ephemeral(&tenant, queue, json!({"maxLength": 20}));
        push_ephemeral(&tenant, queue, 5);
    }
    tenant.post("ephemeral/push", ephemeral_messages("rejecting", 18)).expect(429);
    let list = poll(&tenant, "attention", |list| has_kind(list, "rejected_pushes"));
    assert_eq!(lines(&list), ["rejected_pushes rejecting"], "{list}");
    assert_eq!(list["items"][0]["severity"], "warning");
    let cause = "The queue recently rejected 18 messages, and has no consumer.";
    assert_eq!(column(&list["items"], "cause"), [cause]);

    poll(&tenant, "attention", |list| {
        tenant.get("ephemeral/pop?queue=rejecting&autoAck=true");
        column(&list["items"], "cause") == ["The queue recently rejected 18 messages."]
    });
}

#[test]
fn subscribers_do_not_hide_a_queue_without_workers() {
    let fixture = start(SETTINGS);
    let tenant = Tenant::on(&fixture.broker);
    let mut session = Session::connect(fixture.broker.plain_client(), json!({"tenant": tenant.id}));
    tenant.get("ephemeral/pop?queue=jobs&group=dead");
    let [_, subscriber] =
        ["service", "jobs"].map(|queue| session.subscribe(queue, json!({"credit": 1_000_000})));
    session.call_all(vec![Frame::call("service", 1).with_flags(WAIT).with_timeout_ms(2_000); 20]);
    poll(&tenant, "attention", |list| {
        push_ephemeral(&tenant, "jobs", 1);
        session.payloads(subscriber, 1);
        let mut lines = lines(list);
        lines.sort();
        lines == ["no_consumers jobs", "no_workers service"]
    });
}

#[test]
fn ordinary_use_needs_no_attention() {
    let fixture = start(SETTINGS);
    let tenant = Tenant::on(&fixture.broker);
    configure_ephemeral(&tenant, "latest", json!({"maxLength": 20, "policy": "dropOldest"}));
    configure_ephemeral(&tenant, "topic", json!({"maxLength": 20}));
    configure_ephemeral(&tenant, "cache", json!({"ttlSeconds": 600}));
    let options = json!({"maxSize": 20, "overflow": "dropOldest"});
    tenant.post("configure", json!({"queue": "latest", "options": options})).expect(200);
    for _ in 0..2 {
        push_ephemeral(&tenant, "latest", 20);
        push_durable(&tenant, "latest", 20);
        let publish = with(ephemeral_messages("topic", 20), json!({"publish": true}));
        tenant.post("ephemeral/push", publish).expect(201);
    }
    push_ephemeral(&tenant, "cache", 20);
    push_ephemeral(&tenant, "rpc-inbox-7", 20);
    let options = json!({"delayedProcessing": 3_600});
    tenant.post("configure", json!({"queue": "delayed", "options": options})).expect(200);
    push_durable(&tenant, "delayed", 20);
    push_durable(&tenant, "consumed", 20);
    tenant.pop("consumed", "batch=20&autoAck=true");
    // Once these are reported, the queues above have been in their state for long enough too.
    push_ephemeral(&tenant, "forgotten", 20);
    push_durable(&tenant, "forgotten", 20);
    let is_forgotten = |line: &&String| *line == "no_consumers forgotten";
    let list = poll(&tenant, "attention?perKind=9", |list| {
        lines(list).iter().filter(is_forgotten).count() == 2
    });
    assert_eq!(lines(&list).len(), 2, "{list}");
}

#[test]
fn drops_are_reported_only_if_a_consumer_has_lost_messages() {
    // No consumer may count as gone, however slowly the test runs.
    let fixture = start(&[("QUEEN_STALL_MS", "3600000")]);
    let tenant = Tenant::on(&fixture.broker);
    let pop = |query: &str| tenant.get(&format!("ephemeral/pop?queue={query}"));
    let push = |queue: &str, partition: &str, count: usize, ttl_ms: u32| {
        let messages = vec![json!({"payload": 1, "ttlMs": ttl_ms}); count];
        let body = json!({"queue": queue, "partition": partition, "messages": messages});
        tenant.post("ephemeral/push", body).expect(201);
    };
    let expire = |queue: &str, partition: &str, count: usize| {
        push(queue, partition, count, 200);
        eventually_within(WAIT_TIMEOUT, "the messages expire", || {
            tenant.get(&format!("ephemeral/queues/{queue}/depth"))["drops"]["ttl"] == count
        });
    };
    configure_ephemeral(&tenant, "prices", json!({"policy": "dropOldest"}));
    configure_ephemeral(&tenant, "failing", json!({"retryLimit": 1}));
    let consumers = [
        "prices&group=screen",
        "cursors&group=screen",
        "room&group=stays&partition=a",
        "replies&partition=waits",
        "rare",
        "add&group=workers",
        "shard&partition=a",
    ];
    let gone = ["room&group=left&partition=b", "replies&partition=left", "d41d8c"];
    for consumer in consumers.iter().chain(&gone) {
        pop(&format!("{consumer}&autoAck=true"));
    }
    push("cursors", "a", 20, 0);
    expire("prices", "a", 20);
    expire("room", "b", 20);
    expire("replies", "left", 20);
    expire("d41d8c", "a", 20);
    expire("rare", "a", 9);
    // Once these are reported, the queues above have been sampled often enough too.
    expire("add", "a", 186);
    expire("shard", "a", 11);
    push_ephemeral(&tenant, "failing", 10);
    let messages = pop("failing&batch=10")["messages"].take();
    let acks = column(&messages, "id").into_iter().map(|id| json!({"id": id, "status": "retry"}));
    let acks = json!({"queue": "failing", "acks": Vec::from_iter(acks)});
    tenant.post("ephemeral/ack", acks).expect(200);

    let causes = [
        "The queue recently dropped 186 messages that group workers had not consumed.",
        "The queue recently dropped 11 messages that the default group had not consumed.",
        "The queue recently dropped 10 messages at the retry limit.",
    ];
    let list = poll(&tenant, "attention?perKind=9", |list| {
        consumers.iter().for_each(|consumer| _ = pop(&format!("{consumer}&autoAck=true")));
        causes.iter().all(|cause| column(&list["items"], "cause").contains(cause))
    });
    assert_eq!(
        lines(&list),
        ["add", "shard", "failing"].map(|it| format!("dropped_messages {it}"))
    );
    eventually_within(WAIT_TIMEOUT, "the gauge agrees with the list", || {
        let series = r#"queen_queue_recent_drops{class="ephemeral",queue="*"} 207"#;
        fixture.broker.metrics().lines().any(|line| line == series)
    });
}

#[test]
fn pauses_and_their_effects_are_listed_once() {
    let cluster = start_cluster(Database::create(), SETTINGS);
    let [leader, follower] = cluster.brokers;
    let tenant = Tenant::on(&leader);
    tenant.post("system/kv-timers", json!({"timersFireEnabled": false})).expect(200);
    tenant.batch("timers", json!([with(schedule("k", 1), json!({"queue": "reminders"}))]));
    tenant.post("system/maintenance", json!({"enabled": true})).expect(200);
    push_durable(&tenant, "orders", 1);
    let operator = Tenant { id: tenant.id.clone(), ..Tenant::on(&follower) };
    poll(&operator, "attention", |list| {
        lines(list) == ["paused", "spooled", "late_timers reminders"]
    });
}

#[test]
fn full_dedup_cache_is_listed_exported_and_logged_once() {
    let fixture = start(&[("QUEEN_DEDUP_CACHE_BYTES", "1048576")]);
    let tenant = Tenant::on(&fixture.broker);
    let misses = || metrics_sample(&fixture.broker.metrics(), "queen_dedup_cache_misses_total");
    // The indexes of this many partitions do not fit, even with one id each.
    let push_to_each_partition = |id: &str| {
        let item = |name: &str| json!({"queue": "orders", "partition": name, "transactionId": id});
        tenant.post("push", json!({"items": numbered(4_000, item)})).expect(201);
    };
    push_to_each_partition("first");
    assert_eq!(misses(), 0.0);
    push_to_each_partition("second");
    push_to_each_partition("third");
    let list = poll(&tenant, "attention", |list| has_kind(list, "full_dedup_cache"));
    assert_eq!(lines(&list), ["full_dedup_cache orders"]);
    assert!(column(&list["items"], "remedy")[0].contains("dedupWindowSeconds"), "{list}");
    assert!(misses() > 0.0);
    fixture.broker.wait_for_log("the dedup cache is full");
    assert_eq!(fixture.broker.output().matches("the dedup cache is full").count(), 1);
}

#[test]
fn routes_respond_without_postgres_and_without_a_peer() {
    let cluster = start_cluster(Server::start().database(), SETTINGS);
    let [leader, follower] = cluster.brokers;
    let tenant = Tenant::on(&follower);
    for number in 0..30 {
        push_ephemeral(&tenant, &format!("jobs.{number}"), 1);
    }
    cluster.database.server().stop_immediately();
    wait_until_disconnected(&leader);
    poll(&tenant, "attention", |list| has_kind(list, "degraded"));
    poll(&tenant, "queues", |list| list["total"] == 30);

    // Without the database, the member cannot be removed.
    leader.while_stopped(|| {
        let list = poll(&tenant, "queues", |list| list["unreachable"] != json!([]));
        assert!((1..30).contains(&list["total"].as_u64().unwrap()), "{list}");
        assert!(has_kind(&tenant.get("activity/attention"), "unreachable_broker"));
    });
}
