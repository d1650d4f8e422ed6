//! Producers and consumers that record their requests in the history.

use std::io;
use std::net::{Shutdown, SocketAddr};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, RwLock, RwLockWriteGuard};
use std::thread;
use std::time::{Duration, Instant};

use fastrand::Rng;
use serde_json::{Value, json};

use crate::call_workload::{self, Services};
use crate::cluster::{BROKERS, RECOVERY_TIMEOUT, ReplicatedCluster};
use crate::operations::{Ack, Call, Delivery, History, LEASE, Message, Push, PushOutcome};
use crate::support::poll::sleep;
use crate::support::{Client, eventually_within};
use crate::{admin_workload, ephemeral_workload, state_workload, transfer_workload};

/// Producers retry pushes to this queue, also at other brokers.
const DEDUP_QUEUE: &str = "dedup";
/// This queue has no dedup window to conceal a push that the brokers store twice.
const PLAIN_QUEUE: &str = "plain";
const QUEUES: [&str; 2] = [DEDUP_QUEUE, PLAIN_QUEUE];

/// One step of a client.
pub(crate) type Operation = fn(&mut Session<'_>);

const OPERATIONS: [Operation; 4] = [
    |session| session.produce(DEDUP_QUEUE),
    |session| session.consume(DEDUP_QUEUE),
    |session| session.produce(PLAIN_QUEUE),
    |session| session.consume(PLAIN_QUEUE),
];

/// Partitions per queue that receive pushes at any one time. The oldest is replaced periodically,
/// so that faults also hit the creation of partitions.
const ACTIVE_PARTITIONS: u64 = 4;
const MESSAGES_PER_NEW_PARTITION: u64 = 5_000;

/// Outlasts a freeze, so that the responses of a deposed leader are recorded.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

/// Low, because an abandoned pop can block its partition until the lease expires.
pub(crate) const ABANDON_PERCENT: u8 = 2;

/// Disconnects are spread over this time, so that they hit each stage of a request.
const ABANDON_DELAY_US_MAX: u64 = 20_000;

/// The operations of every feature except topics.
pub(crate) fn all_operations() -> Vec<Operation> {
    OPERATIONS
        .into_iter()
        .chain(state_workload::OPERATIONS)
        .chain(transfer_workload::OPERATIONS)
        .chain(ephemeral_workload::OPERATIONS)
        .chain(call_workload::OPERATIONS)
        .chain(admin_workload::OPERATIONS)
        .collect()
}

pub(crate) struct Workload {
    pub(crate) addresses: [SocketAddr; BROKERS],
    started: Instant,
    next_message: AtomicU64,
    history: Mutex<History>,
    /// Clients hold this for reading during each operation.
    running: RwLock<()>,
    pub(crate) services: Services,
}

impl Workload {
    pub(crate) fn new(cluster: &ReplicatedCluster) -> Workload {
        let brokers = cluster.nodes.each_ref().map(|node| &node.broker);
        for queue in
            QUEUES.into_iter().chain(state_workload::QUEUES).chain([transfer_workload::QUEUE])
        {
            let window_s = if queue == DEDUP_QUEUE { 86_400 } else { 0 };
            let options = json!({"dedupWindowSeconds": window_s, "leaseTime": LEASE.as_secs(), "retryLimit": 1_000});
            let body = json!({"queue": queue, "options": options});
            brokers[0].plain_client().post("/api/v1/configure", &body).expect(200);
        }
        ephemeral_workload::declare_queues(brokers[0]);
        let addresses = brokers.map(|broker| broker.address());
        Workload {
            addresses,
            services: Services::start(addresses),
            started: Instant::now(),
            next_message: AtomicU64::new(0),
            history: Mutex::default(),
            running: RwLock::default(),
        }
    }

    pub(crate) fn now(&self) -> Duration {
        self.started.elapsed()
    }

    pub(crate) fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().unwrap()
    }

    /// Runs one client per operation and broker until `body` returns or panics.
    pub(crate) fn run_during(&self, operations: &[Operation], mut rng: Rng, body: impl FnOnce()) {
        let stopped = &AtomicBool::new(false);
        thread::scope(|scope| {
            for broker in 0..BROKERS {
                for operation in operations {
                    let mut session = Session::new(self, broker, rng.fork());
                    session.abandon_percent = ABANDON_PERCENT;
                    scope.spawn(move || {
                        while !stopped.load(Ordering::Relaxed) {
                            session.think();
                            let _running = self.running.read();
                            operation(&mut session);
                        }
                    });
                }
            }
            let result = catch_unwind(AssertUnwindSafe(body));
            stopped.store(true, Ordering::Relaxed);
            result.unwrap_or_else(|panic| resume_unwind(panic));
        });
    }

    /// Waits for the operations in progress, and blocks new ones until the guard is dropped.
    pub(crate) fn pause(&self) -> RwLockWriteGuard<'_, ()> {
        self.running.write().unwrap()
    }

    /// Whether a later message in the lease's partition has been acked.
    pub(crate) fn has_acked_beyond(&self, lease: &Lease) -> bool {
        let history = self.history();
        let deliveries = &history.partitions[&lease.partition].deliveries[lease.delivery..];
        deliveries.iter().any(|later| {
            later.successful_ack().is_some() && later.end_offset() > deliveries[0].end_offset()
        })
    }

    /// The number of messages that a broker has reported as spooled.
    pub(crate) fn count_spooled(&self, broker: usize) -> usize {
        let history = self.history();
        let pushes = history.partitions.values().flat_map(|partition| &partition.pushes);
        pushes
            .filter(|push| push.call.broker == broker && push.outcome == PushOutcome::Spooled)
            .count()
    }

    /// Consumes the remaining messages and reads the logs. The spools must have drained.
    pub(crate) fn finish(self) -> History {
        let mut session = Session::new(&self, 0, Rng::with_seed(0));
        for queue in QUEUES {
            eventually_within(2 * RECOVERY_TIMEOUT, &format!("{queue} is consumed"), || {
                while let Some(lease) = session.pop(queue, "batch=500&wait=true&timeout=500") {
                    session.ack(&lease);
                }
                session.is_consumed(queue)
            });
        }
        ephemeral_workload::finish(&mut session);
        call_workload::finish(&mut session);
        state_workload::finish(&mut session);
        transfer_workload::finish(&mut session);
        for (partition, history) in &mut self.history().partitions {
            history.log = session.read_log(partition);
        }
        self.history.into_inner().unwrap()
    }
}

