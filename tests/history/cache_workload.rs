//! Writers that publish invalidations, and caches that subscribe to them.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use fastrand::Rng;
use serde_json::{Value, json};

use crate::checker::caches::{EventKind, Publish};
use crate::cluster::{BROKERS, RECOVERY_TIMEOUT};
use crate::support::poll::sleep;
use crate::support::session::calls::{Frame, GAP};
use crate::support::session::{self, End, VERSION, raw_frame};
use crate::support::{Broker, Client, eventually_within};
use crate::workload::{Operation, Outcome, Session, Workload, text};

/// The name of a topic says how it loses messages. A `steady` one does so only in a fault, so that
/// no other gap conceals a missing one.
pub(crate) const TOPIC_KINDS: [&str; 4] = ["steady", "overflow", "expiry", "reset"];
pub(crate) const TOPICS: [&str; 9] = [
    "steady-0",
    "steady-1",
    "steady-2",
    "overflow-0",
    "overflow-1",
    "expiry-0",
    "expiry-1",
    "reset-0",
    "reset-1",
];
pub(crate) const CACHES: [&str; 2] = ["first", "second"];

pub(crate) const OPERATIONS: [Operation; 2] = [write, reset];

const BATCH: usize = 4;
const STALL_MS_MAX: u64 = 1_300;

pub(crate) fn declare_topics(broker: &Broker) {
    for topic in TOPICS {
        let options = match topic.split_once('-').unwrap().0 {
            "overflow" => json!({"maxLength": 8}),
            "expiry" => json!({"ttlMs": 200}),
            _ => continue,
        };
        let body = json!({"queue": topic, "options": options});
        eventually_within(RECOVERY_TIMEOUT, "the topic is declared", || {
            broker.plain_client().post("/api/v1/ephemeral/configure", &body).status == 201
        });
    }
}

/// The client of each broker writes to its own partition of the keys, one publish at a time.
fn write(session: &mut Session<'_>) {
    let partition = session.broker;
    for _ in 0..3 {
        let topic = session.rng.choice(TOPICS).unwrap();
        let number = {
            let mut history = session.workload.history();
            let publishes = &mut history.topic(topic).publishes[partition];
            publishes.push(Publish::Unknown);
            publishes.len() - 1
        };
        let body = json!({
            "queue": topic, "publish": true,
            "messages": [{"payload": [partition, number]}],
        });
        let publish = match session.request(session.broker, "ephemeral/push", Some(body)) {
            (call, Outcome::Success(_)) => Publish::Acknowledged(call),
            (_, Outcome::Rejected) => Publish::Rejected,
            (_, Outcome::Unknown) => Publish::Unknown,
        };
        session.workload.history().topic(topic).publishes[partition][number] = publish;
    }
}

fn reset(session: &mut Session<'_>) {
    let topic = format!("reset-{}", session.rng.u8(..2));
    match session.rng.u8(..200) {
        0 => session.send_and_abandon("DELETE", &format!("ephemeral/queue/{topic}"), None),
        1..4 => session.send_and_abandon("POST", "ephemeral/reset", Some(json!({"queue": topic}))),
        _ => {}
    }
}

/// A subscriber that records the events of its topic until `stopped` is set.
pub(crate) struct Cache<'a> {
    pub(crate) workload: &'a Workload,
    pub(crate) topic: &'static str,
    pub(crate) name: &'static str,
    pub(crate) rng: Rng,
    pub(crate) stopped: &'a AtomicBool,
}

impl Cache<'_> {
    pub(crate) fn run(mut self) {
        while self.is_running() {
            self.follow_session();
            sleep(Duration::from_millis(20));
        }
    }

    fn is_running(&self) -> bool {
        !self.stopped.load(Ordering::Relaxed)
    }

    fn is_steady(&self) -> bool {
        self.topic.starts_with("steady")
    }

    fn record(&self, kind: EventKind) {
        self.workload.history().topic(self.topic).record(self.name, kind);
    }

    /// Records a batch, and sometimes stalls so that the cache falls behind.
    fn receive(&mut self, payloads: &[Value]) {
        for payload in payloads {
            let [partition, number] = [0, 1].map(|index| payload[index].as_u64().unwrap() as usize);
            self.record(EventKind::Message { partition, number });
        }
        if !self.is_steady() && !payloads.is_empty() && self.rng.u8(..25) == 0 {
            sleep(Duration::from_millis(self.rng.u64(..STALL_MS_MAX)));
        }
    }

    /// Subscribes through any broker, and returns when the session or the subscription has ended.
    fn follow_session(&mut self) -> Option<()> {
        let client =
            Client::try_connect(self.workload.addresses[self.rng.usize(..BROKERS)]).ok()?;
        client.set_read_timeout(Duration::from_secs(1));
        let mut session = session::Session::try_open(client).ok()?.ok()?;
        let frames = json!([
            {"op": "connect", "id": 0, "version": VERSION},
            {"op": "subscribe", "id": 1, "queue": self.topic, "credit": BATCH},
        ]);
        session.try_send_raw(&raw_frame(0x81, frames.to_string())).ok()?;
        while self.is_running() {
            // These come from one WebSocket message, so they are all of one kind.
            let (controls, data) = match session.try_take_all() {
                Ok(frames) => frames,
                Err(End::TimedOut) => continue,
                Err(_) => break,
            };
            for frame in controls {
                match text(&frame["op"]) {
                    "result" if frame["status"] != 200 => return None,
                    "result" if frame["id"] == 1 => self.record(EventKind::Subscribed),
                    "ended" | "reconnect" => return None,
                    _ => {}
                }
            }
            for frames in data.chunk_by(|a, b| a.kind == b.kind) {
                if frames[0].kind == GAP {
                    self.record(EventKind::Gap);
                    continue;
                }
                self.receive(&Vec::from_iter(frames.iter().map(Frame::json)));
                let credit = Frame::credit(1, frames.len() as u32);
                session.try_send_raw(&raw_frame(0x82, credit.encode())).ok()?;
            }
        }
        None
    }
}
