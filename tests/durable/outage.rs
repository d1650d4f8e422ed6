//! PostgreSQL away, hanging, and the broker killed with what it has spooled: pushes are accepted all the
//! same and stored later, once and in order; everything else is refused in time and heals by itself.

use std::fs::OpenOptions;
use std::io::Write;

use queen::limits::{SPOOL_GIVEN_UP_MAX, SPOOL_READ_ENTRIES};
use serde_json::{Value, json};

use crate::rig::{PATIENCE, wait_until_away, wait_until_stored};
use crate::support::home::Home;
use crate::support::{Broker, Database, Plan, Server, eventually_within, unique};

struct Scene {
    database: Database,
    home: Home,
    broker: Broker,
    queue: String,
}

/// A broker on a database, with a data folder.
fn broker(database: &Database, home: &Home) -> Broker {
    plan(database, home).start()
}

fn plan(database: &Database, home: &Home) -> Plan {
    let plan = Plan::any().set("QUEEN_DURABLE", "on");
    let plan = plan.set("DATABASE_URL", database.url());
    plan.set("QUEEN_DATA_DIR", home.data().display())
}

impl Scene {
    fn begin() -> Scene {
        let (database, home) = (Server::start().database(), Home::empty());
        let broker = broker(&database, &home);
        let scene = Scene {
            database,
            home,
            broker,
            queue: unique("outage"),
        };
        wait_until_stored(&scene.broker);
        scene
    }

    /// Pushes one message; its status.
    #[track_caller]
    fn push(&self, id: &str) -> (String, String) {
        let item = json!({
            "queue": self.queue, "partition": "p", "payload": id, "transactionId": id,
        });
        let answer = self
            .broker
            .plain_client()
            .post("/api/v1/push", &json!({"items": [item]}))
            .expect(201);
        let text = |key: &str| answer[0][key].as_str().expect("text").to_owned();
        (text("status"), text("message_id"))
    }

    /// Ends the broker after an outage of which everything is stored: the message `a`.
    fn end_with_an_emptied_spool(&mut self) {
        self.database.server().stop_immediately();
        wait_until_away(&self.broker);
        assert_eq!(self.push("a").0, "buffered");
        self.database.server().start_again();
        wait_until_stored(&self.broker);
        self.broker.terminate();
    }

    /// Everything that a new group gets: transaction ids and message ids.
    fn all(&self, group: &str) -> Vec<(String, String)> {
        let target = format!(
            "/api/v1/pop/queue/{}?consumerGroup={group}&subscriptionMode=all&batch=10000&autoAck=true",
            self.queue
        );
        let answer = self.broker.plain_client().get(&target);
        if answer.status == 204 {
            return Vec::new();
        }
        let popped = answer.expect(200);
        let messages = popped["messages"].as_array().cloned().unwrap_or_default();
        let text = |message: &Value, key: &str| message[key].as_str().expect("text").to_owned();
        messages
            .iter()
            .map(|message| (text(message, "transactionId"), text(message, "id")))
            .collect()
    }
}

#[test]
fn pushes_are_spooled_while_the_database_is_away_and_stored_in_order_when_it_is_back() {
    let scene = Scene::begin();
    let mut expected = vec![("a".to_owned(), scene.push("a").1)];
    scene.database.server().stop_immediately();
    wait_until_away(&scene.broker);
    for id in ["b", "c", "d"] {
        let (status, message_id) = scene.push(id);
        assert_eq!(status, "buffered");
        expected.push((id.to_owned(), message_id));
    }
    let (status, message_id) = scene.push("c");
    assert_eq!((&*status, &message_id), ("duplicate", &expected[2].1));
    let mut client = scene.broker.plain_client();
    let counts = client.get("/api/v1/status/buffers").expect(200);
    assert_eq!(
        (&counts["pending"], &counts["dbHealthy"]),
        (&json!(3), &json!(false))
    );
    let pop = client.get(&format!("/api/v1/pop/queue/{}", scene.queue));
    assert_eq!((pop.status, pop.header("retry-after")), (503, Some("1")));
    let step = json!({"operations": [{"type": "push", "queue": scene.queue, "payload": 1}]});
    let step = client.post("/api/v1/transaction", &step);
    assert_eq!(step.json()["code"], "durable_unavailable");
    scene.database.server().start_again();
    wait_until_stored(&scene.broker);
    expected.push(("e".to_owned(), scene.push("e").1));
    assert_eq!(scene.all("audit"), expected);
}