/// One client, which prefers one broker.
pub(crate) struct Session<'a> {
    pub(crate) workload: &'a Workload,
    pub(crate) broker: usize,
    connections: [Option<Client>; BROKERS],
    pub(crate) connected_at: [Duration; BROKERS],
    pub(crate) rng: Rng,
    pub(crate) abandon_percent: u8,
}

pub(crate) struct Lease {
    partition: String,
    /// Index into the partition's deliveries.
    delivery: usize,
    messages: Vec<Value>,
}

pub(crate) enum Outcome {
    Success(Value),
    /// The request had no effect.
    Rejected,
    Unknown,
}

impl<'a> Session<'a> {
    pub(crate) fn new(workload: &'a Workload, broker: usize, rng: Rng) -> Session<'a> {
        Session {
            workload,
            broker,
            connections: Default::default(),
            connected_at: Default::default(),
            rng,
            abandon_percent: 0,
        }
    }

    pub(crate) fn think(&mut self) {
        sleep(Duration::from_millis(self.rng.u64(..30)));
    }

    fn produce(&mut self, queue: &str) {
        let count = self.rng.u64(1..=3);
        let first = self.workload.next_message.fetch_add(count, Ordering::Relaxed);
        let items = Vec::from_iter((first..first + count).map(|number| {
            let index = number / MESSAGES_PER_NEW_PARTITION + self.rng.u64(..ACTIVE_PARTITIONS);
            let (partition, id) = (format!("{queue}-{index}"), format!("m{number:09}"));
            json!({"queue": queue, "partition": partition, "transactionId": id, "payload": id})
        }));
        let accepted = self.push(self.broker, &items);
        if queue == DEDUP_QUEUE && (!accepted || self.rng.u8(..20) == 0) {
            let broker = self.rng.usize(..BROKERS);
            self.push(broker, &items);
        }
    }

    fn consume(&mut self, queue: &str) {
        let query = format!("batch={}&wait={}&timeout=300", self.rng.u8(1..20), self.rng.bool());
        // Some leases are left to expire, so that they span faults.
        if let Some(lease) = self.pop(queue, &query)
            && self.rng.u8(..100) > 0
        {
            self.think();
            self.ack(&lease);
        }
    }

    /// Returns whether the push was accepted.
    fn push(&mut self, broker: usize, items: &[Value]) -> bool {
        let (call, response) = self.request(broker, "push", Some(json!({"items": items})));
        for (index, item) in items.iter().enumerate() {
            let id = text(&item["transactionId"]);
            let outcome = match &response {
                Outcome::Success(results) => {
                    match (text(&results[index]["status"]), offset(&results[index])) {
                        ("queued" | "duplicate", Some(offset)) => PushOutcome::Stored { offset },
                        ("buffered" | "duplicate", None) => PushOutcome::Spooled,
                        _ => panic!("unexpected push result: {results}"),
                    }
                }
                Outcome::Rejected => PushOutcome::Rejected,
                Outcome::Unknown => PushOutcome::Unknown,
            };
            let push = Push { call, id: id.to_owned(), outcome };
            self.workload.history().partition(text(&item["partition"])).pushes.push(push);
        }
        matches!(response, Outcome::Success(_))
    }

    /// `source` is a queue, optionally followed by `/partition/<name>`.
    fn pop(&mut self, source: &str, query: &str) -> Option<Lease> {
        let path =
            format!("pop/queue/{source}?consumerGroup=g&subscriptionMode=all&partitions=1&{query}");
        let (call, Outcome::Success(body)) = self.request(self.broker, &path, None) else {
            return None;
        };
        let messages = body["messages"].as_array()?.clone();
        let partition = text(&messages.first()?["partition"]).to_owned();
        let parsed = messages.iter().map(|message| parse_message(message, "data")).collect();
        let mut history = self.workload.history();
        let deliveries = &mut history.partition(&partition).deliveries;
        deliveries.push(Delivery { call, messages: parsed, ack: None });
        Some(Lease { partition, delivery: deliveries.len() - 1, messages })
    }

    /// Leases one message of a partition that will keep receiving pushes.
    pub(crate) fn push_and_pop(&mut self) -> Lease {
        let oldest =
            self.workload.next_message.load(Ordering::Relaxed) / MESSAGES_PER_NEW_PARTITION;
        let source =
            format!("{PLAIN_QUEUE}/partition/{PLAIN_QUEUE}-{}", oldest + ACTIVE_PARTITIONS - 1);
        let mut lease = None;
        eventually_within(RECOVERY_TIMEOUT, "a message is delivered", || {
            self.produce(PLAIN_QUEUE);
            lease = self.pop(&source, "batch=1");
            lease.is_some()
        });
        lease.unwrap()
    }

    pub(crate) fn ack(&mut self, lease: &Lease) {
        let acks = Vec::from_iter(lease.messages.iter().map(|message| {
            json!({
                "transactionId": message["transactionId"], "partitionId": message["partitionId"],
                "leaseId": message["leaseId"], "status": "completed",
            })
        }));
        let body = json!({"consumerGroup": "g", "acknowledgments": acks});
        let (call, response) = self.request(self.broker, "ack/batch", Some(body));
        let succeeded = match response {
            Outcome::Success(results) => Some(results[acks.len() - 1]["success"] == true),
            Outcome::Rejected => Some(false),
            Outcome::Unknown => None,
        };
        let mut history = self.workload.history();
        history.partition(&lease.partition).deliveries[lease.delivery].ack =
            Some(Ack { call, succeeded });
    }

    /// An empty pop does not show this, because an outage prolongs the abandoned leases.
    pub(crate) fn is_consumed(&mut self, queue: &str) -> bool {
        let path = format!("resources/queues/{queue}/depth?group=g");
        let (_, depth) = self.request(self.broker, &path, None);
        matches!(depth, Outcome::Success(depth) if depth["pending"] == 0)
    }

    /// Uses fetch, which reads from PostgreSQL instead of the leader's cache.
    pub(crate) fn read_log(&mut self, partition: &str) -> Vec<Message> {
        let (queue, _) = partition.split_once('-').unwrap();
        let mut log: Vec<Message> = Vec::new();
        eventually_within(RECOVERY_TIMEOUT, "the log is read", || {
            let offset = log.last().map_or(0, |last| last.offset + 1);
            let body =
                json!({"entries": [{"queue": queue, "partition": partition, "offset": offset}]});
            let (_, Outcome::Success(page)) = self.request(self.broker, "fetch", Some(body)) else {
                return false;
            };
            let records = page["entries"][0]["records"].as_array().unwrap();
            log.extend(records.iter().map(|record| parse_message(record, "payload")));
            records.is_empty()
        });
        log
    }

    /// Sends a POST, or a GET if there is no body, to a path below `/api/v1/`.
    pub(crate) fn request(
        &mut self,
        broker: usize,
        path: &str,
        body: Option<Value>,
    ) -> (Call, Outcome) {
        let start = self.workload.now();
        let outcome = self.round_trip(broker, path, body);
        (Call { broker, start, end: self.workload.now() }, outcome)
    }

    /// Sends a request to a path below `/api/v1/`, and disconnects without waiting for the response.
    pub(crate) fn send_and_abandon(&mut self, method: &str, path: &str, body: Option<Value>) {
        if let Some(mut client) = self.connect(self.broker)
            && send(&mut client, method, path, body).is_ok()
        {
            self.abandon(client);
        }
    }

    /// Closes, half-closes or resets the connection. Returns it if a response can still arrive.
    fn abandon(&mut self, client: Client) -> Option<Client> {
        sleep(Duration::from_micros(self.rng.u64(..=ABANDON_DELAY_US_MAX) >> self.rng.u8(..12)));
        match self.rng.u8(..3) {
            0 => drop(client),
            1 => client.reset(),
            // This fails if the broker has been killed.
            _ => {
                return client.stream().shutdown(Shutdown::Write).ok().map(|()| client);
            }
        }
        None
    }

    fn connect(&mut self, broker: usize) -> Option<Client> {
        let open = self.connections[broker].take().filter(Client::is_reusable);
        if open.is_none() {
            self.connected_at[broker] = self.workload.now();
        }
        let client = open.or_else(|| Client::try_connect(self.workload.addresses[broker]).ok())?;
        client.set_read_timeout(REQUEST_TIMEOUT);
        Some(client)
    }

    fn round_trip(&mut self, broker: usize, path: &str, body: Option<Value>) -> Outcome {
        let Some(mut client) = self.connect(broker) else {
            return Outcome::Rejected;
        };
        let method = if body.is_some() { "POST" } else { "GET" };
        if send(&mut client, method, path, body).is_err() {
            return Outcome::Unknown;
        }
        let is_abandoned = self.rng.u8(..100) < self.abandon_percent;
        if is_abandoned {
            let Some(half_closed) = self.abandon(client) else {
                return Outcome::Unknown;
            };
            client = half_closed;
        }
        let Ok(response) = client.try_read() else {
            return Outcome::Unknown;
        };
        self.connections[broker] = (!is_abandoned).then_some(client);
        match response.status {
            200 | 201 => Outcome::Success(response.json()),
            204 => Outcome::Success(Value::Null),
            503 if response.json()["reason"] == "not_executed" => Outcome::Rejected,
            429 | 503 if response.json()["code"] == "outcome_unknown" => Outcome::Unknown,
            503 if response.json()["code"] == "ephemeral_forward_failed" => Outcome::Unknown,
            502 if response.json()["code"] == "worker_lost" => Outcome::Unknown,
            504 => Outcome::Unknown,
            500.. if state_workload::ROUTES.contains(&path) => Outcome::Unknown,
            429 | 503 => Outcome::Rejected,
            status => panic!("{path} returned {status}: {}", response.text()),
        }
    }
}

fn send(client: &mut Client, method: &str, path: &str, body: Option<Value>) -> io::Result<()> {
    let body = body.map(|body| body.to_string().into_bytes());
    let request = client.request_bytes(method, &format!("/api/v1/{path}"), body.as_deref());
    client.try_send_raw(&request)
}

pub(crate) fn text(value: &Value) -> &str {
    value.as_str().expect("expected a string")
}

fn offset(object: &Value) -> Option<usize> {
    object["offset"].as_u64().map(|offset| offset as usize)
}

fn parse_message(message: &Value, payload_key: &str) -> Message {
    assert_eq!(message[payload_key], message["transactionId"]);
    Message { offset: offset(message).unwrap(), id: text(&message["transactionId"]).to_owned() }
}
