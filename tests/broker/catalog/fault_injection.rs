//! PostgreSQL fault injection. Requests that need the database must fail promptly, other traffic
//! must continue, `/health` must report the problem, and the broker must recover without a restart.

use std::time::{Duration, Instant};

use rustix::process::Signal;
use serde_json::json;

use crate::catalog::fixtures::{
    WAIT_TIMEOUT, assert_unavailable, broker_on, configure, declare, delete, terminate_sessions,
    terminate_sessions_with, wait_until_connected, wait_until_degraded, wait_until_disconnected,
    wait_until_stored, within_timeout,
};
use crate::catalog::traffic::with_traffic;
use crate::support::data_dir::{signal, suspend_idle_backend};
use crate::support::poll::step;
use crate::support::queue::unique;
use crate::support::setup::in_parallel;
use crate::support::{Broker, Database, Queue, Server, eventually_within};

/// A broker with one declared queue.
struct Fixture {
    broker: Broker,
    database: Database,
    declared: String,
}

impl Fixture {
    fn on(database: Database) -> Fixture {
        let broker = broker_on(&database).start();
        wait_until_connected(&broker);
        let queue = broker.queue("declared");
        declare(&queue, json!({"maxLength": 7}));
        let declared = queue.name.clone();
        Fixture { broker, database, declared }
    }

