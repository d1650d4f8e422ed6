//! A test client for one ephemeral queue. Operations assert success; their `try_` variants return
//! the raw response.

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use queen_ephemeral::routing;
use queen_types::{BrokerNumber, DEFAULT_PARTITION, Placement, PlacementKey, TenantId};
use serde_json::{Value, json};

use super::client::{Client, Response, encode};
use super::cores::CorePool;
use super::parked::ParkedPop;
use super::session::Session;

/// Appends a suffix that is unique within this process.
pub fn unique(name: &str) -> String {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    format!("{name}.{}", NEXT.fetch_add(1, Ordering::Relaxed))
}

/// Returns a new name that `owner` owns among the first `members` brokers, and `fallback` otherwise.
pub fn name_with_owners(
    owner: BrokerNumber,
    fallback: BrokerNumber,
    members: BrokerNumber,
) -> String {
    let owner_without = |name: &str, absent| {
        let owners = (1..=members).filter(|&member| member != absent).collect();
        Placement { owners, ..Placement::default() }
            .remote_owner(PlacementKey::new(TenantId::DEFAULT, name))
    };
    std::iter::repeat_with(|| unique("q"))
        .find(|name| {
            owner_without(name, 0) == Some(owner) && owner_without(name, owner) == Some(fallback)
        })
        .unwrap()
}

#[derive(Clone, Debug, PartialEq)]
pub struct Message {
    pub id: String,
    pub partition: String,
    pub attempts: u64,
    pub payload: Value,
}

impl Message {
    /// Parses the messages of a successful pop response.
    #[track_caller]
    pub fn all(response: &Response) -> Vec<Message> {
        let body = response.expect(200);
        let rows = body["messages"].as_array().expect("messages");
        rows.iter()
            .map(|row| Message {
                id: row["id"].as_str().expect("id").to_owned(),
                partition: row["partition"].as_str().expect("partition").to_owned(),
                attempts: row["attempts"].as_u64().expect("attempts"),
                payload: row.get("payload").expect("payload").clone(),
            })
            .collect()
    }
}

pub fn payloads(messages: &[Message]) -> Vec<Value> {
    messages.iter().map(|message| message.payload.clone()).collect()
}

/// The integers `range` as payloads.
pub fn numbers(range: std::ops::Range<u64>) -> Vec<Value> {
    range.map(|number| json!(number)).collect()
}

/// The value of one sample in the text of `/metrics/prometheus`, by its exact name and labels.
#[track_caller]
pub fn metrics_sample(text: &str, name: &str) -> f64 {
    text.lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(' '))
        .unwrap_or_else(|| panic!("no sample {name} in\n{text}"))
        .parse()
        .expect("numeric value")
}

/// A queue name and one connection per core.
#[derive(Debug)]
pub struct Queue {
    cores: Arc<CorePool>,
    /// Indexed by core; opened lazily.
    clients: RefCell<Vec<Option<Client>>>,
    requests: Cell<usize>,
    /// The core that owns the queue's default partition.
    home: usize,
    /// Sent with every request.
    header: Option<(String, String)>,
    pub name: String,
}

impl Queue {
    pub fn new(cores: Arc<CorePool>, name: &str) -> Queue {
        let shards = cores.count() as u16;
        let home = routing::owner(TenantId::DEFAULT, name, DEFAULT_PARTITION, shards);
        Queue {
            clients: RefCell::new((0..shards).map(|_| None).collect()),
            cores,
            requests: Cell::new(0),
            home: usize::from(home),
            header: None,
            name: name.to_owned(),
        }
    }

    pub fn with_header(mut self, name: &str, value: &str) -> Queue {
        self.header = Some((name.to_owned(), value.to_owned()));
        self
    }

    fn connect(&self, core: usize) -> Client {
        let client = self.cores.take(core);
        match &self.header {
            Some((name, value)) => client.with_header(name, value),
            None => client,
        }
    }

    /// Rotates through the cores, starting with one that does not own the default partition, so
    /// that most requests cross cores.
    #[track_caller]
    pub fn request(&self, method: &str, target: &str, body: Option<&[u8]>) -> Response {
        let count = self.cores.count();
        let number = self.requests.replace(self.requests.get() + 1);
        let core = (self.home + 1 + number % (count + 1)) % count;
        let client = self.clients.borrow_mut()[core].take();
        let mut client = client.unwrap_or_else(|| self.connect(core));
        let response = client.request(method, target, body);
        self.clients.borrow_mut()[core] = Some(client);
        response
    }

