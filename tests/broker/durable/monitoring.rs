//! Prometheus metrics, the files that refer to them, and the time series routes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use regex::Regex;
use serde_json::{Value, json};

use crate::durable::clock::set_database_clock;
use crate::durable::fixture::{Fixture, durable_broker, wait_until_connected};
use crate::support::session::calls::{ERROR, Frame, PART};
use crate::support::token::{SECRET, bearer, bearer_with};
use crate::support::{
    Broker, BrokerBuilder, Client, Database, Server, Session, eventually, eventually_within,
};

/// On a busy machine, the backlog sampler pauses for up to two minutes.
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(300);

/// Two constants, and a gauge that is above zero for too short a time to be scraped reliably.
/// The others are tested in `activity::attention`, `bounded::partitions` and `cluster::stalls`.
const NOT_DRIVEN: [&str; 12] = [
    "queen_dedup_cache_misses",
    "queen_queue_samples_missing",
    "queen_queue_sample_age_seconds",
    "queen_thread_stalled",
    "queen_log_dropped_lines",
    "queen_ephemeral_limit_bytes",
    "queen_disk_size_bytes",
    "queen_core_channel_overflow_frames",
    // Needs a short idle time; see `ephemeral::presence`.
    "queen_ephemeral_abandoned",
    // Needs a slow consumer; see `activity`.
    "queen_queue_recent_drops",
    // Needs a broken link; see `cluster::exclusion`.
    "queen_peer_unreachable",
    // Needs a CPU that is not allowed; see `server::pinning`.
    "queen_unpinned_threads",
];

/// The sum of each metric family's samples.
fn family_sums(broker: &Broker) -> BTreeMap<String, f64> {
    let text = broker.metrics();
    let sum = |family: &str| {
        let samples = family.lines().skip(1).filter(|line| !line.starts_with('#'));
        let values = samples.map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap());
        (family.split(' ').next().unwrap().to_owned(), values.sum())
    };
    text.split("# TYPE ").skip(1).map(sum).collect()
}

#[track_caller]
fn post(client: &mut Client, path: &str, body: Value) {
    let response = client.post(&format!("/api/v1/{path}"), &body);
    assert!(response.status < 300, "{response:?}");
}

/// Leaves queue `q` with one dead letter and two unconsumed messages.
fn use_durable_queue(client: &mut Client) {
    post(client, "push", json!({"items": vec![json!({"queue": "q"}); 4]}));
    for status in ["completed", "dlq"] {
        let message = &client.get("/api/v1/pop/queue/q?batch=1").expect(200)["messages"][0];
        let ack = json!({"transactionId": message["transactionId"], "partitionId": message["partitionId"], "status": status});
        post(client, "ack", ack);
    }
}

/// Fills a queue, has a push to it rejected, and lets the lease of a message expire, so that its group is stuck.
fn block_durable_queue(client: &mut Client) {
    post(client, "configure", json!({"queue": "full", "options": {"maxSize": 10}}));
    let push = json!({"items": vec![json!({"queue": "full", "payload": 1}); 10]});
    post(client, "push", push.clone());
    client.post("/api/v1/push", &push).expect(429);
    client.get("/api/v1/pop/queue/full?leaseSeconds=1").expect(200);
}

/// Uses enough queues to reach every core and broker.
fn use_ephemeral_queues(client: &mut Client) {
    for queue in 0..40 {
        let messages = json!([{"payload": 1}, {"payload": 2, "ttlMs": 1}]);
        client.post(
            "/api/v1/ephemeral/push",
            &json!({"queue": queue.to_string(), "messages": messages}),
        );
    }
}

/// Closes one session, and returns another that has a subscription and a failed operation.
fn use_sessions(broker: &Broker) -> Session {
    Session::connect(broker.plain_client(), json!({})).close();
    let mut session = Session::connect(broker.plain_client(), json!({}));
    session.subscribe("subscribed", json!({}));
    session.expect(400, json!({"op": "unknown"}));
    session
}

/// Returns a session whose service has failed calls, a running call and a waiting one.
/// Another of its services has an avoided worker, and a third has had a stream with a routing key.
fn use_service(broker: &Broker) -> Session {
    let mut session = Session::connect(broker.plain_client(), json!({}));
    let fail = |session: &mut Session| {
        let error = session.next_call().answer(ERROR).with_json(json!({"error": "bug"}));
        session.send_data([error]);
    };
    session.serve("keyed", json!({}));
    session.call(Frame::call("keyed", 1).with_flags(PART).with_options("key", 0));
    let reply = session.next_call().reply(1);
    session.send_data([reply]);
    (0..2).for_each(|_| _ = session.serve("pair", json!({})));
    session.call(Frame::call("pair", 1));
    fail(&mut session);
    session.serve("service", json!({}));
    session.call_all(vec![Frame::call("service", 1); 7]);
    (0..5).for_each(|_| fail(&mut session));
    session
}

