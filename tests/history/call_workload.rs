//! Callers and workers of request/reply services. They use the Rust library and the HTTP route.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use queen_rpc::{Client, Error, Options, ServeOptions, Service};
use serde_json::json;
use tokio::runtime::{self, Runtime};

use crate::checker::calls::{Broadcast, CallOutcome};
use crate::cluster::{BROKERS, RECOVERY_TIMEOUT};
use crate::support::eventually_within;
use crate::workload::{Outcome, Session};

/// Enough that every broker is likely to own some.
const QUEUES: usize = 6;
/// Some calls end during a fault, and some outlast it.
const TIMEOUTS_MS: [u64; 3] = [300, 2_000, 7_000];
/// Short, so that each queue gets broadcasts throughout a fault.
const BROADCAST_TIMEOUTS_MS: [u64; 2] = [300, 1_000];
/// Long enough that requests queue up.
const HANDLER_MS_MAX: u64 = 100;

pub(crate) const OPERATIONS: [fn(&mut Session<'_>); 5] =
    [call_from_library, call_from_library, call_over_http, call_over_http, broadcast_to_any];

/// One library client per broker. Each serves a share of the queues, and every queue has two.
/// Each is also a broadcast worker of every queue.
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
            Client::new(&urls, Options { shuffle_urls: false, ..Options::default() }).unwrap()
        });
        let runs = Arc::<Mutex<BTreeMap<u64, u32>>>::default();
        let mut running = Vec::new();
        for index in 0..2 * QUEUES {
            let runs = Arc::clone(&runs);
            let handler = move |number: u64| {
                *runs.lock().unwrap().entry(number).or_default() += 1;
                async move {
                    tokio::time::sleep(Duration::from_millis(number * 37 % HANDLER_MS_MAX)).await;
                    Ok::<_, !>(number)
                }
            };
            let queue = queue_name(index / 2);
            let client: &Client = &clients[index % BROKERS];
            running.push(runtime.block_on(client.serve(&queue, handler, 1)).unwrap());
        }
        for index in 0..BROKERS * QUEUES {
            let (runs, worker) = (Arc::clone(&runs), index % BROKERS);
            let handler = move |first: u64| {
                let number = first + worker as u64;
                *runs.lock().unwrap().entry(number).or_default() += 1;
                async move { Ok::<_, !>(number) }
            };
            let queue = queue_name(index / BROKERS);
            let options = ServeOptions { broadcast: true, ..ServeOptions::from(64) };
            let client: &Client = &clients[worker];
            running.push(runtime.block_on(client.serve(&queue, handler, options)).unwrap());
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
    for queue in 0..QUEUES {
        eventually_within(RECOVERY_TIMEOUT, "all broadcast workers reply", || {
            broadcast(session, queue) == BROKERS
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
        Err(error) => outcome_of(&error),
    };
    session.workload.history().calls.outcomes.insert(number, outcome);
    outcome
}

fn outcome_of(error: &Error) -> CallOutcome {
    match error {
        Error::Timeout | Error::OutcomeUnknown(_) | Error::WorkerLost | Error::ReplyDropped => {
            CallOutcome::Unknown
        }
        _ => CallOutcome::DidNotRun,
    }
}

fn broadcast_to_any(session: &mut Session<'_>) {
    let queue = session.rng.usize(..QUEUES);
    broadcast(session, queue);
}

/// Returns the number of replies. The part of each worker has a call number of its own.
fn broadcast(session: &mut Session<'_>, queue: usize) -> usize {
    let workload = session.workload;
    let Services { clients, runtime, next_number, .. } = &workload.services;
    let first = next_number.fetch_add(BROKERS as u64, Ordering::Relaxed);
    let timeout = Duration::from_millis(session.rng.choice(BROADCAST_TIMEOUTS_MS).unwrap());
    let start = workload.now();
    let mut outcomes = [CallOutcome::Unknown; BROKERS];
    let mut workers = Vec::new();
    let mut is_complete = true;
    match runtime.block_on(clients[session.broker].request_many(&queue_name(queue), first, timeout))
    {
        Ok(mut replies) => {
            while let Some(reply) = runtime.block_on(replies.next::<u64>()) {
                is_complete &= reply.is_ok();
                if let Ok(number) = reply {
                    let worker = (number - first) as usize;
                    outcomes[worker] = CallOutcome::Replied(number);
                    workers.push(worker);
                }
            }
        }
        Err(error) => {
            is_complete = error.code() == "no_responders";
            outcomes.fill(outcome_of(&error));
        }
    }
    let (end, replies) = (workload.now(), workers.len());
    let calls = &mut workload.history().calls;
    calls.outcomes.extend((first..).zip(outcomes));
    calls.broadcasts.push(Broadcast { queue, start, end, workers, is_complete });
    replies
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
