//! Sessions that send requests to any route, cancel some, and disconnect.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::thread;
use std::time::Duration;

use fastrand::Rng;
use serde_json::json;

use super::state::Tenant;
use super::{HANG_TIMEOUT, chance, pick};
use crate::support::poll::{sleep, step};
use crate::support::session::calls::Frame;
use crate::support::session::requests::NEEDS_RECEIPT;
use crate::support::session::{End, VERSION, raw_frame};
use crate::support::{Client, Response, Session};

/// Sends `requests`, each with whether it is a long poll, and returns the responses by their index.
pub(super) fn run(
    rng: &mut Rng,
    address: SocketAddr,
    tenant: &Tenant,
    requests: Vec<(Frame, bool)>,
) -> Vec<(usize, Response)> {
    let open = |client: Client| {
        client.set_read_timeout(HANG_TIMEOUT);
        Session::try_open(client.with_header("authorization", &tenant.token))
    };
    let Ok(Ok(mut session)) = Client::try_connect(address).and_then(open) else {
        step();
        return Vec::new();
    };
    let mut bytes = raw_frame(0x81, json!({"op": "connect", "version": VERSION}).to_string());
    // By id, whether the response must arrive.
    let (mut pending, mut message) = (BTreeMap::new(), Vec::new());
    for (id, (request, is_long_poll)) in (0..).zip(requests) {
        message.extend(Frame { id, ..request }.encode());
        pending.insert(id, !is_long_poll);
        if chance(rng, 15) {
            let cancelled = rng.u32(..=id);
            message.extend(Frame::cancel_request(cancelled).encode());
            pending.insert(cancelled, false);
        }
        if rng.bool() {
            bytes.extend(raw_frame(0x82, std::mem::take(&mut message)));
        }
    }
    bytes.extend(raw_frame(0x82, message));
    let mut socket = session.stream();
    socket.set_write_timeout(Some(HANG_TIMEOUT)).expect("timeout");
    let (mut responses, mut answers) = (Vec::new(), Vec::new());
    thread::scope(|scope| {
        // The broker stops reading while its responses are unread. Errors also reach the reader.
        scope.spawn(move || std::io::Write::write_all(&mut socket, &bytes));
        while pending.values().any(|&is_awaited| is_awaited) {
            let frames = match session.try_take_all() {
                Ok((_, frames)) => frames,
                Err(End::TimedOut) => panic!("hang at {pending:?}"),
                Err(_) => break,
            };
            for frame in frames {
                assert!(pending.remove(&frame.id).is_some(), "a second response: {frame:?}");
                if frame.flags & NEEDS_RECEIPT != 0 {
                    let answer = pick(rng, &[Frame::receipt, Frame::cancel_request]);
                    answers.extend(answer(frame.id).encode());
                }
                responses.push((frame.id as usize, frame.into_response()));
            }
        }
    });
    _ = session.try_send_raw(&raw_frame(0x82, answers));
    sleep(Duration::from_micros(rng.u64(..20_000) >> rng.u32(..12)));
    if rng.bool() {
        session.reset();
    }
    responses
}
