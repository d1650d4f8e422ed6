//! Database outages and maintenance mode. Pushes are spooled and later stored once, in order; other
//! requests receive 503 until the broker recovers.

use std::fs::OpenOptions;
use std::io::Write;
use std::path::PathBuf;
use std::time::Duration;

use queen_postgres::find_installations;
use queen_types::limits::{SPOOL_DEAD_LETTERS_MAX, SPOOL_READ_ENTRIES};
use serde_json::{Value, json};

use crate::durable::fixture::{
    WAIT_TIMEOUT, durable_broker, wait_until_connected, wait_until_disconnected, wait_until_drained,
};
use crate::support::data_dir::DataDir;
use crate::support::poll::sleep;
use crate::support::{
    Broker, BrokerBuilder, Database, Server, eventually_within, unique, wait_until_formed,
};

struct Deployment {
    database: Database,
    data_dir: DataDir,
    broker: Broker,
    queue: String,
}

fn broker(database: &Database, data_dir: &DataDir) -> Broker {
    builder(database, data_dir).start()
}

fn builder(database: &Database, data_dir: &DataDir) -> BrokerBuilder {
    durable_broker(database).set("QUEEN_DATA_DIR", data_dir.data().display())
}

impl Deployment {
    fn start_on(database: Database) -> Deployment {
        let data_dir = DataDir::empty();
        let broker = broker(&database, &data_dir);
        let env = Deployment { database, data_dir, broker, queue: unique("outage") };
        wait_until_drained(&env.broker);
        env
    }

    /// Pushes one message and returns `(status, message id)`.
    #[track_caller]
    fn push(&self, id: &str) -> (String, String) {
        let item = json!({
            "queue": self.queue, "partition": "p", "payload": id, "transactionId": id,
        });
        let response =
            self.broker.plain_client().post("/api/v1/push", &json!({"items": [item]})).expect(201);
        let text = |key: &str| response[0][key].as_str().unwrap().to_owned();
        (text("status"), text("message_id"))
    }

    /// Spools message `a` during an outage, waits for its replay, and stops the broker.
    fn stop_with_drained_spool(&mut self) {
        self.database.server().stop_immediately();
        wait_until_disconnected(&self.broker);
        assert_eq!(self.push("a").0, "buffered");
        self.database.server().restart();
        wait_until_drained(&self.broker);
        self.broker.terminate();
    }

    fn last_spool_file(&self) -> PathBuf {
        let files = std::fs::read_dir(self.data_dir.data().join("spool")).unwrap();
        files
            .filter_map(|file| file.ok().map(|file| file.path()))
            .filter(|path| path.extension() == Some("spool".as_ref()))
            .max()
            .unwrap()
    }

    /// Consumes all messages and returns their `(transaction id, message id)` pairs.
    fn consume(&self, group: &str) -> Vec<(String, String)> {
        let target = format!(
            "/api/v1/pop/queue/{}?consumerGroup={group}&subscriptionMode=all&batch=10000&autoAck=true",
            self.queue
        );
        let response = self.broker.plain_client().get(&target);
        if response.status == 204 {
            return Vec::new();
        }
        let popped = response.expect(200);
        let messages = popped["messages"].as_array().cloned().unwrap_or_default();
        let text = |message: &Value, key: &str| message[key].as_str().unwrap().to_owned();
        messages
            .iter()
            .map(|message| (text(message, "transactionId"), text(message, "id")))
            .collect()
    }
}

#[test]
#[ignore = "needs unshare"]
fn missing_postgres_binaries_degrade_health() {
    // Hide every installation in a private mount namespace.
    let mut script = String::new();
    for installation in find_installations(None).unwrap() {
        script += &format!("mount --bind /dev/null {:?} && ", installation.dir().join("postgres"));
    }
    script += "exec \"$0\"";
    let wrapper = ["unshare", "--map-root-user", "--mount", "sh", "-c", &script];
    let health = |durable: &str| {
        let broker =
            BrokerBuilder::any().wrapped_in(&wrapper).set("QUEEN_DURABLE", durable).start();
        broker.plain_client().get("/health").expect(200)
    };
    assert_eq!(health("off")["status"], "healthy");
    let degraded = health("on");
    assert_eq!(degraded["status"], "degraded");
    assert!(degraded["reason"].to_string().contains("QUEEN_PG_BIN"), "{degraded}");
}

