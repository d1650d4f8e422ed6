//! Pauses the leader's commit at each protocol message while a second broker takes over and makes
//! conflicting changes. The commit then resumes or loses its connection. The responses of both
//! brokers must agree with the final state.

mod consumers;
mod pushes;

use std::ops::Range;
use std::thread;

use serde_json::{Value, json};

use crate::durable::fixture::{WAIT_TIMEOUT, durable_broker, wait_until_drained};
use crate::support::{
    Broker, Client, Database, PgProxy, Response, eventually_within, wait_until_formed,
};

/// A commit is Bind, Execute and Sync, followed by a response of four messages.
const COMMIT_STEPS: Range<u64> = 0..7;

const WORKERS: &str = "consumerGroup=workers&leaseSeconds=300";

/// Ends a pause: [`PgProxy::resume`] or [`PgProxy::cut`].
type EndPause = fn(&PgProxy);

struct Node {
    broker: Broker,
    proxy: PgProxy,
}

struct Pair {
    leader: Node,
    follower: Node,
    database: Database,
}

impl Node {
    fn start(database: &Database) -> Node {
        let proxy = PgProxy::to(database.port());
        let broker = durable_broker(database)
            .set("DATABASE_URL", database.proxy_url(proxy.port()))
            // The tests run retention themselves.
            .set("RETENTION_INTERVAL", 3_600_000)
            .start();
        wait_until_drained(&broker);
        Node { broker, proxy }
    }

    fn wait_until_serving_as(&self, role: &str) {
        let mut client = self.broker.plain_client();
        eventually_within(WAIT_TIMEOUT, &format!("the broker serves as {role}"), || {
            client.get("/health").json()["role"] == role
                && client.get("/api/v1/pop/queue/empty").status == 204
        });
        wait_until_drained(&self.broker);
    }
}

impl Pair {
    fn start() -> Pair {
        let database = Database::create();
        let (leader, follower) = (Node::start(&database), Node::start(&database));
        wait_until_formed(&[&leader.broker, &follower.broker]);
        Pair { leader, follower, database }
    }

    /// Connects to the current leader.
    fn client(&self) -> Client {
        self.leader.broker.plain_client()
    }

    fn configure(&self, queue: &str, options: Value) {
        self.client()
            .post("/api/v1/configure", &json!({"queue": queue, "options": options}))
            .expect(200);
    }

    /// Sends `request` to the leader and runs `during_pause` after `step` messages of its commit.
    /// Returns both results.
    fn pause<A: Send, B>(
        &self,
        step: u64,
        end_pause: EndPause,
        request: impl FnOnce(&mut Client) -> A + Send,
        during_pause: impl FnOnce() -> B,
    ) -> (A, B) {
        // Postpones the leader's idle commit, which would otherwise be paused instead.
        self.leader.wait_until_serving_as("leader");
        let proxy = &self.leader.proxy;
        proxy.pause_commit_after(step);
        thread::scope(|scope| {
            let paused = scope.spawn(|| request(&mut self.client()));
            eventually_within(WAIT_TIMEOUT, "the commit is paused", || proxy.is_paused());
            let result = during_pause();
            end_pause(proxy);
            (paused.join().unwrap(), result)
        })
    }

    /// Like [`Pair::pause`], but the brokers swap roles during the pause.
    fn take_over_during<A: Send, B>(
        &mut self,
        step: u64,
        end_pause: EndPause,
        at_old_leader: impl FnOnce(&mut Client) -> A + Send,
        at_new_leader: impl FnOnce(&mut Client) -> B,
    ) -> (A, B) {
        let results = self.pause(step, end_pause, at_old_leader, || {
            // Safety must not depend on the election, so skip its failure timeout.
            self.database.execute(&format!(
                "UPDATE queen.cluster SET view_version = view_version + 1;
                 UPDATE queen.leader SET broker = incarnation FROM queen.broker WHERE address = '{}'",
                self.follower.broker.address()
            ));
            self.follower.wait_until_serving_as("leader");
            at_new_leader(&mut self.follower.broker.plain_client())
        });
        std::mem::swap(&mut self.leader, &mut self.follower);
        self.follower.wait_until_serving_as("follower");
        results
    }

    /// Forces a new term, so that later requests see the stored state instead of its cache.
    fn discard_cache(&self) {
        self.leader.proxy.cut();
        self.leader.wait_until_serving_as("leader");
    }
}

fn item(queue: &str, id: &str) -> Value {
    json!({"queue": queue, "partition": "p", "payload": id, "transactionId": id})
}

/// Returns the array of results.
#[track_caller]
fn push(client: &mut Client, queue: &str, ids: &[&str]) -> Value {
    let items = Vec::from_iter(ids.iter().map(|id| item(queue, id)));
    client.post("/api/v1/push", &json!({"items": items})).expect(201)
}

fn try_pop(client: &mut Client, queue: &str, query: &str) -> Response {
    client.get(&format!("/api/v1/pop/queue/{queue}?subscriptionMode=all&batch=100&{query}"))
}

#[track_caller]
fn pop(client: &mut Client, queue: &str, query: &str) -> Vec<Value> {
    messages(&try_pop(client, queue, query))
}

#[track_caller]
fn messages(response: &Response) -> Vec<Value> {
    match response.status {
        204 => Vec::new(),
        _ => response.expect(200)["messages"].as_array().unwrap().clone(),
    }
}

fn ack_item(message: &Value, status: &str) -> Value {
    json!({
        "transactionId": message["transactionId"], "partitionId": message["partitionId"],
        "leaseId": message["leaseId"], "status": status, "consumerGroup": "workers",
    })
}

/// Returns whether the acks succeeded, or `None` if that is unknown. They must share one outcome.
#[track_caller]
fn ack(client: &mut Client, messages: &[Value], status: &str) -> Option<bool> {
    let acks = Vec::from_iter(messages.iter().map(|message| ack_item(message, status)));
    let body = json!({"acknowledgments": acks, "consumerGroup": "workers"});
    outcome(&client.post("/api/v1/ack/batch", &body), |results| {
        assert_eq!(results[0]["success"], results[acks.len() - 1]["success"]);
        results[0]["success"] == true
    })
}

/// Returns whether a request took effect, or `None` if that is unknown.
#[track_caller]
fn outcome(response: &Response, is_success: impl FnOnce(Value) -> bool) -> Option<bool> {
    match response.status {
        204 => Some(false),
        429 | 503 => (response.json()["code"] != "outcome_unknown").then_some(false),
        _ => Some(is_success(response.expect(200))),
    }
}

/// Pops and acks everything available to the group `workers`, and returns the transaction ids.
#[track_caller]
fn consume(client: &mut Client, queue: &str) -> Vec<String> {
    let leased = pop(client, queue, WORKERS);
    if !leased.is_empty() {
        assert_eq!(ack(client, &leased, "completed"), Some(true));
    }
    ids(&leased)
}

fn ids(messages: &[Value]) -> Vec<String> {
    messages.iter().map(|message| message["transactionId"].as_str().unwrap().to_owned()).collect()
}