/// Returns a session whose subscriber has received a message, and has missed others.
fn use_topic(broker: &Broker) -> Session {
    let options = json!({"queue": "topic", "options": {"maxLength": 1}});
    post(&mut broker.plain_client(), "ephemeral/configure", options);
    let mut session = Session::connect(broker.plain_client(), json!({}));
    let subscriber = session.subscribe("topic", json!({}));
    session.publish_all("topic", 0..3);
    session.add_credit(subscriber, 1);
    session.next_message(subscriber);
    session
}

/// Lets a queue and a group expire, and a timer become late.
fn start_deadlines(client: &mut Client) {
    for option in ["queueExpiresMs", "groupExpiresMs"] {
        post(client, "ephemeral/configure", json!({"queue": option, "options": {option: 1_000}}));
        client.get(&format!("/api/v1/ephemeral/pop?queue={option}&group=g"));
    }
    post(client, "system/kv-timers", json!({"timersFireEnabled": false}));
    let timer = json!({"op": "schedule", "queue": "t", "timerKey": "k", "delayMs": 1, "txn": "t", "payload": ""});
    post(client, "timers", json!([timer]));
}

/// Starts a large request body, which stays buffered while the connection is open.
fn start_upload(broker: &Broker) -> Client {
    let mut client = broker.plain_client();
    let request = client.request_bytes("POST", "/api/v1/push", Some(&vec![b' '; 200_000]));
    client.send_raw(&request[..request.len() - 1]);
    client
}

/// Waits until the leader stores its clock without counting that as a transaction.
fn wait_until_idle(broker: &Broker, database: &Database) {
    let mut session = database.client();
    let mut checkpoint_us = || -> i64 {
        let sql = "SELECT max(engine_us) FROM queen.engine_state";
        session.query_one(sql, &[]).unwrap().get(0)
    };
    let transactions = || family_sums(broker)["queen_engine_transactions"];
    eventually("idle commits are not counted", || {
        let before = transactions();
        // The first checkpoint has been recorded by the time the second is stored.
        for _ in 0..2 {
            let previous_us = checkpoint_us();
            eventually("a checkpoint is stored", || checkpoint_us() > previous_us);
        }
        transactions() == before
    });
}

/// The metrics that still have their initial value.
struct Unmoved<'a>(&'a Broker, BTreeMap<String, f64>);

impl Unmoved<'_> {
    /// Repeats `action` until all metrics have moved, except those of later steps.
    fn wait(&mut self, later: &[&str], mut action: impl FnMut()) {
        let (Unmoved(broker, initial), exempt) = (self, [later, &NOT_DRIVEN].concat());
        while let Some(name) = initial.keys().find(|name| !exempt.contains(&name.as_str())).cloned()
        {
            eventually_within(SAMPLE_TIMEOUT, &format!("{name} moves"), || {
                action();
                let current = family_sums(broker);
                initial.retain(|name, value| current[name] == *value);
                !initial.contains_key(&name)
            });
        }
    }
}