#[test]
fn spooled_pushes_are_replayed_in_order() {
    let env = Deployment::start_on(Server::start().database());
    let mut expected = vec![("a".to_owned(), env.push("a").1)];
    env.database.server().stop_immediately();
    wait_until_disconnected(&env.broker);
    for id in ["b", "c", "d"] {
        let (status, message_id) = env.push(id);
        assert_eq!(status, "buffered");
        expected.push((id.to_owned(), message_id));
    }
    // The replay drops this retry.
    assert_eq!(env.push("c").0, "buffered");
    let mut client = env.broker.plain_client();
    let counts = client.get("/api/v1/status/buffers").expect(200);
    assert_eq!((&counts["pending"], &counts["dbHealthy"]), (&json!(4), &json!(false)));
    let pop = client.get(&format!("/api/v1/pop/queue/{}", env.queue));
    assert_eq!((pop.status, pop.header("retry-after")), (503, Some("1")));
    let transaction = json!({"operations": [{"type": "push", "queue": env.queue, "payload": 1}]});
    let transaction = client.post("/api/v1/transaction", &transaction);
    assert_eq!(transaction.json()["code"], "durable_unavailable");
    env.database.server().restart();
    wait_until_drained(&env.broker);
    expected.push(("e".to_owned(), env.push("e").1));
    assert_eq!(env.consume("audit"), expected);
}

#[test]
fn push_is_spooled_when_the_database_hangs() {
    let env = Deployment::start_on(Server::start().database());
    env.push("a");
    env.database.server().hang();
    // The push is accepted whether or not its commit was sent before the timeout.
    let (status, message_id) = env.push("b");
    assert_eq!(status, "buffered");
    env.database.server().resume();
    wait_until_drained(&env.broker);
    let all = env.consume("audit");
    assert_eq!(all.len(), 2, "{all:?}");
    assert_eq!(all[1], ("b".to_owned(), message_id));
}

#[test]
fn spool_survives_kill_with_a_torn_record() {
    let mut env = Deployment::start_on(Server::start().database());
    env.push("a");
    env.database.server().stop_immediately();
    wait_until_disconnected(&env.broker);
    assert_eq!(env.push("b").0, "buffered");
    env.broker.kill();
    let last = env.last_spool_file();
    let mut file = OpenOptions::new().append(true).open(last).unwrap();
    file.write_all(&[200, 0, 0, 0, 1, 2, 3]).unwrap();
    drop(file);
    env.broker = env.broker.restart();
    assert_eq!(env.push("c").0, "buffered");
    env.database.server().restart();
    wait_until_drained(&env.broker);
    let ids: Vec<String> = env.consume("audit").into_iter().map(|(id, _)| id).collect();
    assert_eq!(ids, ["a", "b", "c"]);
}

#[test]
fn damaged_spool_file_is_replayed_kept_and_reported() {
    let mut env = Deployment::start_on(Database::create());
    set_maintenance(&env.broker, PUSH_MAINTENANCE, true);
    for id in ["a", "b", "c", "d"] {
        assert_eq!(env.push(id).0, "buffered");
    }
    env.broker.kill();
    let path = env.last_spool_file();
    let mut bytes = std::fs::read(&path).unwrap();
    let length = bytes.len();
    for at in [length * 3 / 8, length - 1] {
        bytes[at] ^= 1;
    }
    std::fs::write(&path, &bytes).unwrap();
    env.database.execute("DELETE FROM queen.switch");
    env.broker = env.broker.restart();
    eventually_within(WAIT_TIMEOUT, "health names the renamed file", || {
        let health = env.broker.plain_client().get("/health").json();
        health["status"] == "degraded" && health["reason"].to_string().contains("0.damaged")
    });
    assert_eq!(env.broker.sample("queen_degraded"), 1.0);
    env.broker.wait_for_log("is damaged");
    assert_eq!(env.push("e").0, "queued");
    assert_eq!(ids(env.consume("g")), ["a", "c", "e"]);
    let kept = path.with_extension("damaged");
    assert_eq!(std::fs::read(&kept).unwrap(), bytes);
    std::fs::remove_file(kept).unwrap();
    wait_until_drained(&env.broker);
}

#[test]
fn drained_spool_works_with_another_database() {
    let mut env = Deployment::start_on(Server::start().database());
    env.stop_with_drained_spool();
    let other = env.database.server().database();
    env.broker = broker(&other, &env.data_dir);
    wait_until_drained(&env.broker);
    for id in ["b", "c"] {
        assert_eq!(env.push(id).0, "queued", "{}", env.broker.output());
    }
    other.server().stop_immediately();
    wait_until_disconnected(&env.broker);
    assert_eq!(env.push("d").0, "buffered");
    other.server().restart();
    wait_until_drained(&env.broker);
    let ids: Vec<String> = env.consume("audit").into_iter().map(|(id, _)| id).collect();
    assert_eq!(ids, ["b", "c", "d"]);
}

