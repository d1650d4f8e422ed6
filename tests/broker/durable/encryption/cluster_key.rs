//! Every broker has the key of its cluster. One without it does not start, and spools nothing.

use std::path::Path;
use std::process::Command;

use super::*;
use crate::durable::fixture::wait_until_connected;

const OLD_KEYS: &str = "QUEEN_OLD_ENCRYPTION_KEYS";
const NOT_THE_KEY: &str = "QUEEN_ENCRYPTION_KEY is not the key of this cluster";
const IN_USE: &str = "differs from that of the running brokers";

/// Returns the output of a broker that must not start.
#[track_caller]
fn assert_refused(builder: BrokerBuilder, reason: &str) -> String {
    let failure = loop {
        let late = match builder.try_start() {
            Ok(broker) => broker,
            Err(failure) => break failure,
        };
        // A broker starts without a database that is slow, and is refused afterwards.
        eventually_within(WAIT_TIMEOUT, "the broker is refused", || {
            late.plain_client().get("/health").text().contains("with the same setting")
        });
    };
    assert_eq!(failure.status.and_then(|status| status.code()), Some(78), "{}", failure.output);
    assert!(failure.output.contains(reason), "{}", failure.output);
    assert!(!failure.output.contains(&KEY[..16]) && !failure.output.contains(&OTHER_KEY[..16]));
    failure.output
}

fn push_to(broker: &Broker, queue: &str) -> Response {
    let items = json!({"items": [{"queue": queue, "payload": secret_payload("other")}]});
    broker.plain_client().post("/api/v1/push", &items)
}

#[track_caller]
fn assert_not_spooled(broker: &Broker, queue: &str) {
    let response = push_to(broker, queue);
    response.assert_error(503, "durable_unavailable");
    assert!(response.text().contains("QUEEN_ENCRYPTION_KEY"), "{response:?}");
    assert!(!broker.data_dir().join("spool").exists());
}

#[track_caller]
fn wait_for_refusal(broker: &Broker) -> String {
    let health = || broker.plain_client().get("/health").text().to_string();
    eventually_within(WAIT_TIMEOUT, "health names the key", || health().contains(NOT_THE_KEY));
    health()
}

impl Deployment {
    /// A broker with a data directory of its own.
    fn other_broker(&self, key: &str) -> BrokerBuilder {
        durable_broker(&self.database).set("QUEEN_ENCRYPTION_KEY", key)
    }

    fn same_broker(&self, key: &str) -> BrokerBuilder {
        builder(&self.database, &self.data_dir, key)
    }

    /// Leaves the database as the migration from a release without fingerprints does.
    fn forget_fingerprint(&self) {
        self.broker.kill();
        self.database.execute("DELETE FROM queen.encryption_key");
    }
}

#[test]
fn configure_rejects_the_option_without_a_key() {
    let env = Deployment::start("");
    let body = json!({"queue": env.queue, "options": {"encryptionEnabled": true}});
    let response = env.post("configure", &body);
    response.assert_error(400, "bad_request");
    assert!(response.text().contains("QUEEN_ENCRYPTION_KEY"), "{response:?}");
    env.get(&format!("resources/queues/{}", env.queue)).expect(404);
}

#[test]
fn broker_without_the_key_does_not_start() {
    let env = Deployment::with_encrypted_queue();
    for key in ["", OTHER_KEY] {
        let output = assert_refused(env.other_broker(key), NOT_THE_KEY);
        assert!(output.contains(&stored_fingerprint(&env.database)), "{output}");
    }
    // Ephemeral queues need no key.
    env.broker.kill();
    env.same_broker("").set("QUEEN_DURABLE", "off").start();
    assert_refused(env.same_broker(""), NOT_THE_KEY);
}

#[test]
fn key_changes_only_while_no_other_broker_runs() {
    let mut env = Deployment::start("");
    assert_refused(env.other_broker(KEY), IN_USE);
    assert_eq!(env.push("a"), "queued");
    env.restart_and_wait(KEY);
    assert_refused(env.other_broker(OTHER_KEY).set(OLD_KEYS, KEY), IN_USE);

    // Brokers that start together agree on the new key.
    env.broker.kill();
    let brokers = [(); 3].map(|()| env.other_broker(OTHER_KEY).set(OLD_KEYS, KEY).spawn());
    for broker in &brokers {
        eventually_within(WAIT_TIMEOUT, "the broker starts", || broker.is_healthy());
        broker.wait_for_brokers(3);
    }
}

#[test]
fn rotation_keeps_stored_and_spooled_payloads_readable() {
    let mut env = Deployment::with_encrypted_queue();
    env.push("a");
    env.pause_timers(true);
    env.schedule("timer");
    env.post("system/maintenance", &json!({"enabled": true})).expect(200);
    assert_eq!(env.push("b"), "buffered");
    env.broker.kill();
    env.broker = env.same_broker(OTHER_KEY).set(OLD_KEYS, format!("0badf00d, {KEY}")).start();
    env.post("system/maintenance", &json!({"enabled": false})).expect(200);
    wait_until_drained(&env.broker);
    env.push("c");
    assert_eq!(env.pop_ids("g", "batch=9&autoAck=true"), ["a", "b", "c"]);
    env.pause_timers(false);
    let fired = env.pop("g", "wait=true&timeout=20000&autoAck=true").expect(200);
    assert_eq!(fired["messages"][0]["data"], secret_payload("timer"));
    assert!(!env.database_has_plaintext());
    assert_refused(env.other_broker(KEY), NOT_THE_KEY);

    // Only the message that was stored before the rotation needs the old key.
    env.restart_and_wait(OTHER_KEY);
    assert_eq!(env.fetch(0)["error"], "WRONG_ENCRYPTION_KEY");
    assert_eq!(env.fetch(1)["records"][1]["payload"], secret_payload("c"));
}