#[test]
fn every_metric_moves() {
    let database = Server::start().database();
    let builder = durable_broker(&database).set("QUEEN_SHARDS", 2).set("QUEEN_STALL_MS", 1_000);
    let broker = builder.clone().start();
    wait_until_connected(&broker);
    wait_until_idle(&broker, &database);
    let mut unmoved = Unmoved(&broker, family_sums(&broker));
    let on_restart = ["queen_engine_sessions", "queen_leader_changes"];
    let on_outage = [
        "queen_database_up",
        "queen_degraded",
        "queen_leader",
        "queen_durable_spooled",
        "queen_disk_free_bytes",
    ];
    let on_join = ["queen_ephemeral_forwarded", "queen_ephemeral_wipes", "queen_departed_spooled"];

    let (client, mut waiter, mut session) =
        (&mut broker.plain_client(), broker.plain_client(), database.client());
    use_durable_queue(client);
    block_durable_queue(client);
    use_ephemeral_queues(client);
    start_deadlines(client);
    client.get("/api/v1/ephemeral/pop?queue=0").expect(200);
    set_database_clock(&database, "1 second");
    client.get("/api/v1/missing");
    let _uploads = [(); 8].map(|()| start_upload(&broker));
    // Pipelined requests use the connection budget.
    for _ in 0..4 {
        waiter.send("GET", "/api/v1/ephemeral/pop?queue=w&wait=true&timeout=300000", None);
    }
    session.batch_execute("BEGIN; SELECT txid_current()").unwrap();
    let mut sessions = [use_sessions(&broker), use_service(&broker), use_topic(&broker)];
    unmoved.wait(&[&on_outage[..], &on_restart, &on_join].concat(), || {
        sessions.iter_mut().for_each(Session::ping);
    });
    sessions.into_iter().for_each(Session::close);
    for (gauge, count) in [("lag", 2), ("dead_letters", 1)] {
        let sample = format!("queen_queue_{gauge}{{class=\"durable\",queue=\"q\"}} {count}\n");
        eventually_within(SAMPLE_TIMEOUT, &sample, || broker.metrics().contains(&sample));
    }

    database.server().stop();
    let push = json!({"items": [{"queue": "q"}]});
    unmoved.wait(&[&on_restart[..], &on_join].concat(), || _ = client.post("/api/v1/push", &push));
    database.server().restart();
    unmoved.wait(&on_join, || ());
    use_ephemeral_queues(client);
    let second = builder.start();
    unmoved.wait(&["queen_departed_spooled"], || use_ephemeral_queues(client));
    post(&mut second.plain_client(), "system/maintenance", json!({"enabled": true}));
    // Only a leader spools during a pause.
    broker.while_stopped(|| {
        eventually_within(SAMPLE_TIMEOUT, "the second broker leads", || {
            second.plain_client().get("/health").json()["role"] == "leader"
        });
        post(&mut second.plain_client(), "push", push);
    });
    second.terminate();
    unmoved.wait(&[], || ());
}

#[test]
fn documentation_alerts_and_dashboard_match_the_metrics() {
    let exported = BTreeSet::from_iter(family_sums(&BrokerBuilder::any().start()).into_keys());
    let name = Regex::new(r"\b((?:queen|process)_\w+?)(?:_total|_bucket|_count|_sum)?\b").unwrap();
    let names_in =
        |text| BTreeSet::from_iter(name.captures_iter(text).map(|found| found[1].to_owned()));
    let documented = names_in(include_str!("../../../docs/operations/monitoring.md"));
    assert_eq!(documented.symmetric_difference(&exported).next(), None);
    for text in [
        include_str!("../../../tuning/monitoring/alerts.yml"),
        include_str!("../../../tuning/monitoring/grafana.json"),
    ] {
        assert_eq!(names_in(text).difference(&exported).next(), None);
    }
}

#[test]
fn many_queues_are_searchable_and_their_series_capped() {
    let fixture = Fixture::start();
    let client = &mut fixture.broker.plain_client();
    let names = (0..300)
        .map(|number| format!("q{number:03}"))
        .chain(["q_%!\\", "z", "z"].map(String::from));
    post(
        client,
        "push",
        json!({"items": Vec::from_iter(names.map(|name| json!({"queue": name})))}),
    );
    for (query, first, count) in [
        ("q1", "q100", 100),
        ("q1&after=q197", "q198", 2),
        ("q_", "q_%!\\", 1),
        ("q_%25!%5C", "q_%!\\", 1),
    ] {
        let page = client.get(&format!("/api/v1/resources/queues?prefix={query}")).expect(200);
        assert_eq!(page["queues"][0]["name"], first);
        assert_eq!(page["queues"].as_array().unwrap().len(), count);
    }
    for queue in ["q000", "z"] {
        client.get(&format!("/api/v1/pop/queue/{queue}")).expect(200);
        let groups = client.get(&format!("/api/v1/consumer-groups?queue={queue}")).expect(200);
        assert_eq!(groups[0]["queueName"], queue);
    }
    eventually_within(SAMPLE_TIMEOUT, "all queues are sampled", || {
        family_sums(&fixture.broker)["queen_queue_depth"] == 303.0
    });
    let text = fixture.broker.metrics();
    assert_eq!(text.matches("queen_queue_depth{class=\"durable\"").count(), 201);
    assert!(text.contains("queen_queue_depth{class=\"durable\",queue=\"z\"} 2\n"));
}

