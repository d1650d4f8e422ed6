//! JWT authentication on durable routes.

use serde_json::{Value, json};

use crate::durable::fixture::{durable_broker, wait_until_drained};
use crate::support::data_dir::DataDir;
use crate::support::token::{SECRET, bearer};
use crate::support::{Broker, Client, Database, unique};

fn authenticated_client(broker: &Broker, role: &str, subject: &str) -> Client {
    let token = bearer(role, subject);
    broker.plain_client().with_header("authorization", &token)
}

#[test]
fn roles_are_enforced_and_producer_is_recorded() {
    let (database, data_dir) = (Database::create(), DataDir::empty());
    let builder = durable_broker(&database)
        .set("QUEEN_DATA_DIR", data_dir.data().display())
        .set("JWT_ENABLED", "on")
        .set("JWT_SECRET", SECRET);
    let broker = builder.start();
    wait_until_drained(&broker);
    let queue = unique("signed");
    let item = json!({"queue": queue, "payload": 1, "producerSub": "forged"});
    let push = json!({"items": [item]});
    let mut alice = authenticated_client(&broker, "write-only", "alice \"a\"");
    alice.post("/api/v1/push", &push).expect(201);
    let transaction = json!({"operations": [{"type": "push", "items": [item]}]});
    alice.post("/api/v1/transaction", &transaction).assert_error(403, "forbidden");
    let mut bob = authenticated_client(&broker, "read-write", "bob");
    bob.post("/api/v1/transaction", &transaction).expect(200);
    let pop = format!("/api/v1/pop/queue/{queue}?batch=10&subscriptionMode=all");
    alice.get(&pop).assert_error(403, "forbidden");
    let popped = bob.get(&pop).expect(200);
    let messages = popped["messages"].as_array().unwrap();
    let producers: Vec<&Value> = messages.iter().map(|message| &message["producerSub"]).collect();
    assert_eq!(producers, ["alice \"a\"", "bob"]);
    let delete = format!("/api/v1/resources/queues/{queue}");
    bob.delete(&delete).assert_error(403, "forbidden");
    authenticated_client(&broker, "admin", "root").delete(&delete).expect(200);
}
