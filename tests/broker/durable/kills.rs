//! Repeatedly kills a lone broker and its database under load. Every accepted push must be stored
//! once and in order, and no successful ack may be undone.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::durable::fixture::{WAIT_TIMEOUT, durable_broker, wait_until_drained};
use crate::support::data_dir::DataDir;
use crate::support::poll::step;
use crate::support::{Broker, Client, Database, Server, eventually_within};

const PRODUCERS: usize = 3;
const CONSUMERS: usize = 2;
const QUEUE: &str = "killed";

/// The default for `QUEEN_TEST_KILLS`.
const KILLS: u64 = 10;

/// Minimum number of responses between two kills.
const RESPONSES_MIN: u64 = 20;

/// State shared by the producer and consumer threads.
#[derive(Debug, Default)]
struct Workload {
    /// The number of accepted pushes per partition.
    pushed: Mutex<BTreeMap<String, u64>>,
    /// The time of the first successful ack, by transaction id.
    acked: Mutex<BTreeMap<String, Instant>>,
    responses: AtomicU64,
    stopped: AtomicBool,
    address: Mutex<Option<std::net::SocketAddr>>,
}

impl Workload {
    fn is_stopped(&self) -> bool {
        self.stopped.load(Ordering::SeqCst)
    }

    /// Sends a request, reconnecting if necessary. Returns `None` if the outcome is unknown.
    fn request(
        &self,
        connection: &mut Option<Client>,
        method: &str,
        target: &str,
        body: Option<&Value>,
    ) -> Option<(u16, Value)> {
        if connection.is_none() {
            let address = (*self.address.lock().unwrap())?;
            let client = Client::try_connect(address).ok()?;
            client.set_read_timeout(Duration::from_secs(20));
            *connection = Some(client);
        }
        let client = connection.as_mut()?;
        let text = body.map(Value::to_string);
        let bytes = client.request_bytes(method, target, text.as_deref().map(str::as_bytes));
        let response = match client.try_send_raw(&bytes).and_then(|()| client.try_read()) {
            Ok(response) => response,
            Err(_) => {
                *connection = None;
                return None;
            }
        };
        if !client.is_reusable() {
            *connection = None;
        }
        let value = if response.body.is_empty() { Value::Null } else { response.json() };
        self.responses.fetch_add(1, Ordering::SeqCst);
        Some((response.status, value))
    }

    /// Pushes consecutive numbers, retrying each until it is accepted.
    fn produce(&self, number: usize) {
        let partition = format!("p{number}");
        let mut connection = None;
        for count in 0.. {
            let item = json!({
                "queue": QUEUE, "partition": partition, "payload": count,
                "transactionId": format!("{partition}-{count}"),
            });
            let body = json!({"items": [item]});
            loop {
                if self.is_stopped() {
                    return;
                }
                match self.request(&mut connection, "POST", "/api/v1/push", Some(&body)) {
                    Some((201, response)) => {
                        let status = response[0]["status"].as_str().unwrap_or_default().to_owned();
                        let known = ["queued", "duplicate", "buffered"];
                        assert!(known.contains(&&*status), "{response}");
                        break;
                    }
                    Some((503 | 429, _)) | None => step(),
                    Some((status, response)) => panic!("{status}: {response}"),
                }
            }
            self.pushed.lock().unwrap().insert(partition.clone(), count + 1);
        }
    }

    /// Pops and acks, checking that no acked message is redelivered.
    fn consume(&self) {
        let mut connection = None;
        let target = format!(
            "/api/v1/pop/queue/{QUEUE}?consumerGroup=workers&subscriptionMode=all&batch=5&partitions=2&leaseSeconds=2"
        );
        while !self.is_stopped() {
            let sent_at = Instant::now();
            let leased = self.request(&mut connection, "GET", &target, None);
            let Some((200, popped)) = leased else {
                step();
                continue;
            };
            let messages = popped["messages"].as_array().cloned().unwrap_or_default();
            for message in &messages {
                let id = message["transactionId"].as_str().unwrap();
                let acked_at = self.acked.lock().unwrap().get(id).copied();
                assert!(
                    acked_at.is_none_or(|at| at > sent_at),
                    "{id} was redelivered after its ack"
                );
            }
            let acks: Vec<Value> = messages
                .iter()
                .map(|message| {
                    json!({
                        "transactionId": message["transactionId"],
                        "partitionId": message["partitionId"],
                        "leaseId": message["leaseId"],
                    })
                })
                .collect();
            let body = json!({"acknowledgments": acks, "consumerGroup": "workers"});
            let response = self.request(&mut connection, "POST", "/api/v1/ack/batch", Some(&body));
            if let Some((200, outcomes)) = response {
                let outcomes = outcomes.as_array().cloned().unwrap_or_default();
                let done = outcomes.iter().filter(|outcome| outcome["success"] == true);
                let ids = done.map(|outcome| outcome["transactionId"].as_str().unwrap().to_owned());
                for id in ids {
                    self.acked.lock().unwrap().entry(id).or_insert_with(Instant::now);
                }
            }
        }
    }
}

