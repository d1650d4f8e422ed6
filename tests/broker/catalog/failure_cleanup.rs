//! Failed and interrupted catalog writes leak no quota, descriptors or threads, and leave the
//! broker consistent with the database.

use std::fs;
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use serde_json::json;

use crate::catalog::fixtures::{
    DATABASE_URL, WAIT_TIMEOUT, assert_unavailable, broker_on, configure, declare, has_option,
    terminate_sessions, wait_for_degraded_reason, wait_for_option, wait_until_connected,
    wait_until_disconnected, wait_until_stored,
};
use crate::support::data_dir::signal;
use crate::support::{Broker, Database, Queue, Server, eventually_within, wait_for_propagation};

const TENANT: &str = "11111111-2222-4333-8444-555555555555";
const OTHER: &str = "aaaaaaaa-bbbb-4ccc-8ddd-eeeeeeeeeeee";

fn queue_of(broker: &Broker, name: &str, tenant: &str) -> Queue {
    let queue = broker.queue_named(name);
    queue.with_header("x-queen-tenant", tenant)
}

fn grant(database: &Database, columns: &str, values: &str) {
    database.execute(&format!(
        "INSERT INTO queen.ephemeral_grant (tenant, {columns}) VALUES ('{TENANT}', {values})"
    ));
}

#[test]
fn failed_declaration_releases_quota() {
    let database = Server::start().database();
    let builder = broker_on(&database).set("QUEEN_TENANCY_HEADER", true);
    builder.clone().start().terminate();
    grant(&database, "max_queues", "2");
    let broker = builder.start();
    database.server().stop();
    wait_until_disconnected(&broker);
    for number in 0..5 {
        let queue = queue_of(&broker, &format!("refused-{number}"), TENANT);
        assert_unavailable(&configure(&queue, json!({})));
    }
    database.server().restart();
    wait_until_connected(&broker);
    for number in 0..2 {
        declare(&queue_of(&broker, &format!("q{number}"), TENANT), json!({}));
    }
    let response = configure(&queue_of(&broker, "q2", TENANT), json!({}));
    response.assert_error(403, "ephemeral_quota_exceeded");
}

#[test]
fn stored_declarations_load_despite_lower_quota() {
    let database = Database::create();
    let builder = broker_on(&database).set("QUEEN_TENANCY_HEADER", true);
    let broker = builder.clone().start();
    grant(&database, "max_queues", "1");
    database.execute(&format!(
        "INSERT INTO queen.ephemeral_queue (tenant, queue, options)
         SELECT '{TENANT}', 'q' || number, '{{\"maxLength\": 7}}' FROM generate_series(1, 3) AS number"
    ));
    wait_for_propagation(&database, &[&broker]);
    let assert_all_loaded = |broker: &Broker| {
        for number in 1..=3 {
            let queue = queue_of(broker, &format!("q{number}"), TENANT);
            wait_for_option(&queue, "maxLength", 7);
            queue.push(&[json!(1)]);
            declare(&queue, json!({"maxLength": 7}));
        }
        let response = queue_of(broker, "q4", TENANT).try_push(None, &[json!(1)]);
        response.assert_error(403, "ephemeral_quota_exceeded");
    };
    assert_all_loaded(&broker);
    broker.terminate();
    assert_all_loaded(&broker.restart());
}

#[test]
fn excess_stored_tenants_do_not_block_startup() {
    let database = Database::create();
    let builder = broker_on(&database)
        .set("QUEEN_TENANCY_HEADER", true)
        .set("QUEEN_EPHEMERAL_REQUIRE_GRANT", false);
    builder.clone().start().terminate();
    database.execute(&format!(
        "INSERT INTO queen.ephemeral_queue (tenant, queue, options)
         VALUES ('{TENANT}', 'q', '{{}}'), ('{OTHER}', 'q', '{{}}')"
    ));
    let broker = builder.set("QUEEN_KV_MAX_TENANTS", 1).start();
    let served = |tenant: &&str| {
        let queue = queue_of(&broker, "q", tenant);
        queue.try_push(None, &[json!(1)]).status == 201
    };
    assert_eq!([TENANT, OTHER].iter().filter(|tenant| served(tenant)).count(), 1);
}