#[test]
fn key_is_given_up_once_no_queue_needs_it() {
    let mut env = Deployment::with_encrypted_queue();
    env.push("a");
    env.broker.kill();
    assert_refused(env.same_broker("").set(OLD_KEYS, KEY), &env.queue);
    env.broker = env.same_broker(KEY).start();
    env.configure(json!({"encryptionEnabled": false}));
    env.broker.kill();
    env.broker = env.same_broker("").set(OLD_KEYS, KEY).start();
    wait_until_drained(&env.broker);
    env.push("b");
    assert_eq!(env.pop_ids("g", "batch=9&autoAck=true"), ["a", "b"]);
    wait_until_connected(&env.other_broker("").start());
}

#[test]
fn no_plain_text_is_spooled_in_an_outage() {
    let mut env = Deployment::start_on(Server::start().database(), KEY);
    env.configure(json!({"encryptionEnabled": true}));
    env.broker.kill();
    env.database.server().stop_immediately();
    // Each start waits for the database, so they overlap.
    let (keyless, mistaken) = (env.other_broker("").spawn(), env.other_broker(OTHER_KEY).spawn());
    assert_refused(env.same_broker(""), NOT_THE_KEY);
    for broker in [&keyless, &mistaken] {
        eventually_within(WAIT_TIMEOUT, "the broker starts", || broker.is_healthy());
    }
    assert_not_spooled(&keyless, &env.queue);
    assert_eq!(push_to(&mistaken, &env.queue).expect(201)[0]["status"], "buffered");

    env.database.server().restart();
    for broker in [&keyless, &mistaken] {
        assert!(!wait_for_refusal(broker).contains(&stored_fingerprint(&env.database)));
        push_to(broker, &env.queue).assert_error(503, "durable_unavailable");
    }
    assert_not_spooled(&keyless, &env.queue);

    // The push that was accepted under the wrong key is not lost.
    mistaken.kill();
    let repaired = env.other_broker(KEY).set("QUEEN_DATA_DIR", mistaken.data_dir().display());
    env.broker = repaired.set(OLD_KEYS, OTHER_KEY).start();
    env.assert_encrypted_copy(&env.queue, "other");
}

/// It has seen a cluster without a key, and has missed the change.
#[test]
fn disconnected_broker_stops_spooling_when_it_learns_of_a_key() {
    let env = Deployment::start("");
    env.broker.kill();
    let absent = env.other_broker("").start();
    wait_until_connected(&absent);
    let mut keyed = None;
    absent.while_stopped(|| {
        env.database.execute(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity
             WHERE datname = current_database() AND pid <> pg_backend_pid()",
        );
        keyed = Some(env.same_broker(KEY).start());
    });
    wait_for_refusal(&absent);
    keyed.unwrap().kill();
    eventually_within(WAIT_TIMEOUT, "it gives up forwarding", || {
        push_to(&absent, &env.queue).text().contains("cannot spool")
    });
    assert_not_spooled(&absent, &env.queue);
}

#[test]
fn upgrade_does_not_adopt_a_wrong_key() {
    let stores: [fn(&Deployment); 3] = [
        |env| drop(env.push("a")),
        |env| {
            env.pause_timers(true);
            env.schedule("a");
        },
        |env| {
            env.configure(json!({"ttlMs": 1}));
            env.push("a");
            env.wait_for_dead_letter();
            env.broker.kill();
            env.database.execute("UPDATE queen.durable_segment SET payload = '', hashes = ''");
        },
    ];
    for store in stores {
        let mut env = Deployment::with_encrypted_queue();
        store(&env);
        let fingerprint = stored_fingerprint(&env.database);
        env.forget_fingerprint();
        for key in ["", OTHER_KEY] {
            assert_refused(env.other_broker(key), &fingerprint);
        }
        env.restart_and_wait(KEY);
        assert_eq!(stored_fingerprint(&env.database), fingerprint);
    }
}

/// Nothing shows which key the queue had, and early releases allowed the option without one.
#[test]
fn upgrade_of_an_empty_encrypted_queue_needs_any_key() {
    let mut env = Deployment::with_encrypted_queue();
    env.forget_fingerprint();
    assert_refused(env.other_broker(""), &env.queue);
    env.restart_and_wait(OTHER_KEY);
    env.push("a");
    env.assert_encrypted_copy(&env.queue, "a");
}

#[test]
fn backup_keeps_the_fingerprint() {
    let run = |command: &str, database: &Database, file: &Path| {
        let mut queen = Command::new(env!("CARGO_BIN_EXE_queen"));
        let output = queen.arg(command).arg(file).env("DATABASE_URL", database.url()).output();
        let output = output.unwrap();
        assert!(output.status.success(), "{output:?}");
    };
    let mut env = Deployment::with_encrypted_queue();
    env.push("a");
    let file = env.data_dir.root().join("queen.dump");
    run("backup", &env.database, &file);
    env.broker.kill();
    env.database = Database::create();
    run("restore", &env.database, &file);
    assert_refused(env.other_broker(""), NOT_THE_KEY);
    // The key has been rotated since the backup.
    env.broker = env.same_broker(OTHER_KEY).set(OLD_KEYS, KEY).start();
    env.assert_encrypted_copy(&env.queue, "a");
}
