//! Scopes on reads, listings and totals of durable data.

use crate::support::token::{SECRET, bearer, bearer_with};
use crate::tenant::*;

/// It sorts first, and would match `b_*` if the underscore were a wildcard.
const HIDDEN: &str = "b-secret";
const VISIBLE: &str = "b_1";

/// Each queue has a group, a pending message, a dead letter, a trace, a timer, a stream query and a
/// KV namespace of its name.
struct Data {
    fixture: Fixture,
    admin: Tenant,
    hidden: Ids,
    visible: Ids,
}

struct Ids {
    partition: String,
    query: Value,
}

fn populate(admin: &Tenant, queue: &str) -> Ids {
    let options = json!({"namespace": queue, "task": queue});
    admin.post("configure", with(options, json!({"queue": queue}))).expect(200);
    admin.post("push", push(queue, "dead")).expect(201);
    admin.post("push", push(queue, "pending")).expect(201);
    let message = admin.pop(queue, "consumerGroup=g&subscriptionMode=all&batch=1")[0].take();
    let id = json!({
        "partitionId": message["partitionId"], "transactionId": "dead", "consumerGroup": "g",
    });
    let trace = with(id.clone(), json!({"traceNames": ["t", queue], "data": 1}));
    admin.post("traces", trace).expect(201);
    let ack = with(id, json!({"leaseId": message["leaseId"], "status": "dlq", "error": "bad"}));
    admin.post("ack", ack).expect(200);
    admin.batch("timers", json!([with(schedule("k", HOUR_MS), json!({"queue": queue}))]));
    admin.write(with(put("k", 1), json!({"ns": queue})));
    let query = json!({"name": queue, "source_queue": queue, "config_hash": "1"});
    Ids {
        partition: message["partitionId"].as_str().unwrap().to_owned(),
        query: admin.post("/streams/v1/queries", query).expect(200)["query_id"].take(),
    }
}

impl Data {
    fn start() -> Data {
        let fixture = start(&[
            ("JWT_ENABLED", "on"),
            ("JWT_SECRET", SECRET),
            ("JWT_TRUST_TENANT_HEADER", "on"),
        ]);
        let admin = Tenant { token: Some(bearer("admin", "root")), ..Tenant::on(&fixture.broker) };
        let visible = populate(&admin, VISIBLE);
        let hidden = populate(&admin, HIDDEN);
        Data { fixture, admin, hidden, visible }
    }

    fn client(&self, scope: Value) -> Tenant {
        let token = bearer_with(json!({"role": "admin", "sub": "s", "queen_scope": scope}));
        Tenant { id: self.admin.id.clone(), token: Some(token), ..Tenant::on(&self.fixture.broker) }
    }

    /// A client that may perform one action on [`VISIBLE`].
    fn client_that_may(&self, action: &str) -> Tenant {
        self.client(json!({"durable": {action: ["b_*"]}, "kv": {action: [VISIBLE]}}))
    }
}

/// Sends a POST if there is a body.
fn send(client: &Tenant, path: &str, body: &Value) -> Response {
    if body.is_null() { client.request("GET", path, "") } else { client.post(path, body) }
}

#[track_caller]
fn assert_denied(response: &Response, path: &str) {
    assert_eq!(
        (response.status, &response.json()["code"]),
        (403, &json!("scope_denied")),
        "{path}"
    );
}

fn reads_by_name(queue: &str) -> [(String, Value); 7] {
    [
        (format!("messages?queue={queue}"), Value::Null),
        (format!("dlq?queue={queue}"), Value::Null),
        (format!("timers/{queue}"), Value::Null),
        (format!("timers/{queue}/k"), Value::Null),
        ("resources/kv/list".into(), json!({"namespace": queue})),
        ("partitions/changed".into(), json!({"entries": [{"queue": VISIBLE}, {"queue": queue}]})),
        (
            "fetch".into(),
            json!({"entries": [{"queue": VISIBLE, "offset": 0}, {"queue": queue, "offset": 0}]}),
        ),
    ]
}

fn reads_by_id(Ids { partition, query }: &Ids) -> [(String, Value); 4] {
    [
        (format!("messages/{partition}/dead"), Value::Null),
        (format!("traces/{partition}/dead"), Value::Null),
        ("/streams/v1/state/get".into(), json!({"query_id": query, "partition_id": partition})),
        ("/streams/v1/state/partitions".into(), json!({"query_id": query})),
    ]
}

