//! Leases and delays end on time after the database server's clock is set back.

use std::time::{Duration, Instant};

use serde_json::json;

use crate::durable::fixture::{durable_broker, wait_until_connected};
use crate::support::{Server, eventually_within};

/// The engine reads the server's clock only through this function.
const SET_CLOCK_BACK: &str = "
    CREATE OR REPLACE FUNCTION queen.unix_us(moment timestamptz) RETURNS bigint LANGUAGE sql STABLE
    AS $$ SELECT (extract(epoch FROM moment - interval '1 hour') * 1000000)::bigint $$";

/// Starts a 2 s lease or delay, restarts the broker, and waits for the message.
fn assert_ends_on_time(option: &str, first_pop_status: u16) {
    let server = Server::start();
    for while_stopped in [false, true] {
        let database = server.database();
        let broker = durable_broker(&database).start();
        wait_until_connected(&broker);
        let mut client = broker.plain_client();
        client
            .post("/api/v1/configure", &json!({"queue": "q", "options": {option: 2}}))
            .expect(200);
        if !while_stopped {
            database.execute(SET_CLOCK_BACK);
        }
        let started = Instant::now();
        client.post("/api/v1/push", &json!({"items": [{"queue": "q"}]})).expect(201);
        assert_eq!(client.get("/api/v1/pop/queue/q").status, first_pop_status);

        broker.kill();
        if while_stopped {
            database.execute(SET_CLOCK_BACK);
        }
        let broker = broker.restart();
        eventually_within(Duration::from_secs(8), "the message becomes available", || {
            broker.plain_client().get("/api/v1/pop/queue/q").status == 200
        });
        assert!(started.elapsed() > Duration::from_millis(1_900), "{option} ended early");
    }
}

#[test]
fn lease_expires_on_time() {
    assert_ends_on_time("leaseTime", 200);
}

#[test]
fn delay_ends_on_time() {
    assert_ends_on_time("delayedProcessing", 204);
}
