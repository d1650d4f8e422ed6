//! Producers and consumers of ephemeral queues.

use std::sync::atomic::{AtomicU64, Ordering};

use serde_json::{Value, json};

use crate::checker::ephemeral::{EphemeralDelivery, EphemeralPush};
use crate::cluster::{BROKERS, RECOVERY_TIMEOUT};
use crate::operations::LEASE;
use crate::support::{Broker, eventually_within};
use crate::workload::{Outcome, Session, text};

/// Enough that every broker is likely to own some.
const QUEUES: usize = 12;
const PARTITIONS: [&str; 2] = ["a", "b"];

pub(crate) const OPERATIONS: [fn(&mut Session<'_>); 3] = [produce, produce, consume];

static NEXT_PAYLOAD: AtomicU64 = AtomicU64::new(0);

fn queue_name(index: usize) -> String {
    format!("ephemeral-{index}")
}

pub(crate) fn declare_queues(broker: &Broker) {
    for queue in (0..QUEUES).map(queue_name) {
        let body = json!({"queue": queue, "options": {"leaseSeconds": LEASE.as_secs()}});
        eventually_within(RECOVERY_TIMEOUT, "the queue is declared", || {
            broker.plain_client().post("/api/v1/ephemeral/configure", &body).status == 201
        });
    }
}

/// Checks that the brokers agree on the owners again: each can pop the pushes of another.
pub(crate) fn finish(session: &mut Session<'_>) {
    for queue in (0..QUEUES).map(queue_name) {
        for broker in 0..BROKERS {
            eventually_within(RECOVERY_TIMEOUT, "an ephemeral queue is shared", || {
                let payload = push(session, broker, &queue);
                pop_and_ack(session, (broker + 1) % BROKERS, &queue).contains(&payload)
            });
        }
    }
}

fn produce(session: &mut Session<'_>) {
    let queue = queue_name(session.rng.usize(..QUEUES));
    push(session, session.broker, &queue);
}

fn consume(session: &mut Session<'_>) {
    let queue = queue_name(session.rng.usize(..QUEUES));
    pop_and_ack(session, session.broker, &queue);
}

/// Pushes one message, and returns its payload.
fn push(session: &mut Session<'_>, broker: usize, queue: &str) -> u64 {
    let payload = NEXT_PAYLOAD.fetch_add(1, Ordering::Relaxed);
    let partition = session.rng.choice(PARTITIONS).unwrap();
    let body = json!({"queue": queue, "partition": partition, "messages": [{"payload": payload}]});
    let (call, outcome) = session.request(broker, "ephemeral/push", Some(body));
    let succeeded = match outcome {
        Outcome::Success(_) => Some(true),
        Outcome::Rejected => Some(false),
        Outcome::Unknown => None,
    };
    let mut history = session.workload.history();
    history.ephemeral(queue, partition).pushes.insert(payload, EphemeralPush { call, succeeded });
    payload
}

/// Returns the delivered payloads.
fn pop_and_ack(session: &mut Session<'_>, broker: usize, queue: &str) -> Vec<u64> {
    let path =
        format!("ephemeral/pop?queue={queue}&batch=50&wait={}&timeout=100", session.rng.bool());
    let (call, Outcome::Success(body)) = session.request(broker, &path, None) else {
        return Vec::new();
    };
    let messages = body["messages"].as_array().unwrap();
    let connected_at = session.connected_at[broker];
    let mut acked = Value::Null;
    // Some leases are left to expire, so that they span faults.
    if !messages.is_empty() && session.rng.u8(..10) > 0 {
        let acks = Vec::from_iter(messages.iter().map(|message| json!({"id": message["id"]})));
        let (broker, body) = (session.rng.usize(..BROKERS), json!({"queue": queue, "acks": acks}));
        if let (_, Outcome::Success(response)) =
            session.request(broker, "ephemeral/ack", Some(body))
        {
            acked = response;
        }
    }
    let (mut history, mut payloads) = (session.workload.history(), Vec::new());
    for (index, message) in messages.iter().enumerate() {
        let ["e", generation, partition, sequence] =
            Vec::from_iter(text(&message["id"]).split(':'))[..]
        else {
            panic!("unexpected id: {message}");
        };
        let is_acked = !acked.is_null() && text(&acked["results"][index]["outcome"]) == "acked";
        let delivery = EphemeralDelivery {
            call,
            connected_at,
            generation: u64::from_str_radix(generation, 16).unwrap(),
            sequence: sequence.parse().unwrap(),
            payload: message["payload"].as_u64().unwrap(),
            acked_at: is_acked.then(|| session.workload.now()),
        };
        history.ephemeral(queue, partition).deliveries.push(delivery);
        payloads.push(delivery.payload);
    }
    payloads
}