    #[track_caller]
    pub fn post(&self, target: &str, body: &Value) -> Response {
        self.request("POST", target, Some(body.to_string().as_bytes()))
    }

    #[track_caller]
    pub fn get(&self, target: &str) -> Response {
        self.request("GET", target, None)
    }

    #[track_caller]
    pub fn post_raw(&self, target: &str, body: &[u8]) -> Response {
        self.request("POST", target, Some(body))
    }

    /// Declares the queue and returns the response body.
    #[track_caller]
    pub fn configure(&self, options: Value) -> Value {
        self.try_configure(options).expect(201)
    }

    #[track_caller]
    pub fn try_configure(&self, options: Value) -> Response {
        let body = json!({"queue": self.name, "options": options});
        self.post("/api/v1/ephemeral/configure", &body)
    }

    /// Pushes to the default partition.
    #[track_caller]
    pub fn push(&self, payloads: &[Value]) {
        self.expect_pushed(&self.try_push(None, payloads), payloads.len());
    }

    #[track_caller]
    pub fn push_to(&self, partition: &str, payloads: &[Value]) {
        self.expect_pushed(&self.try_push(Some(partition), payloads), payloads.len());
    }

    #[track_caller]
    fn expect_pushed(&self, response: &Response, count: usize) {
        assert_eq!(response.expect(201)["pushed"], count);
    }

    #[track_caller]
    pub fn try_push(&self, partition: Option<&str>, payloads: &[Value]) -> Response {
        let messages: Vec<Value> =
            payloads.iter().map(|payload| json!({"payload": payload})).collect();
        let mut body = json!({"queue": self.name, "messages": messages});
        if let Some(partition) = partition {
            body["partition"] = json!(partition);
        }
        self.post("/api/v1/ephemeral/push", &body)
    }

    /// Builds a pop request target. `query` contains further parameters, already percent-encoded.
    pub fn pop_target(&self, query: &str) -> String {
        let separator = if query.is_empty() { "" } else { "&" };
        format!("/api/v1/ephemeral/pop?queue={}{separator}{query}", encode(&self.name))
    }

    #[track_caller]
    pub fn pop(&self, query: &str) -> Vec<Message> {
        Message::all(&self.get(&self.pop_target(query)))
    }

    #[track_caller]
    pub fn pop_payloads(&self, query: &str) -> Vec<Value> {
        payloads(&self.pop(query))
    }

    #[track_caller]
    pub fn pop_one(&self, query: &str) -> Message {
        let mut messages = self.pop(query);
        assert_eq!(messages.len(), 1, "{messages:?}");
        messages.remove(0)
    }

    /// Sends a long poll on `client` and returns once the broker has parked it.
    #[track_caller]
    pub fn park(&self, client: Client, query: &str) -> ParkedPop {
        ParkedPop::start(self, client, query)
    }

    /// Acknowledges `(id, status)` pairs and returns their outcomes.
    #[track_caller]
    pub fn settle(&self, group: Option<&str>, statuses: &[(&str, &str)]) -> Vec<String> {
        let acks: Vec<Value> =
            statuses.iter().map(|(id, status)| json!({"id": id, "status": status})).collect();
        let mut body = json!({"queue": self.name, "acks": acks});
        if let Some(group) = group {
            body["group"] = json!(group);
        }
        let body = self.post("/api/v1/ephemeral/ack", &body).expect(200);
        let results = body["results"].as_array().expect("results");
        assert_eq!(results.len(), statuses.len(), "{body}");
        for (result, (id, _)) in results.iter().zip(statuses) {
            assert_eq!(result["id"], *id, "{body}");
        }
        results
            .iter()
            .map(|result| result["outcome"].as_str().expect("outcome").to_owned())
            .collect()
    }

    #[track_caller]
    pub fn settle_one(&self, group: Option<&str>, id: &str, status: &str) -> String {
        self.settle(group, &[(id, status)]).remove(0)
    }