#[test]
fn a_database_that_hangs_holds_no_push_up() {
    let scene = Scene::begin();
    scene.push("a");
    scene.database.server().hang();
    // Whether it was on its way when the session broke or came later: it is accepted.
    let (status, message_id) = scene.push("b");
    assert_eq!(status, "buffered");
    scene.database.server().go_on();
    wait_until_stored(&scene.broker);
    let all = scene.all("audit");
    assert_eq!(all.len(), 2, "{all:?}");
    assert_eq!(all[1], ("b".to_owned(), message_id));
}

#[test]
fn a_spool_outlives_its_broker_without_what_is_torn() {
    let mut scene = Scene::begin();
    scene.push("a");
    scene.database.server().stop_immediately();
    wait_until_away(&scene.broker);
    assert_eq!(scene.push("b").0, "buffered");
    scene.broker.kill();
    let folder = scene.home.data().join("spool");
    let files = std::fs::read_dir(&folder).expect("the spool is there");
    let last = files
        .filter_map(|file| file.ok().map(|file| file.path()))
        .filter(|path| {
            path.extension()
                .is_some_and(|extension| extension == "spool")
        })
        .max()
        .expect("a file");
    let mut file = OpenOptions::new()
        .append(true)
        .open(last)
        .expect("it opens");
    file.write_all(&[200, 0, 0, 0, 1, 2, 3])
        .expect("it is written");
    drop(file);
    scene.broker = scene.broker.start_again();
    assert_eq!(scene.push("c").0, "buffered");
    scene.database.server().start_again();
    wait_until_stored(&scene.broker);
    let ids: Vec<String> = scene.all("audit").into_iter().map(|(id, _)| id).collect();
    assert_eq!(ids, ["a", "b", "c"]);
}

#[test]
fn an_emptied_spool_is_none_to_another_database() {
    let mut scene = Scene::begin();
    scene.end_with_an_emptied_spool();
    let other = scene.database.server().database();
    scene.broker = broker(&other, &scene.home);
    wait_until_stored(&scene.broker);
    for id in ["b", "c"] {
        assert_eq!(scene.push(id).0, "queued", "{}", scene.broker.output());
    }
    other.server().stop_immediately();
    wait_until_away(&scene.broker);
    assert_eq!(scene.push("d").0, "buffered");
    other.server().start_again();
    wait_until_stored(&scene.broker);
    let ids: Vec<String> = scene.all("audit").into_iter().map(|(id, _)| id).collect();
    assert_eq!(ids, ["b", "c", "d"]);
    let output = scene.broker.output();
    assert!(!output.contains("nothing where the database"), "{output}");
}

/// More than one step of storing takes: what the first one leaves must not go with it.
#[test]
fn a_second_outage_after_a_restart_loses_nothing_of_a_long_spool() {
    let mut scene = Scene::begin();
    scene.end_with_an_emptied_spool();
    scene.broker = scene.broker.start_again();
    wait_until_stored(&scene.broker);
    scene.database.server().stop_immediately();
    wait_until_away(&scene.broker);
    let ids: Vec<String> = (0..2 * SPOOL_READ_ENTRIES + 1)
        .map(|number| number.to_string())
        .collect();
    let items: Vec<Value> = ids
        .iter()
        .map(
            |id| json!({"queue": scene.queue, "partition": "p", "payload": 1, "transactionId": id}),
        )
        .collect();
    let mut client = scene.broker.plain_client();
    let pushed = client
        .post("/api/v1/push", &json!({"items": items}))
        .expect(201);
    assert_eq!(pushed[0]["status"], "buffered");
    scene.database.server().start_again();
    wait_until_stored(&scene.broker);
    let all = scene.all("audit").into_iter().map(|(id, _)| id);
    let expected = ["a".to_owned()].into_iter().chain(ids);
    assert!(all.eq(expected), "{}", scene.broker.output());
}

