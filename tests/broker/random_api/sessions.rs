//! Sessions that send valid, extreme and damaged frames, check what they receive, and disconnect.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::net::{Shutdown, SocketAddr};
use std::sync::Mutex;
use std::thread;
use std::time::Duration;

use fastrand::Rng;
use serde_json::{Value, json};

use super::generator::{Generator, Record, corrupt};
use super::state::{TENANTS, Tenant};
use super::{HANG_TIMEOUT, chance, pick};
use crate::support::poll::{sleep, step};
use crate::support::session::{End, raw_frame};
use crate::support::{Client, Session};

/// The latest values that sessions of either tenant have received.
#[derive(Default)]
pub(super) struct Sessions {
    reply_address: Mutex<String>,
    message_id: Mutex<Value>,
}

/// The input of one session, and what the broker may send in return.
#[derive(Default)]
struct Script {
    bytes: Vec<u8>,
    /// The ids of the frames that must still get a result.
    pending: BTreeSet<u64>,
    /// The most messages that each subscription may still receive.
    credits: BTreeMap<u64, u64>,
    /// Whether bytes were changed, so that the other fields do not apply.
    is_damaged: bool,
}

impl Sessions {
    /// Runs one session, and returns whether it received the result of `connect`.
    pub(super) fn run(
        &self,
        rng: &mut Rng,
        address: SocketAddr,
        tenant: &Tenant,
        document: &Value,
    ) -> bool {
        let Ok(client) = Client::try_connect(address) else {
            step();
            return false;
        };
        client.set_read_timeout(HANG_TIMEOUT);
        let Ok(Ok(mut session)) =
            Session::try_open(client.with_header("authorization", &tenant.token))
        else {
            step();
            return false;
        };
        let mut script = self.script(&mut Generator {
            extreme_percent: pick(rng, &[0, 0, 10, 30]),
            rng,
            document,
            tenant,
            record: Record::new(),
            keys: BTreeSet::new(),
            is_long_poll: false,
        });
        let bytes = std::mem::take(&mut script.bytes);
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
            scope.spawn(move || socket.write_all(&bytes).is_ok());
            while script.pending.len() > unread {
                match session.try_take(|_| true) {
                    Ok(frame) => self.check(&frame, &mut script, tenant),
                    Err(End::TimedOut) if !is_abandoned => panic!("hang at {:?}", script.pending),
                    Err(_) => break,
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

    fn script(&self, generator: &mut Generator) -> Script {
        let mut script =
            Script { bytes: raw_frame(0x81, r#"{"op":"connect","id":0}"#), ..Script::default() };
        script.pending.insert(0);
        let mut ids = 1..;
        for _ in 0..pick(generator.rng, &[1, 2, 4, 16]) {
            let count = pick(generator.rng, &[1, 1, 2, 8]);
            let frames = ids.by_ref().take(count).map(|id| self.frame(generator, id, &mut script));
            let mut text = Value::from_iter(frames).to_string().into_bytes();
            let rng = &mut *generator.rng;
            if chance(rng, 3) {
                corrupt(rng, &mut text);
                script.is_damaged = true;
            }
            let opcode = pick(rng, &[1, 2]);
            let (start, end) = text.split_at(rng.usize(..=text.len()));
            let mut message = match rng.u8(..4) {
                0 => [raw_frame(opcode, start), raw_frame(0x89, ""), raw_frame(0x80, end)].concat(),
                _ => raw_frame(0x80 | opcode, &text),
            };
            if chance(rng, 2) {
                let at = rng.usize(..message.len().min(8));
                message[at] = rng.u8(..);
                script.is_damaged = true;
            }
            script.bytes.extend(message);
        }
        script
    }

    fn frame(&self, generator: &mut Generator, id: u64, script: &mut Script) -> Value {
        let ops = [
            "push",
            "push",
            "push",
            "subscribe",
            "subscribe",
            "credit",
            "ack",
            "unsubscribe",
            "renew",
            "ping",
        ];
        let op = pick(generator.rng, &ops);
        let mut frame = generator.value("", &schema(op, generator.document));
        let rng = &mut *generator.rng;
        frame["op"] = json!(op);
        frame["id"] = json!(id);
        let subscription = rng.choice(script.credits.keys().copied()).unwrap_or(id);
        match op {
            "push" if chance(rng, 30) => {
                frame["queue"] = json!(*self.reply_address.lock().unwrap())
            }
            "ack" if rng.bool() => {
                frame["acks"] = json!([{"id": *self.message_id.lock().unwrap()}])
            }
            "credit" | "unsubscribe" => frame["subscription"] = json!(subscription),
            "renew" if rng.bool() => {
                let token = &TENANTS[rng.usize(..TENANTS.len())].token;
                frame["token"] = json!(token.strip_prefix("Bearer "));
            }
            _ => {}
        }
        if op == "subscribe" || op == "credit" {
            let credit =
                script.credits.entry(if op == "credit" { subscription } else { id }).or_default();
            *credit = credit.saturating_add(frame["credit"].as_f64().unwrap_or(0.0) as u64);
        }
        if chance(rng, 20) {
            frame["quiet"] = json!(true);
        } else if op != "credit" {
            script.pending.insert(id);
        }
        frame
    }

    fn check(&self, frame: &Value, script: &mut Script, tenant: &Tenant) {
        let text = frame.to_string();
        let is_leaked = |other: &Tenant| other.id != tenant.id && text.contains(other.marker);
        assert!(!TENANTS.iter().any(is_leaked), "another tenant's data: {text:.2000}");
        let status = frame["status"].as_u64().unwrap_or(200);
        assert!(status != 500 && (status < 400 || frame["code"].is_string()), "{text:.2000}");
        if let Some(id) = frame["id"].as_u64() {
            script.pending.remove(&id);
        }
        if let Some(address) = frame["replyTo"].as_str() {
            *self.reply_address.lock().unwrap() = address.to_owned();
        }
        if let Some(messages) = frame["messages"].as_array().filter(|_| !script.is_damaged) {
            let credit = script.credits.get_mut(&frame["subscription"].as_u64().expect("an id"));
            let credit = credit.expect("a subscription of this session");
            *credit = credit.checked_sub(messages.len() as u64).expect("enough credit");
            // An id contains its partition, and the other tenant may send it and see it echoed.
            let id = &messages[0]["id"];
            if id.as_str().is_some_and(|id| !id.contains(tenant.marker)) {
                *self.message_id.lock().unwrap() = id.clone();
            }
        }
    }
}

/// The schema of a frame's fields, besides those that refer to earlier frames.
fn schema(op: &str, document: &Value) -> Value {
    let [string, integer] = ["string", "integer"].map(|kind| json!({"type": kind}));
    let object = |required: Value, properties: Value| json!({"type": "object", "required": required, "properties": properties});
    let body = || {
        let operation = &document["paths"][format!("/api/v1/ephemeral/{op}")]["post"];
        operation["requestBody"]["content"]["application/json"]["schema"].clone()
    };
    match op {
        "push" => {
            let properties =
                json!({"queue": string, "partition": string, "ttlMs": integer, "payload": {}});
            json!({"anyOf": [body(), object(json!(["queue", "payload"]), properties)]})
        }
        "ack" => body(),
        "subscribe" => object(
            json!(["queue", "credit"]),
            json!({"queue": string, "partition": string, "group": string, "credit": integer, "autoAck": {"type": "boolean"}}),
        ),
        "credit" => object(json!(["credit"]), json!({"credit": integer})),
        _ => object(json!([]), json!({"token": string})),
    }
}