#[test]
#[ignore = "slow"]
fn write_times_out_when_backend_hangs() {
    let database = Server::start().database();
    let broker = broker_on(&database).start();
    let queue = broker.queue("changed");
    declare(&queue, json!({}));
    for round in 0..3 {
        thread::scope(|scope| {
            let changes = scope.spawn(|| {
                let queue = broker.queue_named(&queue.name);
                let started_at = Instant::now();
                while started_at.elapsed() < Duration::from_millis(800) {
                    let response = configure(&queue, json!({"maxLength": 7}));
                    if response.status != 201 {
                        assert_unavailable(&response);
                    }
                }
            });
            let hung = database.sessions();
            hung.iter().for_each(|&pid| signal(pid, Signal::STOP));
            changes.join().expect("writer thread");
            // A suspended backend may hold the revision lock, which every write needs.
            hung.iter().for_each(|&pid| signal(pid, Signal::CONT));
        });
        wait_until_stored(&queue, &json!({"maxLength": 10 + round}));
        wait_until_connected(&broker);
        assert!(has_option(&queue, "maxLength", 10 + round));
    }
}

#[test]
fn catalog_converges_after_unknown_outcome() {
    let database = Server::start().database();
    let broker = broker_on(&database).start();
    let queue = broker.queue("perhaps");
    database.server().hang();
    assert_unavailable(&configure(&queue, json!({"maxLength": 7})));
    database.server().resume();
    wait_until_connected(&broker);
    // Acts as a barrier: the timed-out write has committed or aborted once this succeeds.
    declare(&broker.queue("later"), json!({}));
    let sql = "SELECT count(*) FROM queen.ephemeral_queue WHERE queue = $1";
    let is_stored = || {
        let row = database.client().query_one(sql, &[&queue.name]);
        row.expect("count").get::<_, i64>(0) == 1
    };
    eventually_within(WAIT_TIMEOUT, "broker and table agree", || {
        is_stored() == has_option(&queue, "maxLength", 7)
    });
}

/// Returns the broker's `(file descriptors, threads)`.
fn resource_counts(broker: &Broker) -> (usize, usize) {
    let count = |what: &str| {
        let entries = fs::read_dir(format!("/proc/{}/{what}", broker.pid()));
        entries.expect("read /proc").count()
    };
    (count("fd"), count("task"))
}

#[test]
#[ignore = "slow"]
fn reconnects_leak_no_descriptors_or_threads() {
    let database = Database::create();
    // Disable retention, which could open another session between the two counts.
    let never_ms = 86_400_000;
    let builder = broker_on(&database).set("RETENTION_INTERVAL", never_ms);
    let broker = builder.start();
    let queue = broker.queue("declared");
    let reconnect = || {
        terminate_sessions(&database);
        wait_until_stored(&queue, &json!({}));
        wait_until_connected(&broker);
    };
    // Workers reconnect on demand, so one sample can miss their sessions.
    let (mut descriptors, mut threads) = (0, 0);
    for _ in 0..5 {
        reconnect();
        let counts = resource_counts(&broker);
        (descriptors, threads) = (descriptors.max(counts.0), threads.max(counts.1));
    }
    for _ in 0..25 {
        reconnect();
    }
    eventually_within(WAIT_TIMEOUT, "resource counts return to baseline", || {
        reconnect();
        let after = resource_counts(&broker);
        // Allow for test connections that have not closed yet.
        after.0 <= descriptors + 4 && after.1 <= threads
    });
}

#[test]
fn reports_connection_limit_and_recovers() {
    let database = Database::create();
    let login = format!("{}_limited", database.name());
    let name = database.name();
    database
        .execute(&format!("CREATE ROLE {login} LOGIN; GRANT CREATE ON DATABASE {name} TO {login}"));
    let builder = broker_on(&database).set(DATABASE_URL, database.url_with_login(&login));
    let broker = builder.start();
    declare(&broker.queue("before"), json!({}));
    database.execute(&format!("ALTER ROLE {login} CONNECTION LIMIT 0"));
    terminate_sessions(&database);
    wait_for_degraded_reason(&broker, "too many connections");
    database.execute(&format!("ALTER ROLE {login} CONNECTION LIMIT -1"));
    wait_until_connected(&broker);
    declare(&broker.queue("after"), json!({}));
}