/// The spool needs several replay steps, and the first must not discard the remaining entries.
#[test]
#[ignore = "slow"]
fn long_spool_is_fully_replayed_after_restart() {
    let mut env = Deployment::start_on(Server::start().database());
    env.stop_with_drained_spool();
    env.broker = env.broker.restart();
    wait_until_drained(&env.broker);
    env.database.server().stop_immediately();
    wait_until_disconnected(&env.broker);
    let ids: Vec<String> =
        (0..2 * SPOOL_READ_ENTRIES + 1).map(|number| number.to_string()).collect();
    let items: Vec<Value> = ids
        .iter()
        .map(|id| json!({"queue": env.queue, "partition": "p", "payload": 1, "transactionId": id}))
        .collect();
    let mut client = env.broker.plain_client();
    let pushed = client.post("/api/v1/push", &json!({"items": items})).expect(201);
    assert_eq!(pushed[0]["status"], "buffered");
    env.database.server().restart();
    wait_until_drained(&env.broker);
    let all = env.consume("audit").into_iter().map(|(id, _)| id);
    let expected = ["a".to_owned()].into_iter().chain(ids);
    assert!(all.eq(expected), "{}", env.broker.output());
}

const PUSH_MAINTENANCE: &str = "/api/v1/system/maintenance";
const POP_MAINTENANCE: &str = "/api/v1/system/maintenance/pop";

#[track_caller]
fn set_maintenance(broker: &Broker, path: &str, enabled: bool) -> Value {
    broker.plain_client().post(path, &json!({"enabled": enabled})).expect(200)
}

#[test]
fn push_maintenance_survives_kill() {
    let mut env = Deployment::start_on(Database::create());
    let mut expected = vec![("a".to_owned(), env.push("a").1)];
    set_maintenance(&env.broker, PUSH_MAINTENANCE, true);
    let (status, id) = env.push("b");
    assert_eq!(status, "buffered");
    env.broker.kill();
    env.broker = broker(&env.database, &env.data_dir);
    let mut client = env.broker.plain_client();
    let state = json!({
        "maintenanceMode": true, "popMaintenanceMode": false, "bufferedMessages": 1, "mirrored": true,
    });
    eventually_within(WAIT_TIMEOUT, "maintenance mode is restored", || {
        client.get(PUSH_MAINTENANCE).json() == state
    });
    assert_eq!(env.consume("meanwhile"), expected);
    assert_eq!(client.get("/status").expect(200)["buffered"], 1);
    let transaction = json!({"operations": [{"type": "push", "queue": env.queue}]});
    assert_eq!(
        client.post("/api/v1/transaction", &transaction).expect(503)["code"],
        "durable_unavailable"
    );
    set_maintenance(&env.broker, PUSH_MAINTENANCE, false);
    expected.extend([("b".to_owned(), id), ("c".to_owned(), env.push("c").1)]);
    wait_until_drained(&env.broker);
    assert_eq!(env.consume("afterwards"), expected);
}

#[test]
fn lease_outlasts_successive_outages() {
    let env = Deployment::start_on(Server::start().database());
    env.push("a");
    let pop = format!("/api/v1/pop/queue/{}?leaseSeconds=6", env.queue);
    let message = env.broker.plain_client().get(&pop).expect(200)["messages"][0].take();
    for outage_s in [6, 1] {
        env.database.server().stop_immediately();
        wait_until_disconnected(&env.broker);
        sleep(Duration::from_secs(outage_s));
        env.database.server().restart();
        wait_until_connected(&env.broker);
        assert_eq!(env.broker.plain_client().get(&pop).status, 204);
    }
    let ack = json!({
        "transactionId": "a", "partitionId": message["partitionId"], "leaseId": message["leaseId"],
    });
    let acked = env.broker.plain_client().post("/api/v1/ack", &ack).expect(200);
    assert_eq!(acked[0]["success"], true, "{acked}");
}

#[test]
fn lease_outlasts_a_frozen_broker() {
    let env = Deployment::start_on(Database::create());
    env.push("a");
    let pop = format!("/api/v1/pop/queue/{}?leaseSeconds=3", env.queue);
    env.broker.plain_client().get(&pop).expect(200);
    env.broker.while_stopped(|| sleep(Duration::from_secs(5)));
    wait_until_connected(&env.broker);
    assert_eq!(env.broker.plain_client().get(&pop).status, 204);
}

