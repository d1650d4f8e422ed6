//! The query worker pool and its cache of slow results.

use std::thread;

use serde_json::json;

use crate::durable::fixture::{WAIT_TIMEOUT, wait_until_connected};
use crate::support::{Broker, BrokerBuilder, Client, Database, eventually, eventually_within};

/// A dedicated broker whose queue `q` has one message in each partition.
struct Fixture {
    broker: Broker,
    database: Database,
}

impl Fixture {
    fn with_partitions(partitions: usize) -> Fixture {
        let database = Database::create();
        // Retention must not run: `slow_total` assumes that only its own query waits for the lock.
        let broker = BrokerBuilder::any()
            .set("QUEEN_DURABLE", "on")
            .set("RETENTION_INTERVAL", 600_000)
            .set("DATABASE_URL", database.url())
            .start();
        wait_until_connected(&broker);
        let fixture = Fixture { broker, database };
        fixture.push(partitions);
        fixture
    }

    fn push(&self, partitions: usize) {
        let items: Vec<_> = (0..partitions)
            .map(|partition| json!({"queue": "q", "partition": partition.to_string()}))
            .collect();
        self.broker.plain_client().post("/api/v1/push", &json!({"items": items})).expect(201);
    }

    /// The number of stored messages, according to the overview.
    fn total(&self) -> u64 {
        let overview = self.broker.plain_client().get("/api/v1/resources/overview").expect(200);
        overview["messages"]["total"].as_u64().expect("a count")
    }

    /// Like `total`, but a table lock delays the query beyond the slow-query threshold.
    fn slow_total(&self) -> u64 {
        let mut locker = self.database.client();
        let mut observer = self.database.client();
        // A worker connects on its first query, and the lock must delay only the statement.
        for _ in 0..30 {
            self.broker.plain_client().get("/api/v1/dlq").expect(200);
        }
        locker.batch_execute("BEGIN; LOCK queen.dead_letter").unwrap();
        thread::scope(|scope| {
            let total = scope.spawn(|| self.total());
            eventually_within(WAIT_TIMEOUT, "the query waits for the lock", || {
                let sql = "SELECT FROM pg_stat_activity WHERE wait_event_type = 'Lock' \
                           AND datname = current_database() \
                           AND clock_timestamp() - query_start > '260 ms'";
                !observer.query(sql, &[]).unwrap().is_empty()
            });
            // The other workers are still available.
            self.broker.plain_client().get("/api/v1/consumer-groups").expect(200);
            locker.batch_execute("COMMIT").unwrap();
            total.join().unwrap()
        })
    }
}

#[test]
fn small_tenant_always_reads_its_writes() {
    let fixture = Fixture::with_partitions(10);
    assert_eq!(fixture.slow_total(), 10);
    fixture.push(1);
    assert_eq!(fixture.total(), 11);
}

#[test]
fn slow_result_is_cached_until_expiry() {
    let fixture = Fixture::with_partitions(2_000);
    assert_eq!(fixture.slow_total(), 2_000);
    fixture.push(1);
    assert_eq!(fixture.total(), 2_000);
    eventually_within(WAIT_TIMEOUT, "the result expires", || fixture.total() == 2_001);
}

#[test]
fn refresh_discards_cached_results() {
    let fixture = Fixture::with_partitions(2_000);
    assert_eq!(fixture.slow_total(), 2_000);
    fixture.push(1);
    fixture.broker.plain_client().post("/api/v1/stats/refresh", &json!({})).expect(200);
    assert_eq!(fixture.total(), 2_001);
}

#[test]
fn waiting_fetches_do_not_occupy_workers() {
    let fixture = Fixture::with_partitions(1);
    let entry = json!({"queue": "q", "partition": "0", "offset": 1});
    let body = json!({"entries": [entry], "maxWaitMs": 30_000}).to_string();
    let mut clients: Vec<_> = (0..10).map(|_| fixture.broker.plain_client()).collect();
    for client in &mut clients {
        client.send("POST", "/api/v1/fetch", Some(body.as_bytes()));
    }
    assert_eq!(fixture.total(), 1);
    fixture.push(1);
    for client in &mut clients {
        assert_eq!(client.read().expect(200)["entries"][0]["records"][0]["offset"], 1);
    }
}

#[test]
fn fetch_that_cannot_wait_is_told_to_retry_later() {
    let fixture = Fixture::with_partitions(1);
    let entry = json!({"queue": "q", "partition": "0", "offset": 1});
    let body = |wait_ms: u32| json!({"entries": [entry], "maxWaitMs": wait_ms});
    let mut clients: Vec<_> = (0..65).map(|_| fixture.broker.plain_client()).collect();
    for client in &mut clients {
        client.send("POST", "/api/v1/fetch", Some(body(30_000).to_string().as_bytes()));
        client.stream().set_nonblocking(true).unwrap();
    }
    let has_response = |client: &Client| client.stream().peek(&mut [0]).is_ok();
    eventually("one fetch has ended", || clients.iter().any(has_response));
    let client = clients.iter_mut().find(|client| has_response(client)).unwrap();
    client.stream().set_nonblocking(false).unwrap();
    let response = client.read();
    response.assert_error(429, "overloaded");
    assert_eq!(response.header("retry-after"), Some("1"));
    client.post("/api/v1/fetch", &body(0)).expect(200);
    let series = r#"queen_budget_fill_ratio{budget="waiting_fetches"}"#;
    eventually("the limit shows as full", || fixture.broker.sample(series) == 1.0);
}

#[test]
fn idle_connection_loss_is_transparent() {
    let fixture = Fixture::with_partitions(1);
    assert_eq!(fixture.total(), 1);
    // Only query workers finish their transactions with END.
    let sql = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity \
               WHERE query = 'END' AND datname = current_database()";
    assert_eq!(fixture.database.client().query(sql, &[]).unwrap().len(), 1);
    for _ in 0..10 {
        assert_eq!(fixture.total(), 1);
    }
}