const PUSHES: &str = "/api/v1/system/maintenance";
const POPS: &str = "/api/v1/system/maintenance/pop";

#[track_caller]
fn maintain(broker: &Broker, path: &str, enabled: bool) -> Value {
    broker
        .plain_client()
        .post(path, &json!({"enabled": enabled}))
        .expect(200)
}

#[test]
fn maintenance_keeps_pushes_in_the_spool_across_a_crash_while_consumers_go_on() {
    let mut scene = Scene::begin();
    let mut expected = vec![("a".to_owned(), scene.push("a").1)];
    maintain(&scene.broker, PUSHES, true);
    let (status, id) = scene.push("b");
    assert_eq!(status, "buffered");
    scene.broker.kill();
    scene.broker = broker(&scene.database, &scene.home);
    let mut client = scene.broker.plain_client();
    let state = json!({
        "maintenanceMode": true, "popMaintenanceMode": false, "bufferedMessages": 1, "mirrored": true,
    });
    eventually_within(PATIENCE, "it holds", || client.get(PUSHES).json() == state);
    assert_eq!(scene.all("meanwhile"), expected);
    assert_eq!(client.get("/status").expect(200)["buffered"], 1);
    let step = json!({"operations": [{"type": "push", "queue": scene.queue}]});
    assert_eq!(
        client.post("/api/v1/transaction", &step).expect(503)["code"],
        "durable_unavailable"
    );
    maintain(&scene.broker, PUSHES, false);
    expected.extend([("b".to_owned(), id), ("c".to_owned(), scene.push("c").1)]);
    wait_until_stored(&scene.broker);
    assert_eq!(scene.all("afterwards"), expected);
}

#[test]
fn maintenance_of_pops_holds_for_all_brokers_and_ends_their_waits() {
    let (scene, home) = (Scene::begin(), Home::empty());
    let other = broker(&scene.database, &home);
    wait_until_stored(&other);
    let pop = format!("/api/v1/pop/queue/{}?wait=true&timeout=60000", scene.queue);
    let mut waiting = other.plain_client();
    waiting.send("GET", &pop, None);
    eventually_within(PATIENCE, "it waits", || {
        let metrics = other.plain_client().get("/metrics/prometheus").text();
        metrics.contains("queen_parked_long_polls{queue=\"*\"} 1")
    });
    assert_eq!(
        maintain(&scene.broker, POPS, true)["popMaintenanceMode"],
        true
    );
    for refused in [waiting.read(), scene.broker.plain_client().get(&pop)] {
        assert_eq!(refused.expect(503)["code"], "pop_maintenance");
        assert_eq!(refused.header("retry-after"), Some("1"));
    }
    assert_eq!(scene.push("a").0, "queued");
    // What is switched during an outage holds at once, and for the others afterwards.
    scene.database.server().stop_immediately();
    wait_until_away(&scene.broker);
    assert_eq!(maintain(&scene.broker, POPS, false)["mirrored"], false);
    scene.database.server().start_again();
    eventually_within(PATIENCE, "pops go on", || {
        other.plain_client().get(&pop).status == 200
    });
}

/// Has the database refuse one message for good.
const NO_POISON: &str = "ALTER TABLE queen.durable_segment
    ADD CONSTRAINT no_poison CHECK (position('poison' IN payload) = 0)";

fn ids(all: Vec<(String, String)>) -> Vec<String> {
    all.into_iter().map(|(id, _)| id).collect()
}

#[test]
fn a_push_that_the_database_refuses_is_answered_alone() {
    let scene = Scene::begin();
    scene.database.execute(NO_POISON);
    let mut client = scene.broker.plain_client();
    // They gather while the first one has its queue read and made.
    let pipelined = ["a", "b", "poison", "c"].map(|id| {
        let body = json!({"items": [{"queue": scene.queue, "transactionId": id}]}).to_string();
        client.request_bytes("POST", "/api/v1/push", Some(body.as_bytes()))
    });
    client.send_raw(&pipelined.concat());
    assert_eq!(
        pipelined.map(|_| client.read().status),
        [201, 201, 500, 201]
    );
    assert_eq!(ids(scene.all("g")), ["a", "b", "c"]);
}