#[test]
fn pop_maintenance_applies_to_all_brokers() {
    let (env, data_dir) = (Deployment::start_on(Server::start().database()), DataDir::empty());
    let other = broker(&env.database, &data_dir);
    wait_until_formed(&[&env.broker, &other]);
    wait_until_drained(&other);
    let pop = format!("/api/v1/pop/queue/{}?wait=true&timeout=60000", env.queue);
    let mut waiting = other.plain_client();
    waiting.send("GET", &pop, None);
    // Long polls are forwarded to the leader and park there.
    eventually_within(WAIT_TIMEOUT, "the pop is parked", || {
        env.broker.sample("queen_parked_long_polls{queue=\"*\"}") == 1.0
    });
    assert_eq!(set_maintenance(&env.broker, POP_MAINTENANCE, true)["popMaintenanceMode"], true);
    for rejected in [waiting.read(), env.broker.plain_client().get(&pop)] {
        assert_eq!(rejected.expect(429)["code"], "pop_maintenance");
        assert_eq!(rejected.header("retry-after"), Some("1"));
    }
    let without_waiting = other.plain_client().get(&format!("/api/v1/pop/queue/{}", env.queue));
    assert_eq!(without_waiting.expect(503)["code"], "pop_maintenance");
    assert_eq!(env.push("a").0, "queued");
    // A change during an outage applies locally at once, and on other brokers after recovery.
    env.database.server().stop_immediately();
    wait_until_disconnected(&env.broker);
    assert_eq!(set_maintenance(&env.broker, POP_MAINTENANCE, false)["mirrored"], false);
    env.database.server().restart();
    eventually_within(WAIT_TIMEOUT, "pops resume", || other.plain_client().get(&pop).status == 200);
}

/// Makes PostgreSQL reject every message that contains "poison".
const NO_POISON: &str = "ALTER TABLE queen.durable_segment
    ADD CONSTRAINT no_poison CHECK (position('poison' IN payload) = 0)";

fn ids(all: Vec<(String, String)>) -> Vec<String> {
    all.into_iter().map(|(id, _)| id).collect()
}

#[test]
fn rejected_push_does_not_fail_its_batch() {
    let env = Deployment::start_on(Database::create());
    env.database.execute(NO_POISON);
    let mut client = env.broker.plain_client();
    // These share a batch, because they all wait for the queue to load.
    let pipelined = ["a", "b", "poison", "c"].map(|id| {
        let body = json!({"items": [{"queue": env.queue, "transactionId": id}]}).to_string();
        client.request_bytes("POST", "/api/v1/push", Some(body.as_bytes()))
    });
    client.send_raw(&pipelined.concat());
    assert_eq!(pipelined.map(|_| client.read().status), [201, 201, 500, 201]);
    assert_eq!(ids(env.consume("g")), ["a", "b", "c"]);
}

#[test]
fn rejected_spool_entry_is_dead_lettered() {
    let env = Deployment::start_on(Database::create());
    env.database.execute(NO_POISON);
    set_maintenance(&env.broker, PUSH_MAINTENANCE, true);
    for id in ["a", "b", "poison", "c"] {
        assert_eq!(env.push(id).0, "buffered");
    }
    set_maintenance(&env.broker, PUSH_MAINTENANCE, false);
    wait_until_drained(&env.broker);
    assert_eq!(ids(env.consume("g")), ["a", "b", "c"]);
    let mut client = env.broker.plain_client();
    assert_eq!(client.get("/api/v1/status/buffers").json()["failed"], 1);
    let dead_letters = client.get("/api/v1/dlq").expect(200);
    assert_eq!(dead_letters["messages"][0]["data"], "poison");
    env.database.execute("ALTER TABLE queen.durable_segment DROP CONSTRAINT no_poison");
    client.post("/api/v1/dlq/replay", &json!({"consumerGroup": "__SPOOL__"})).expect(200);
    assert_eq!(env.consume("g").len(), 1);
}

#[test]
#[ignore = "slow"]
fn consumers_are_served_while_a_spool_is_replayed() {
    let mut env = Deployment::start_on(Database::create());
    set_maintenance(&env.broker, PUSH_MAINTENANCE, true);
    let body = json!({"items": vec![json!({"queue": env.queue}); SPOOL_READ_ENTRIES]});
    for _ in 0..5 {
        env.broker.plain_client().post("/api/v1/push", &body).expect(201);
    }
    // Slow down the replay so that the pop arrives during it.
    env.database.execute(
        "CREATE FUNCTION public.slow() RETURNS trigger LANGUAGE plpgsql
         AS 'BEGIN PERFORM pg_sleep(0.6); RETURN NULL; END';
         CREATE TRIGGER slow AFTER INSERT ON queen.durable_segment EXECUTE FUNCTION public.slow()",
    );
    env.broker.kill();
    env.database.execute("DELETE FROM queen.switch");
    env.broker = broker(&env.database, &env.data_dir);
    let health = env.broker.plain_client().get("/health").json();
    assert!(health["buffered"].as_u64() > Some(0), "the spool size must be reported at startup");
    let during_replay = env.consume("g").len();
    assert!(during_replay < 5 * SPOOL_READ_ENTRIES);
    wait_until_drained(&env.broker);
    assert_eq!(during_replay + env.consume("g").len(), 5 * SPOOL_READ_ENTRIES);
}

