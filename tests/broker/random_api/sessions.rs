//! Sessions that send valid, extreme and damaged frames, check what they receive, and disconnect.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::net::{Shutdown, SocketAddr};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use fastrand::Rng;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use super::generator::{Generator, Record, corrupt};
use super::state::{TENANTS, Tenant};
use super::{HANG_TIMEOUT, chance, pick};
use crate::support::poll::{sleep, step};
use crate::support::session::calls::*;
use crate::support::session::{End, VERSION, raw_frame};
use crate::support::{Client, Session};

/// The input of one session, and what the broker may send in return.
#[derive(Default)]
struct Script {
    bytes: Vec<u8>,
    /// The ids of the frames that must still get a result or an outcome.
    pending: BTreeSet<u32>,
    /// The ids of the calls that have had no outcome.
    calls: BTreeSet<u32>,
    /// The most messages that each subscriber may still receive.
    credits: BTreeMap<u32, u64>,
    /// The id and the queue of each `serve`.
    workers: Vec<(u32, String)>,
    /// The queue of each `subscribe` and `watch`.
    topics: Vec<String>,
    /// Whether bytes were changed, so that the other fields do not apply.
    is_damaged: bool,
}

/// Runs one session, and returns whether it received the result of `connect`.
pub(super) fn run(rng: &mut Rng, address: SocketAddr, tenant: &Tenant, document: &Value) -> bool {
    let Ok(client) = Client::try_connect(address) else {
        step();
        return false;
    };
    client.set_read_timeout(HANG_TIMEOUT);
    let Ok(Ok(mut session)) = Session::try_open(client.with_header("authorization", &tenant.token))
    else {
        step();
        return false;
    };
    let mut script = Script::new(&mut Generator {
        extreme_percent: pick(rng, &[0, 0, 10, 30]),
        rng,
        document,
        tenant,
        record: Record::new(),
        keys: BTreeSet::new(),
        is_long_poll: false,
    });
    let (output, unsent) = mpsc::channel();
    output.send(std::mem::take(&mut script.bytes)).expect("the receiver exists");
    let mut socket = session.stream().try_clone().expect("clone socket");
    let is_abandoned = script.is_damaged || rng.bool();
    let mut unread = 0;
    if is_abandoned {
        socket.set_read_timeout(Some(Duration::from_millis(50))).expect("timeout");
        socket.set_write_timeout(Some(Duration::from_millis(100))).expect("timeout");
        unread = rng.usize(..=script.pending.len());
    }
    thread::scope(|scope| {
        // The broker stops reading while its frames are unread. Errors also reach the reader.
        scope.spawn(move || unsent.iter().all(|bytes| socket.write_all(&bytes).is_ok()));
        let output = output;
        while script.pending.len() > unread {
            let (controls, data) = match session.try_take_all() {
                Ok(frames) => frames,
                Err(End::TimedOut) if !is_abandoned => panic!("hang at {:?}", script.pending),
                Err(_) => break,
            };
            controls.iter().for_each(|frame| script.check_control(frame, tenant));
            for frame in data {
                script.check_data(&frame, tenant);
                if matches!(frame.kind, CALL | CANCEL) && chance(rng, 80) {
                    let mut answers = Vec::new();
                    // The larger number of parts can exceed the window.
                    if frame.flags & PART != 0 || chance(rng, 5) {
                        for _ in 0..pick(rng, &[0, 1, 3, 60]) {
                            let part = with_content(rng, tenant, frame.answer(REPLY));
                            answers.extend(part.with_flags(PART).encode());
                        }
                    }
                    answers.extend(answer(rng, tenant, &frame).encode());
                    _ = output.send(raw_frame(0x82, answers));
                }
            }
        }
    });
    sleep(Duration::from_micros(rng.u64(..20_000) >> rng.u32(..12)));
    match rng.u8(..4) {
        0 => _ = session.try_send_raw(&raw_frame(0x88, "")),
        1 => _ = session.stream().shutdown(Shutdown::Write),
        _ => session.reset(),
    }
    !script.pending.contains(&0)
}

