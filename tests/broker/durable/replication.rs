//! Brokers on a primary with a synchronous standby: no success depends on unreplicated data.

use std::assert_matches;

use queen_postgres::{ConnectSettings, DbError, ServerRules, Session};
use serde_json::json;

use crate::durable::fixture::{WAIT_TIMEOUT, durable_broker, wait_until_drained};
use crate::postgres::sessions::server::patient_options;
use crate::support::{Server, eventually_within, wait_until_formed};

const POP: &str = "/api/v1/pop/queue/q?batch=10&autoAck=true";

#[test]
#[ignore = "slow"]
fn unreplicated_message_is_not_reported_as_duplicate() {
    let primary = Server::start().database();
    let standby = primary.start_standby();
    let url = format!(
        "postgres://queen@127.0.0.1:{},127.0.0.1:{}/{}?target_session_attrs=read-write",
        primary.server().port(),
        standby.server().port(),
        primary.name(),
    );
    let brokers = [(); 2].map(|()| durable_broker(&primary).set("DATABASE_URL", &url).start());
    wait_until_formed(&brokers.each_ref());
    brokers.iter().for_each(wait_until_drained);
    let mut clients = brokers.each_ref().map(|broker| broker.plain_client());
    let items = |id: &str| json!([{"queue": "q", "transactionId": id, "payload": id}]);
    clients[0].post("/api/v1/push", &json!({"items": items("first")})).expect(201);

    let transaction = json!({"operations": [{"type": "push", "items": items("second")}]});
    standby.server().kill_all();
    clients[0].post("/api/v1/transaction", &transaction).assert_error(503, "outcome_unknown");
    eventually_within(WAIT_TIMEOUT, "the commit is visible on the primary", || {
        primary.client().execute("SELECT FROM queen.durable_segment", &[]).unwrap() == 2
    });
    for client in clients.iter_mut().rev() {
        for path in [POP, "/api/v1/pop/queue/empty"] {
            client.get(path).expect(503);
        }
        let fetch = json!({"entries": [{"queue": "q", "offset": 1}]});
        client.post("/api/v1/fetch", &fetch).expect(503);
        let pushed = client.post("/api/v1/push", &json!({"items": items("second")}));
        assert_eq!(pushed.expect(201)[0]["status"], "buffered");
    }

    primary.server().kill_all();
    standby.server().restart();
    standby.server().promote();
    let _new_standby = standby.start_standby();
    brokers.iter().for_each(wait_until_drained);
    let popped = clients[1].get(POP).expect(200);
    let payloads = popped["messages"].as_array().unwrap().iter().map(|message| &message["data"]);
    assert_eq!(Vec::from_iter(payloads), ["first", "second"]);
}

#[test]
#[ignore = "slow"]
fn stopped_standby_degrades_an_idle_broker() {
    let primary = Server::start().database();
    let standby = primary.start_standby();
    let broker = durable_broker(&primary).start();
    wait_until_drained(&broker);
    let health = || broker.plain_client().get("/health").expect(200);

    standby.server().stop();
    eventually_within(WAIT_TIMEOUT, "health names the standby", || {
        health()["reason"].as_str().is_some_and(|reason| reason.contains("standby"))
    });
    // Reconnecting succeeds without a standby, but must not make the broker look healthy.
    let mut database = primary.client();
    let mut term =
        || database.query_one("SELECT number FROM queen.term", &[]).unwrap().get::<_, i64>(0);
    for _ in 0..2 {
        let previous = term();
        eventually_within(WAIT_TIMEOUT, "the broker retries its barrier", || {
            assert_eq!(health()["status"], "degraded");
            term() != previous
        });
    }
    standby.server().restart();
    wait_until_drained(&broker);
}

#[test]
fn no_session_is_opened_on_a_standby() {
    let primary = Server::start().database();
    let open = |url: String| {
        let settings = ConnectSettings { database_url: Some(url), ..ConnectSettings::default() };
        let rules = ServerRules { allow_fsync_off: true, detect_pooler: false };
        let options = patient_options(&settings);
        Session::open(&options, &rules, &mut || true)
    };
    // Creates the schema, which the standby could not.
    open(primary.url()).unwrap();
    let standby = primary.start_standby();
    let opened = open(standby.url());
    assert_matches!(&opened, Err(DbError::Connection { reason }) if reason.contains("standby"));
    standby.server().promote();
    open(standby.url()).unwrap();
}
