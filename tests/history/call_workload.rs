//! Callers and workers of request/reply services. They use the Rust library and the HTTP route.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use queen_rpc::{Client, Error, Options, Service};
use serde_json::json;
use tokio::runtime::{self, Runtime};

use crate::checker::calls::CallOutcome;
use crate::cluster::{BROKERS, RECOVERY_TIMEOUT};
use crate::support::eventually_within;
use crate::workload::{Outcome, Session};

/// Enough that every broker is likely to own some.
const QUEUES: usize = 6;
/// Some calls end during a fault, and some outlast it.
const TIMEOUTS_MS: [u64; 3] = [300, 2_000, 7_000];
/// Long enough that requests queue up.
const HANDLER_MS_MAX: u64 = 100;

pub(crate) const OPERATIONS: [fn(&mut Session<'_>); 4] =
    [call_from_library, call_from_library, call_over_http, call_over_http];

/// One library client per broker. Each serves a share of the queues, and every queue has two.
pub(crate) struct Services {
    clients: [Client; BROKERS],
    _running: Vec<Service>,
    runs: Arc<Mutex<BTreeMap<u64, u32>>>,
    next_number: AtomicU64,
    runtime: Runtime,
}

impl Services {
    pub(crate) fn start(addresses: [SocketAddr; BROKERS]) -> Services {
        let runtime = runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let runtime = runtime.unwrap();
        let clients = std::array::from_fn(|first| {
            let _context = runtime.enter();
            let mut urls = addresses.map(|address| format!("http://{address}"));
            urls.rotate_left(first);
            Client::new(&urls, Options::default()).unwrap()
        });
        let runs = Arc::<Mutex<BTreeMap<u64, u32>>>::default();
        let mut running = Vec::new();
        for index in 0..2 * QUEUES {
            let runs = Arc::clone(&runs);
            let handler = move |number: u64| {
                *runs.lock().unwrap().entry(number).or_default() += 1;
                async move {
                    tokio::time::sleep(Duration::from_millis(number * 37 % HANDLER_MS_MAX)).await;
                    Ok::<_, Infallible>(number)
                }
            };
            let queue = queue_name(index / 2);
            let client: &Client = &clients[index % BROKERS];
            running.push(runtime.block_on(client.serve(&queue, handler, 1)).unwrap());
        }
        Services { clients, _running: running, runs, next_number: AtomicU64::new(0), runtime }
    }

    fn next_number(&self) -> u64 {
        self.next_number.fetch_add(1, Ordering::Relaxed)
    }
}

fn queue_name(index: usize) -> String {
    format!("service-{index}")
}

/// Checks that every service has recovered, and records the runs of the handlers.
pub(crate) fn finish(session: &mut Session<'_>) {
    for queue in (0..QUEUES).map(queue_name) {
        eventually_within(RECOVERY_TIMEOUT, "a service replies", || {
            matches!(call(session, &queue), CallOutcome::Replied(_))
        });
    }
    let workload = session.workload;
    workload.history().calls.runs = workload.services.runs.lock().unwrap().clone();
}

fn call_from_library(session: &mut Session<'_>) {
    let queue = queue_name(session.rng.usize(..QUEUES));
    call(session, &queue);
}

fn call(session: &mut Session<'_>, queue: &str) -> CallOutcome {
    let services = &session.workload.services;
    let number = services.next_number();
    let timeout = Duration::from_millis(session.rng.choice(TIMEOUTS_MS).unwrap());
    let reply = services.clients[session.broker].request(queue, number, timeout);
    let outcome = match services.runtime.block_on(reply) {
        Ok(reply) => CallOutcome::Replied(reply),
        Err(
            Error::Timeout | Error::OutcomeUnknown(_) | Error::WorkerLost | Error::ReplyDropped,
        ) => CallOutcome::Unknown,
        Err(_) => CallOutcome::DidNotRun,
    };
    session.workload.history().calls.outcomes.insert(number, outcome);
    outcome
}

fn call_over_http(session: &mut Session<'_>) {
    let number = session.workload.services.next_number();
    let queue = queue_name(session.rng.usize(..QUEUES));
    let timeout_ms = session.rng.choice(TIMEOUTS_MS).unwrap();
    let body = json!({"queue": queue, "payload": number, "timeoutMs": timeout_ms});
    let outcome = match session.request(session.broker, "ephemeral/request", Some(body)).1 {
        Outcome::Success(body) => CallOutcome::Replied(body["payload"].as_u64().unwrap()),
        Outcome::Rejected => CallOutcome::DidNotRun,
        Outcome::Unknown => CallOutcome::Unknown,
    };
    session.workload.history().calls.outcomes.insert(number, outcome);
}