    /// Completes leased messages and asserts that each outcome is `acked`.
    #[track_caller]
    pub fn ack(&self, group: Option<&str>, messages: &[Message]) {
        let statuses: Vec<(&str, &str)> =
            messages.iter().map(|message| (message.id.as_str(), "completed")).collect();
        let outcomes = self.settle(group, &statuses);
        assert!(outcomes.iter().all(|outcome| outcome == "acked"), "{outcomes:?}");
    }

    #[track_caller]
    pub fn reset(&self) -> u64 {
        let body = self.post("/api/v1/ephemeral/reset", &json!({"queue": self.name}));
        let body = body.expect(200);
        assert_eq!(body["queue"], self.name);
        body["dropped"].as_u64().expect("count")
    }

    /// Returns the response's `(deleted, declared)` flags.
    #[track_caller]
    pub fn delete(&self) -> (bool, bool) {
        let body = self.try_delete().expect(200);
        assert_eq!(body["queue"], self.name);
        let flag = |key: &str| body[key].as_bool().expect("flag");
        (flag("deleted"), flag("declared"))
    }

    #[track_caller]
    pub fn try_delete(&self) -> Response {
        let target = format!("/api/v1/ephemeral/queue/{}", encode(&self.name));
        self.request("DELETE", &target, None)
    }

    #[track_caller]
    pub fn try_depth(&self, query: &str) -> Response {
        let name = encode(&self.name);
        self.get(&format!("/api/v1/ephemeral/queues/{name}/depth{query}"))
    }

    #[track_caller]
    pub fn depth(&self) -> Value {
        self.try_depth("").expect(200)
    }

    #[track_caller]
    pub fn depth_of(&self, group: &str) -> Value {
        self.try_depth(&format!("?group={}", encode(group))).expect(200)
    }

    /// Returns the group's entry in the depth response.
    #[track_caller]
    pub fn group(&self, group: &str) -> Value {
        let depth = self.depth();
        let rows = depth["groups"].as_array().expect("groups");
        rows.iter()
            .find(|row| row["group"] == group)
            .unwrap_or_else(|| panic!("no group {group} in {depth}"))
            .clone()
    }

    /// Number of parked pops; 0 if the queue does not exist.
    #[track_caller]
    pub fn waiting(&self) -> u64 {
        let response = self.try_depth("");
        if response.status == 404 {
            return 0;
        }
        response.expect(200)["waiting"].as_u64().expect("count")
    }

    /// Returns a new session with a worker for the service of this name.
    #[track_caller]
    pub fn worker(&self, slots: u32) -> Session {
        let core = (self.home + 1) % self.cores.count();
        let mut session = Session::connect(self.connect(core), json!({}));
        session.serve(&self.name, json!({"slots": slots}));
        session
    }

    /// Number of calls that wait for a worker; `None` if the owner does not answer.
    #[track_caller]
    pub fn waiting_calls(&self) -> Option<u64> {
        let target = format!("/api/v1/ephemeral/queues/{}/members?limit=1", encode(&self.name));
        self.get(&target).json()["waitingCalls"].as_u64()
    }

    /// Returns this queue's entry in the queue listing.
    #[track_caller]
    pub fn row(&self) -> Option<Value> {
        let target = format!("/api/v1/ephemeral/queues?prefix={}", encode(&self.name));
        let body = self.get(&target).expect(200);
        let rows = body["queues"].as_array().expect("queues");
        rows.iter().find(|row| row["queue"] == self.name).cloned()
    }

    /// Returns the stored `(messages, bytes)`.
    #[track_caller]
    pub fn held(&self) -> (u64, u64) {
        let row = self.row().expect("the queue exists");
        let number = |key: &str| row[key].as_u64().expect("numeric value");
        (number("depth"), number("bytes"))
    }

    /// A drop counter: `bounds`, `ttl` or `retry`.
    #[track_caller]
    pub fn drops(&self, cause: &str) -> u64 {
        let row = self.row().expect("the queue exists");
        row["drops"][cause].as_u64().expect("counter")
    }
}

impl Drop for Queue {
    fn drop(&mut self) {
        // After a panic, a connection may have an unread response.
        if self.header.is_none() && !std::thread::panicking() {
            for (core, client) in self.clients.get_mut().drain(..).enumerate() {
                if let Some(client) = client {
                    self.cores.put(core, client);
                }
            }
        }
    }
}