/// Consumes all available messages and returns their ids by partition, in delivery order.
fn drain(broker: &Broker, group: &str) -> BTreeMap<String, Vec<String>> {
    let mut delivered: BTreeMap<String, Vec<String>> = BTreeMap::new();
    let mut client = broker.plain_client();
    let target = format!(
        "/api/v1/pop/queue/{QUEUE}?consumerGroup={group}&subscriptionMode=all&batch=1000&partitions=8&autoAck=true"
    );
    loop {
        let response = client.get(&target);
        if response.status == 204 {
            return delivered;
        }
        let popped = response.expect(200);
        for message in popped["messages"].as_array().unwrap() {
            let partition = message["partition"].as_str().unwrap().to_owned();
            let id = message["transactionId"].as_str().unwrap().to_owned();
            delivered.entry(partition).or_default().push(id);
        }
    }
}

/// Kills the broker, or all processes of its database, or both.
fn kill(round: u64, broker: Broker, database: &Database) -> Broker {
    match round % 3 {
        0 => {
            broker.kill();
            broker.restart()
        }
        1 => {
            database.server().kill_all();
            database.server().restart();
            broker
        }
        _ => {
            database.server().kill_all();
            broker.kill();
            database.server().restart();
            broker.restart()
        }
    }
}

#[test]
fn acknowledged_writes_survive_kill() {
    let kills = match std::env::var("QUEEN_TEST_KILLS") {
        Ok(text) => text.parse().unwrap(),
        Err(_) => KILLS,
    };
    let (database, data_dir) = (Server::start().database(), DataDir::empty());
    let builder = durable_broker(&database);
    let mut broker = builder.set("QUEEN_DATA_DIR", data_dir.data().display()).start();
    wait_until_drained(&broker);
    let workload = Workload::default();
    *workload.address.lock().unwrap() = Some(broker.address());
    let broker = thread::scope(|scope| {
        (0..PRODUCERS).for_each(|number| {
            let workload = &workload;
            scope.spawn(move || workload.produce(number));
        });
        (0..CONSUMERS).for_each(|_| {
            scope.spawn(|| workload.consume());
        });
        // Errors count as responses below, so the rounds alone do not guarantee an ack.
        eventually_within(WAIT_TIMEOUT, "a message is acked", || {
            !workload.acked.lock().unwrap().is_empty()
        });
        for round in 0..kills {
            let before = workload.responses.load(Ordering::SeqCst);
            // Vary the interval so that kills hit different phases of the workload.
            let enough = before + RESPONSES_MIN + (round * 7) % 31;
            eventually_within(WAIT_TIMEOUT, "the broker responds", || {
                workload.responses.load(Ordering::SeqCst) >= enough
            });
            broker = kill(round, broker, &database);
        }
        workload.stopped.store(true, Ordering::SeqCst);
        broker
    });
    wait_until_drained(&broker);
    let pushed = workload.pushed.lock().unwrap().clone();
    let delivered = drain(&broker, "audit");
    for (partition, count) in &pushed {
        let expected: Vec<String> = (0..*count).map(|n| format!("{partition}-{n}")).collect();
        let mut actual = delivered[partition].clone();
        // The last push may have been stored without a response.
        actual.truncate(expected.len().max(actual.len().saturating_sub(1)));
        assert_eq!(actual, expected, "{partition}");
    }
    // Outstanding leases expire after two seconds.
    let acked = workload.acked.lock().unwrap().clone();
    assert!(!acked.is_empty() && pushed.values().all(|count| *count > 0));
    let mut remaining: Vec<String> = Vec::new();
    eventually_within(WAIT_TIMEOUT, "the workers' leases end", || {
        remaining.extend(drain(&broker, "workers").into_values().flatten());
        let all: u64 = delivered.values().map(|ids| ids.len() as u64).sum();
        let lag = broker.plain_client().get("/api/v1/consumer-groups").json();
        let rows = lag.as_array().into_iter().flatten();
        let rows = rows.filter(|row| row["name"] == "workers");
        all > 0 && rows.map(|row| row["totalLag"].as_u64().unwrap_or(0)).sum::<u64>() == 0
    });
    for id in acked.keys() {
        assert!(!remaining.contains(id), "{id} was redelivered after its ack");
    }
}