impl Script {
    fn new(generator: &mut Generator) -> Script {
        let connect = json!({"op": "connect", "id": 0, "version": VERSION});
        let mut script =
            Script { bytes: raw_frame(0x81, connect.to_string()), ..Script::default() };
        script.pending.insert(0);
        let mut ids = 1..;
        for _ in 0..pick(generator.rng, &[1, 2, 4, 16]) {
            let ids = ids.by_ref().take(pick(generator.rng, &[1, 1, 2, 8]));
            let (opcode, mut payload) = if generator.rng.bool() {
                let frames = ids.map(|id| script.control_frame(generator, id));
                (1, Value::from_iter(frames).to_string().into_bytes())
            } else {
                (
                    2,
                    Vec::from_iter(ids.map(|id| script.data_frame(generator, id).encode()))
                        .concat(),
                )
            };
            let rng = &mut *generator.rng;
            if chance(rng, 3) {
                corrupt(rng, &mut payload);
                script.is_damaged = true;
            }
            let (start, end) = payload.split_at(rng.usize(..=payload.len()));
            let mut message = match rng.u8(..4) {
                0 => [raw_frame(opcode, start), raw_frame(0x89, ""), raw_frame(0x80, end)].concat(),
                _ => raw_frame(0x80 | opcode, &payload),
            };
            if chance(rng, 2) {
                // This can reach the header of a data frame.
                let at = rng.usize(..message.len().min(8 + HEADER_BYTES));
                message[at] = rng.u8(..);
                script.is_damaged = true;
            }
            script.bytes.extend(message);
        }
        script
    }

    fn control_frame(&mut self, generator: &mut Generator, id: u32) -> Value {
        let ops = [
            "serve",
            "serve",
            "serve",
            "unserve",
            "subscribe",
            "subscribe",
            "watch",
            "unsubscribe",
            "members",
            "renew",
            "ping",
        ];
        let op = pick(generator.rng, &ops);
        let mut frame = generator.value("", &schema(op));
        let rng = &mut *generator.rng;
        frame["op"] = json!(op);
        let subscriber = rng.choice(self.credits.keys().copied()).unwrap_or(id);
        match op {
            "serve" => self.workers.extend(frame["queue"].as_str().map(|queue| (id, queue.into()))),
            "unserve" => frame["member"] = json!(rng.choice(&self.workers).map_or(id, |it| it.0)),
            "unsubscribe" => frame["member"] = json!(subscriber),
            "renew" if rng.bool() => {
                let token = &TENANTS[rng.usize(..TENANTS.len())].token;
                frame["token"] = json!(token.strip_prefix("Bearer "));
            }
            _ => {}
        }
        if op == "subscribe" || op == "watch" {
            self.credits.insert(id, frame["credit"].as_f64().unwrap_or(0.0) as u64);
            self.topics.extend(frame["queue"].as_str().map(String::from));
        }
        if chance(rng, 90) {
            frame["id"] = json!(id);
            self.pending.insert(id);
        }
        frame
    }

    fn data_frame(&mut self, generator: &mut Generator, id: u32) -> Frame {
        let name = generator.value("queue", &json!({"type": "string"}));
        let Generator { ref mut rng, tenant, extreme_percent, .. } = *generator;
        let (member, queue) = match rng.choice(&self.workers).filter(|_| chance(rng, 80)) {
            Some((member, queue)) => (*member, queue.as_str()),
            None => (id, name.as_str().unwrap_or_default()),
        };
        match rng.u8(..16) {
            0 => {
                let cancelled = rng.choice(&self.calls).copied().unwrap_or(id);
                self.pending.remove(&cancelled);
                Frame::cancel(cancelled)
            }
            1 => {
                let credit = Frame::credit(pick(rng, &[member, 0]), pick(rng, &[0, 1, u32::MAX]));
                Frame { id: rng.choice(&self.calls).copied().unwrap_or(id), ..credit }
            }
            // The worker may not hold this call, or not have received it yet.
            2 => {
                let guess = Frame { id: rng.u32(..4), member, ..Frame::default() };
                answer(rng, tenant, &guess)
            }
            3 | 4 => {
                let member = rng.choice(self.credits.keys().copied()).unwrap_or(id);
                let added = pick(rng, &[0, 1, 5, u32::MAX]);
                if let Some(credit) = self.credits.get_mut(&member) {
                    *credit = credit.saturating_add(added.into());
                }
                Frame::credit(member, added)
            }
            5..9 => {
                let topic = rng.choice(&self.topics).filter(|_| chance(rng, 80));
                let topic = topic.map_or(queue, String::as_str);
                let topic = &topic[..topic.floor_char_boundary(u16::MAX.into())];
                let mut publish = Frame { id, ..Frame::publish(topic, tenant.marker) };
                if chance(rng, 30) {
                    publish = with_content(rng, tenant, publish);
                }
                if rng.bool() {
                    publish = publish.with_ttl_ms(pick(rng, &[0, 1, 60, u32::MAX]));
                }
                if chance(rng, extreme_percent) {
                    publish.flags = rng.u8(..);
                }
                self.calls.insert(id);
                self.pending.insert(id);
                publish
            }
            _ => {
                let queue = &queue[..queue.floor_char_boundary(u16::MAX.into())];
                let mut call = with_content(rng, tenant, Frame { id, ..Frame::call(queue, 0) })
                    .with_flags(pick(rng, &[0, 0, WAIT, BROADCAST, PART, PART | WAIT]))
                    .with_timeout_ms(pick(rng, &[1, 10, 60, 60, TIMEOUT_MS]));
                if chance(rng, extreme_percent) {
                    (call.flags, call.value) = (rng.u8(..16), pick(rng, &[0, 10, u32::MAX]));
                }
                self.calls.insert(id);
                self.pending.extend((call.value != TIMEOUT_MS).then_some(id));
                call
            }
        }
    }