    /// Runs `event` under traffic, then verifies that writes succeed again.
    #[track_caller]
    fn inject(&self, event: impl FnOnce(&Queue)) {
        with_traffic(&self.broker, &self.declared, || {
            let queue = self.broker.queue_named(&self.declared);
            event(&queue);
            wait_until_stored(&queue, &json!({"maxLength": 9}));
            wait_until_connected(&self.broker);
        });
        let sql = "SELECT options FROM queen.ephemeral_queue WHERE queue = $1";
        let row = self.database.client().query_one(sql, &[&self.declared]).expect("stored row");
        assert_eq!(row.get::<_, String>(0), r#"{"maxLength":9}"#);
        let next = self.broker.queue("next");
        declare(&next, json!({}));
        assert_eq!(next.delete(), (true, true));
    }
}

/// Attempts several writes; each must succeed or return 503 within the timeout.
#[track_caller]
fn attempt_writes(queue: &Queue, fixture: &Fixture) {
    let response = configure(queue, json!({"maxLength": 8}));
    if response.status != 201 {
        assert_unavailable(&response);
    }
    let other = fixture.broker.queue("passing");
    let response = configure(&other, json!({}));
    if response.status == 201 {
        let response = delete(&other);
        if response.status != 200 {
            assert_unavailable(&response);
        }
    } else {
        assert_unavailable(&response);
    }
}

#[test]
fn recovers_from_hung_server() {
    let fixture = Fixture::on(Server::start().database());
    fixture.inject(|queue| {
        fixture.database.server().hang();
        for _ in 0..2 {
            assert_unavailable(&configure(queue, json!({"maxLength": 8})));
        }
        assert_unavailable(&delete(queue));
        wait_until_disconnected(&fixture.broker);
        fixture.database.server().resume();
    });
}

#[test]
fn hung_postmaster_does_not_affect_open_sessions() {
    let fixture = Fixture::on(Server::start().database());
    fixture.inject(|queue| {
        fixture.database.server().hang_postmaster();
        configure(queue, json!({"maxLength": 8})).expect(201);
        assert_eq!(crate::catalog::fixtures::health(&fixture.broker)["status"], "healthy");
        fixture.database.server().resume();
    });
}

#[test]
fn hung_sessions_are_replaced() {
    let fixture = Fixture::on(Server::start().database());
    let hung = fixture.database.sessions();
    assert!(!hung.is_empty(), "the broker has a session");
    fixture.inject(|queue| {
        hung.iter().copied().for_each(suspend_idle_backend);
        attempt_writes(queue, &fixture);
        // The broker must recover while the old backends are still suspended.
        wait_until_stored(queue, &json!({"maxLength": 10}));
        wait_until_connected(&fixture.broker);
    });
    hung.iter().for_each(|&pid| signal(pid, Signal::CONT));
}

#[test]
#[ignore = "slow"]
fn recovers_from_any_single_hung_session() {
    let fixture = Fixture::on(Server::start().database());
    for index in 0..fixture.database.sessions().len() {
        let mut sessions = fixture.database.sessions();
        sessions.sort_unstable();
        let Some(&pid) = sessions.get(index) else {
            break;
        };
        fixture.inject(|queue| {
            suspend_idle_backend(pid);
            attempt_writes(queue, &fixture);
            wait_until_stored(queue, &json!({"maxLength": 10}));
        });
        signal(pid, Signal::CONT);
    }
}

#[test]
fn reconnects_after_server_restart() {
    let fixture = Fixture::on(Server::start().database());
    fixture.inject(|queue| {
        fixture.database.server().stop();
        attempt_writes(queue, &fixture);
        wait_until_disconnected(&fixture.broker);
        fixture.database.server().restart();
    });
}

#[test]
fn reconnects_after_immediate_shutdown() {
    let fixture = Fixture::on(Server::start().database());
    fixture.inject(|queue| {
        fixture.database.server().stop_immediately();
        attempt_writes(queue, &fixture);
        fixture.database.server().restart();
    });
}

#[test]
fn reconnects_after_kill_without_data_loss() {
    let fixture = Fixture::on(Server::start().database());
    let before = fixture.broker.queue("before");
    declare(&before, json!({"maxLength": 5}));
    fixture.inject(|queue| {
        fixture.database.server().kill();
        attempt_writes(queue, &fixture);
        wait_until_disconnected(&fixture.broker);
        fixture.database.server().restart();
    });
    let sql = "SELECT options FROM queen.ephemeral_queue WHERE queue = $1";
    let row = fixture.database.client().query_one(sql, &[&before.name]).expect("stored row");
    assert_eq!(row.get::<_, String>(0), r#"{"maxLength":5}"#);
}

#[test]
fn recovers_from_repeated_backend_termination() {
    let fixture = Fixture::on(Database::create());
    fixture.inject(|queue| {
        let deadline = Instant::now() + Duration::from_secs(2);
        let mut client = fixture.database.client();
        let terminate = "SELECT pg_terminate_backend($1)";
        while Instant::now() < deadline {
            for pid in fixture.database.sessions() {
                let row = client.query_one(terminate, &[&pid.cast_signed()]);
                row.expect("query result");
                step();
            }
            attempt_writes(queue, &fixture);
        }
    });
}

#[test]
fn lock_wait_times_out() {
    let fixture = Fixture::on(Database::create());
    fixture.inject(|queue| {
        let mut lock_holder = fixture.database.client();
        lock_holder
            .batch_execute("BEGIN; LOCK TABLE queen.revision, queen.ephemeral_queue")
            .expect("acquire lock");
        assert_unavailable(&configure(queue, json!({"maxLength": 8})));
        wait_until_degraded(&fixture.broker);
        assert_unavailable(&delete(queue));
        lock_holder.batch_execute("ROLLBACK").expect("roll back");
    });
}

/// Each request is a separate transaction; their lock timeouts must not add up to 45 s.
#[test]
fn concurrent_pause_requests_time_out_on_lock() {
    let fixture = Fixture::on(Database::create());
    let mut lock_holder = fixture.database.client();
    lock_holder
        .batch_execute("BEGIN; LOCK TABLE queen.revision, queen.switch")
        .expect("acquire lock");
    let switch = |enabled: bool| {
        let mut client = fixture.broker.plain_client();
        let body = json!({"enabled": enabled});
        within_timeout("switch", || client.post("/api/v1/system/ephemeral", &body)).expect(200)
    };
    in_parallel(&[false, true].repeat(15), |&enabled| {
        assert_eq!(switch(enabled)["mirrored"], false);
    });
    lock_holder.batch_execute("ROLLBACK").expect("roll back");
    eventually_within(WAIT_TIMEOUT, "the pause flag is persisted", || {
        switch(true)["mirrored"] == true
    });
    declare(&fixture.broker.queue("next"), json!({}));
}

/// Isolating the failing rows of a batch must not delay the other requests past their timeout.
#[test]
fn slow_failing_trigger_does_not_stall_requests() {
    let fixture = Fixture::on(Database::create());
    fixture.database.execute(
        "CREATE FUNCTION public.refuse() RETURNS trigger LANGUAGE plpgsql AS $$
         BEGIN PERFORM pg_catalog.pg_sleep(0.7); RAISE EXCEPTION 'not this one'; END $$;
         CREATE TRIGGER refuse BEFORE INSERT ON queen.ephemeral_queue FOR EACH ROW
         WHEN (NEW.queue LIKE 'refused%') EXECUTE FUNCTION public.refuse()",
    );
    let names: Vec<&str> = ["refused", "taken"].repeat(40);
    fixture.inject(|_| {
        in_parallel(&names, |name| {
            // Pooled connections are probed one at a time, which would spread out the requests.
            let mut client = fixture.broker.plain_client();
            let body = json!({"queue": unique(name), "options": {}});
            let response =
                within_timeout("configure", || client.post("/api/v1/ephemeral/configure", &body));
            match response.status {
                201 => assert_eq!(*name, "taken"),
                500 => assert_eq!(*name, "refused"),
                _ => assert_unavailable(&response),
            }
        });
    });
}

#[test]
fn idle_session_timeout_is_overridden() {
    let fixture = Fixture::on(Database::create());
    let name = fixture.database.name();
    // Connect first: the setting applies only to new sessions.
    let mut client = fixture.database.client();
    // Shorter than the broker's poll interval.
    let limit = format!("ALTER DATABASE {name} SET idle_session_timeout = 200");
    fixture.database.execute(&limit);
    terminate_sessions_with(&mut client, &fixture.database);
    // The engine reconnects first, then the catalog.
    eventually_within(WAIT_TIMEOUT, "the engine reconnects", || {
        let body = json!({"queue": "durable"});
        fixture.broker.plain_client().post("/api/v1/configure", &body).status == 200
    });
    wait_until_stored(&fixture.broker.queue("again"), &json!({}));
    let opened = || fixture.broker.sample("queen_engine_sessions_total");
    let (before, deadline) = (opened(), Instant::now() + Duration::from_secs(2));
    while Instant::now() < deadline {
        step();
    }
    assert_eq!(opened(), before);
}

#[test]
fn read_only_database_reports_degraded() {
    let fixture = Fixture::on(Database::create());
    let database = &fixture.database;
    fixture.inject(|queue| {
        let name = database.name();
        // Applies only to new sessions, so force a reconnect.
        database.execute(&format!("ALTER DATABASE {name} SET default_transaction_read_only = on"));
        terminate_sessions(database);
        assert_unavailable(&configure(queue, json!({"maxLength": 8})));
        // Until the engine has reconnected, the reason is its terminated session.
        eventually_within(WAIT_TIMEOUT, "health names the cause", || {
            wait_until_degraded(&fixture.broker).contains("read-only")
        });
        let mut client = database.client();
        let reset = format!("ALTER DATABASE {name} RESET default_transaction_read_only");
        for statement in ["SET default_transaction_read_only = off", &reset] {
            client.batch_execute(statement).expect("disable read-only mode");
        }
    });
}

#[test]
fn failed_write_has_an_unknown_outcome_only_if_its_connection_was_lost() {
    let database = Database::create();
    let broker = broker_on(&database).start();
    wait_until_connected(&broker);
    let target = "/api/v1/system/grants/11111111-2222-4333-8444-555555555555";
    for (fault, code) in [
        ("RAISE lock_not_available", "durable_unavailable"),
        ("PERFORM pg_terminate_backend(pg_backend_pid()), pg_sleep(60)", "outcome_unknown"),
    ] {
        let sql = format!(
            "DROP FUNCTION IF EXISTS fault CASCADE;
             CREATE FUNCTION fault() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN {fault}; END $$;
             CREATE TRIGGER fault BEFORE INSERT ON queen.ephemeral_grant EXECUTE FUNCTION fault()"
        );
        database.client().batch_execute(&sql).expect("create the trigger");
        // On a busy machine, an attempt can time out at another step.
        eventually_within(WAIT_TIMEOUT, code, || {
            let response =
                broker.plain_client().request("PUT", target, Some(br#"{"enabled":true}"#));
            let body = response.expect(503);
            let is_explained = response.text().contains("may or may not have been committed");
            assert_eq!(is_explained, body["code"] == "outcome_unknown", "{body}");
            body["code"] == code
        });
    }
}