#[test]
fn reading_contents_needs_consume() {
    let data = Data::start();
    let consumer = data.client_that_may("consume");
    let others = [data.client_that_may("produce"), data.client_that_may("manage")];
    for (path, body) in reads_by_name(VISIBLE).iter().chain(&reads_by_id(&data.visible)) {
        send(&consumer, path, body).expect(200);
        for other in &others {
            assert_denied(&send(other, path, body), path);
        }
    }
    for (path, body) in &reads_by_name(HIDDEN) {
        let response = send(&consumer, path, body);
        assert_denied(&response, path);
        assert!(response.text().contains(HIDDEN), "{path}");
    }
    for (path, body) in &reads_by_id(&data.hidden) {
        let response = send(&consumer, path, body);
        assert_denied(&response, path);
        assert!(!response.text().contains(HIDDEN), "{path}");
    }
    let last_error =
        |client: &Tenant| client.get(&format!("resources/queues/{VISIBLE}"))["lastError"].take();
    assert_eq!(last_error(&consumer)["message"], "bad");
    assert!(others.iter().all(|other| last_error(other).is_null()));
    for (path, total) in [("messages", 2), ("dlq", 1), ("traces/names", 2), ("traces/by-name/t", 1)]
    {
        assert_eq!(consumer.get(path)["total"], total, "{path}");
        assert_eq!(others[0].get(path)["total"], 0, "{path}");
        assert!(!consumer.get(path).to_string().contains(HIDDEN), "{path}");
        let first_page = consumer.get(&format!("{path}?limit=1")).to_string();
        assert!(first_page.contains(VISIBLE), "{path}: {first_page}");
    }
}

#[test]
fn statistics_show_only_permitted_names() {
    let data = Data::start();
    let producer = data.client_that_may("produce");
    for path in [
        "resources/queues?limit=1",
        "status/queues?limit=1",
        "resources/namespaces?limit=1",
        "resources/tasks?limit=1",
        "resources/partitions",
        "resources/kv/namespaces",
        "consumer-groups?limit=1",
        "consumer-groups/g?limit=1",
        "consumer-groups/lagging?minLagSeconds=0",
    ] {
        assert!(data.admin.get(path).to_string().contains(HIDDEN), "{path}");
        let listing = producer.get(path).to_string();
        assert!(listing.contains(VISIBLE) && !listing.contains(HIDDEN), "{path}: {listing}");
    }
    for path in [
        "resources/queues/$",
        "resources/queues/$/depth",
        "status/queues/$",
        "resources/partitions?queue=$",
        "consumer-groups?queue=$",
    ] {
        producer.get(&path.replace('$', VISIBLE));
        assert_denied(&producer.request("GET", &path.replace('$', HIDDEN), ""), path);
    }

    let monitor = data.client(json!({"durable": {"consume": ["*"]}, "kv": {"consume": ["*"]}}));
    for path in ["resources/overview", "status", "status/analytics", "analytics/worker-metrics"] {
        monitor.get(path);
        assert_denied(&producer.request("GET", path, ""), path);
    }
    assert_fields(&monitor.get("resources/queues"), json!({"kvRows": 2}));
    assert_fields(&producer.get("resources/queues"), json!({"kvRows": OMITTED}));
    assert_denied(&monitor.post("stats/refresh", "{}"), "stats/refresh");
    data.client(json!({"durable": {"manage": ["*"]}})).post("stats/refresh", "{}").expect(200);
}

#[test]
fn a_cached_result_is_not_shared_between_scopes() {
    let data = Data::start();
    // The results of a large tenant are cached if they are slow. Only statistics are delayed.
    data.fixture.database.execute(
        "INSERT INTO queen.durable_partition (id, queue_id, name, created_us)
         SELECT 1000000 + number, id, number::text, 0
         FROM queen.durable_queue, generate_series(1, 2000) AS number WHERE name = 'b-secret';
         CREATE OR REPLACE FUNCTION queen.count_live(
           positions bigint[], holes bigint[], start bigint, next_offset bigint
         ) RETURNS bigint LANGUAGE sql AS
         'SELECT 0::bigint FROM pg_sleep(CASE WHEN next_offset > 0 THEN 0.15 ELSE 0 END)'",
    );
    let names = |client: &Tenant| column(&client.get("status/queues")["queues"], "name");
    assert_eq!(names(&data.admin), [HIDDEN, VISIBLE]);
    assert_eq!(names(&data.client_that_may("consume")), [VISIBLE]);
}