    fn check_control(&mut self, frame: &Value, tenant: &Tenant) {
        let text = frame.to_string();
        assert_not_leaked(&text, tenant);
        let status = frame["status"].as_u64().unwrap_or(200);
        assert!(status != 500 && (status < 400 || frame["code"].is_string()), "{text:.2000}");
        if let Some(id) = frame["id"].as_u64() {
            self.pending.remove(&(id as u32));
        }
    }

    fn check_data(&mut self, frame: &Frame, tenant: &Tenant) {
        for field in [frame.name.as_bytes(), &frame.headers, &frame.payload] {
            assert_not_leaked(&String::from_utf8_lossy(field), tenant);
        }
        if frame.kind == FAILURE {
            assert!(frame.value != 500 && frame.json()["code"] == frame.name, "{frame:?}");
        }
        let is_known = match frame.member {
            0 if frame.kind == RECIPIENTS || frame.flags & PART != 0 => {
                self.calls.contains(&frame.id)
            }
            0 => {
                self.pending.remove(&frame.id);
                self.calls.remove(&frame.id)
            }
            member if frame.kind == MESSAGE || frame.kind == GAP => {
                // A damaged frame can publish anything, but only valid JSON is accepted.
                if frame.kind == MESSAGE {
                    serde_json::from_slice::<IgnoredAny>(&frame.payload).expect("a JSON message");
                }
                self.credits.get_mut(&member).is_some_and(|credit| {
                    let rest = credit.checked_sub((frame.kind == MESSAGE).into());
                    rest.map(|rest| *credit = rest).is_some()
                })
            }
            member => self.workers.iter().any(|worker| worker.0 == member),
        };
        assert!(
            is_known || self.is_damaged,
            "for no call, worker or credit of this session: {frame:?}"
        );
    }
}

fn assert_not_leaked(text: &str, tenant: &Tenant) {
    let is_leaked = |other: &Tenant| other.id != tenant.id && text.contains(other.marker);
    assert!(!TENANTS.iter().any(is_leaked), "another tenant's data: {text:.2000}");
}

fn answer(rng: &mut Rng, tenant: &Tenant, call: &Frame) -> Frame {
    let answer = call.answer(pick(rng, &[REPLY, REPLY, ERROR, FAILURE, END]));
    let name = pick(rng, &["", tenant.marker]).into();
    with_content(rng, tenant, Frame { name, ..answer })
}

/// Adds headers and a payload, which need not be the JSON that they claim to be.
fn with_content(rng: &mut Rng, tenant: &Tenant, frame: Frame) -> Frame {
    let object = format!(r#"{{"error":"{}"}}"#, tenant.marker);
    // The larger size counts towards the buffer budgets.
    let large = format!(r#""{}""#, tenant.marker.repeat(2_000));
    frame
        .with_headers(pick(rng, &["", "", "", &object, &object[1..]]))
        .with_bytes(pick(rng, &[&object, &object, &object, &object[1..], "", &large]))
        .with_flags(pick(rng, &[JSON, JSON, 0]))
}

/// The schema of a frame's fields, besides those that refer to earlier frames.
fn schema(op: &str) -> Value {
    let [string, integer] = ["string", "integer"].map(|kind| json!({"type": kind}));
    let (required, properties) = match op {
        "serve" => (
            json!(["queue", "slots"]),
            json!({"queue": string, "slots": integer, "busy": integer, "broadcast": string, "label": {}}),
        ),
        "subscribe" => {
            (json!(["queue", "credit"]), json!({"queue": string, "credit": integer, "label": {}}))
        }
        "watch" => (json!(["queue", "credit"]), json!({"queue": string, "credit": integer})),
        "members" => {
            (json!(["queue"]), json!({"queue": string, "after": string, "limit": integer}))
        }
        "renew" => (json!([]), json!({"token": string})),
        _ => (json!([]), json!({})),
    };
    json!({"type": "object", "required": required, "properties": properties})
}