#[test]
fn a_spooled_push_that_the_database_refuses_is_a_dead_letter_and_holds_nothing_up() {
    let scene = Scene::begin();
    scene.database.execute(NO_POISON);
    maintain(&scene.broker, PUSHES, true);
    for id in ["a", "b", "poison", "c"] {
        assert_eq!(scene.push(id).0, "buffered");
    }
    maintain(&scene.broker, PUSHES, false);
    wait_until_stored(&scene.broker);
    assert_eq!(ids(scene.all("g")), ["a", "b", "c"]);
    let mut client = scene.broker.plain_client();
    assert_eq!(client.get("/api/v1/status/buffers").json()["failed"], 1);
    let letters = client.get("/api/v1/dlq").expect(200);
    assert_eq!(letters["messages"][0]["data"], "poison");
    scene
        .database
        .execute("ALTER TABLE queen.durable_segment DROP CONSTRAINT no_poison");
    client
        .post("/api/v1/dlq/replay", &json!({"consumerGroup": "__SPOOL__"}))
        .expect(200);
    assert_eq!(scene.all("g").len(), 1);
}

#[test]
fn consumers_are_served_while_a_spool_is_replayed() {
    let mut scene = Scene::begin();
    maintain(&scene.broker, PUSHES, true);
    let body = json!({"items": vec![json!({"queue": scene.queue}); SPOOL_READ_ENTRIES]});
    for _ in 0..5 {
        scene
            .broker
            .plain_client()
            .post("/api/v1/push", &body)
            .expect(201);
    }
    // Each step takes longer than a turn.
    scene.database.execute(
        "CREATE FUNCTION public.slow() RETURNS trigger LANGUAGE plpgsql
         AS 'BEGIN PERFORM pg_sleep(0.6); RETURN NULL; END';
         CREATE TRIGGER slow AFTER INSERT ON queen.durable_segment EXECUTE FUNCTION public.slow()",
    );
    scene.broker.kill();
    scene.database.execute("DELETE FROM queen.switch");
    scene.broker = broker(&scene.database, &scene.home);
    let health = scene.broker.plain_client().get("/health").json();
    assert!(
        health["buffered"].as_u64() > Some(0),
        "it is told from the start"
    );
    let meanwhile = scene.all("g").len();
    assert!(meanwhile < 5 * SPOOL_READ_ENTRIES);
    wait_until_stored(&scene.broker);
    assert_eq!(meanwhile + scene.all("g").len(), 5 * SPOOL_READ_ENTRIES);
}

#[test]
fn a_full_spool_refuses_and_keeps_what_it_has_accepted() {
    let mut scene = Scene::begin();
    scene.broker.terminate();
    scene.broker = plan(&scene.database, &scene.home)
        .set("QUEEN_SPOOL_MAX_BYTES", 1 << 20)
        .start();
    scene.database.server().stop_immediately();
    wait_until_away(&scene.broker);
    let body = json!({"items": [{"queue": scene.queue, "payload": "x".repeat(600_000)}]});
    let push = || scene.broker.plain_client().post("/api/v1/push", &body);
    push().expect(201);
    let refused = push();
    refused.assert_refused(503, "durable_unavailable");
    assert_eq!(refused.header("retry-after"), Some("1"));
    scene.database.server().start_again();
    wait_until_stored(&scene.broker);
    assert_eq!(scene.all("g").len(), 1);
}

#[test]
fn a_database_that_refuses_everything_is_waited_for() {
    let scene = Scene::begin();
    scene.database.execute(NO_POISON);
    maintain(&scene.broker, PUSHES, true);
    for number in 0..SPOOL_GIVEN_UP_MAX + 2 {
        scene.push(&format!("poison-{number}"));
    }
    maintain(&scene.broker, PUSHES, false);
    eventually_within(PATIENCE, "it says so", || {
        scene.broker.plain_client().get("/health").json()["status"] == "degraded"
    });
    scene
        .database
        .execute("ALTER TABLE queen.durable_segment DROP CONSTRAINT no_poison");
    wait_until_stored(&scene.broker);
    assert_eq!(scene.all("g").len(), 2);
}