#[test]
fn full_spool_rejects_new_pushes() {
    let mut env = Deployment::start_on(Server::start().database());
    env.broker.terminate();
    env.broker =
        builder(&env.database, &env.data_dir).set("QUEEN_SPOOL_MAX_BYTES", 1 << 20).start();
    env.database.server().stop_immediately();
    wait_until_disconnected(&env.broker);
    let body = json!({"items": [{"queue": env.queue, "payload": "x".repeat(600_000)}]});
    let push = || env.broker.plain_client().post("/api/v1/push", &body);
    push().expect(201);
    let rejected = push();
    rejected.assert_error(503, "durable_unavailable");
    assert_eq!(rejected.header("retry-after"), Some("1"));
    env.database.server().restart();
    wait_until_drained(&env.broker);
    assert_eq!(env.consume("g").len(), 1);
}

#[test]
#[ignore = "slow"]
fn message_over_the_default_body_limit_is_replayed() {
    let (database, data_dir) = (Database::create(), DataDir::empty());
    let first = builder(&database, &data_dir).set("QUEEN_MAX_BODY_BYTES", 128 << 20).start();
    set_maintenance(&first, PUSH_MAINTENANCE, true);
    let payload = "x".repeat(81 << 20);
    let body = format!(r#"{{"items":[{{"queue":"large","payload":"{payload}"}}]}}"#);
    let pushed = first.plain_client().post_raw("/api/v1/push", body.as_bytes()).expect(201);
    assert_eq!(pushed[0]["status"], "buffered");
    first.terminate();
    let env = Deployment::start_on(database);
    let follower = first.restart();
    wait_until_formed(&[&env.broker, &follower]);
    set_maintenance(&env.broker, PUSH_MAINTENANCE, false);
    wait_until_drained(&follower);
    let sql = "SELECT count(*) FROM queen.durable_segment WHERE length(payload) > 81 << 20";
    assert_eq!(env.database.client().query_one(sql, &[]).unwrap().get::<_, i64>(0), 1);
}

#[test]
fn replay_pauses_after_repeated_rejections() {
    let env = Deployment::start_on(Database::create());
    env.database.execute(NO_POISON);
    set_maintenance(&env.broker, PUSH_MAINTENANCE, true);
    for number in 0..SPOOL_DEAD_LETTERS_MAX + 2 {
        env.push(&format!("poison-{number}"));
    }
    set_maintenance(&env.broker, PUSH_MAINTENANCE, false);
    eventually_within(WAIT_TIMEOUT, "health names the rejection", || {
        env.broker.plain_client().get("/health").text().contains("no_poison")
    });
    env.database.execute("ALTER TABLE queen.durable_segment DROP CONSTRAINT no_poison");
    wait_until_drained(&env.broker);
    assert_eq!(env.consume("g").len(), 2);
}

#[test]
fn pipelined_push_follows_one_whose_load_failed() {
    let mut env = Deployment::start_on(Database::create());
    env.push("a");
    env.broker.terminate();
    env.broker = env.broker.restart();
    wait_until_drained(&env.broker);
    // Loads of the partition fail with a lock timeout until the first push has been spooled.
    let mut lock = env.database.client();
    lock.batch_execute("BEGIN; LOCK queen.durable_partition").unwrap();
    let mut client = env.broker.plain_client();
    let pipelined = ["b", "c"].map(|id| {
        let item = json!({"queue": env.queue, "partition": "p", "transactionId": id});
        let body = json!({"items": [item]}).to_string();
        client.request_bytes("POST", "/api/v1/push", Some(body.as_bytes()))
    });
    client.send_raw(&pipelined.concat());
    assert_eq!(client.read().expect(201)[0]["status"], "buffered");
    drop(lock);
    client.read().expect(201);
    wait_until_drained(&env.broker);
    assert_eq!(ids(env.consume("g")), ["a", "b", "c"]);
}