#[test]
fn series_and_queue_names_are_private_to_the_tenant() {
    let database = Database::create();
    let builder = durable_broker(&database).set("QUEEN_TENANCY_HEADER", "on");
    let broker = builder.set("JWT_ENABLED", "on").set("JWT_SECRET", SECRET).start();
    wait_until_connected(&broker);
    let tenants = [1, 2].map(|number| uuid::Uuid::from_u128(number << 64).to_string());
    let login = |token: String| broker.plain_client().with_header("authorization", &token);
    let [mut owner, mut other] =
        tenants.each_ref().map(|id| login(bearer_with(json!({"role": "admin", "tenant": id}))));
    use_durable_queue(&mut owner);
    for (path, key) in [
        ("status", "throughput"),
        ("status/analytics", "dataPoints"),
        ("analytics/worker-metrics", "timeSeries"),
    ] {
        let path = format!("/api/v1/{path}?interval=second");
        eventually_within(SAMPLE_TIMEOUT, "the series has the messages", || {
            let body = owner.get(&path).expect(200);
            let sum = |rate: &str| -> f64 {
                body[key].as_array().unwrap().iter().filter_map(|point| point[rate].as_f64()).sum()
            };
            ["pushedPerSecond", "poppedPerSecond", "ackedPerSecond"].map(sum) == [4.0, 2.0, 2.0]
        });
        assert_eq!(other.get(&path).expect(200)[key], json!([]));
    }
    for path in ["/api/v1/analytics/system-metrics", "/api/v1/system/metrics"] {
        other.get(path).assert_error(403, "forbidden");
    }
    let named =
        format!("queen_queue_lag{{class=\"durable\",queue=\"q\",tenant=\"{}\"}} 2\n", tenants[0]);
    let mut operator = login(bearer("admin", "operator"));
    eventually_within(SAMPLE_TIMEOUT, &named, || {
        operator.get("/api/v1/system/metrics").text().contains(&named)
    });
    let public = broker.metrics();
    assert!(public.contains("queen_queue_lag{class=\"durable\",queue=\"*\"} 2\n"));
    assert!(!public.contains("\"q\"") && !public.contains(&tenants[0]));
}

#[test]
fn health_and_metrics_name_each_pause_switch() {
    let fixture = Fixture::start();
    let client = &mut fixture.broker.plain_client();
    for (switch, path, field, pausing) in [
        ("ephemeral", "system/ephemeral", "enabled", false),
        ("pushes", "system/maintenance", "enabled", true),
        ("pops", "system/maintenance/pop", "enabled", true),
        ("kv", "system/kv-timers", "kvEnabled", false),
        ("timer-scheduling", "system/kv-timers", "timersScheduleEnabled", false),
        ("timer-firing", "system/kv-timers", "timersFireEnabled", false),
    ] {
        post(client, path, json!({field: pausing}));
        let health = client.get("/health").expect(200);
        assert_eq!(health["status"], "paused");
        assert_eq!(health["paused"], json!([switch]));
        assert!(health["reason"].as_str().unwrap().contains(switch));
        client.get("/readyz").expect(200);
        let sample = format!("queen_paused{{switch=\"{switch}\"}} 1\n");
        assert!(fixture.broker.metrics().contains(&sample));
        post(client, path, json!({field: !pausing}));
    }
    let health = client.get("/status").expect(200);
    assert_eq!(health["status"], "healthy");
    assert_eq!(health.get("paused"), None);
}

#[test]
fn combined_counters_keep_the_traffic_of_deleted_queues() {
    let broker = BrokerBuilder::any().start();
    let client = &mut broker.plain_client();
    let wait_for = |queue: &str, count: u64| {
        let sample =
            format!("queen_queue_pushed_total{{class=\"ephemeral\",queue=\"{queue}\"}} {count}\n");
        eventually_within(SAMPLE_TIMEOUT, &sample, || broker.metrics().contains(&sample));
    };
    let push = |queue: &str| json!({"queue": queue, "messages": [{"payload": 1}]});
    wait_for("*", 0);
    post(client, "ephemeral/push", push("first"));
    wait_for("*", 1);
    client.delete("/api/v1/ephemeral/queue/first").expect(200);
    post(client, "ephemeral/configure", json!({"queue": "named", "options": {"maxLength": 2}}));
    post(client, "ephemeral/push", push("named"));
    post(client, "ephemeral/push", push("second"));
    wait_for("named", 1);
    wait_for("*", 2);
    let fill = "queen_queue_fill_ratio{class=\"ephemeral\",queue=\"named\"} 0.5\n";
    assert!(broker.metrics().contains(fill));
}
