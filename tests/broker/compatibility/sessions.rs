//! Samples of the frames that released libraries send and expect.

use std::collections::BTreeSet;
use std::fmt::Debug;

use bytes::BytesMut;

use super::variants::{Sample, samples};
use super::{Encodings, byte_constants, hex};
use queen_api::{BodyBytes, Failure};
use queen_messaging::api::session::request::ResponseFrame;
use queen_messaging::api::session::{control, data};
use queen_messaging::types::{Body, Call, CallerEvent, Outcome};
use queen_types::MonoTime;

/// Each operation with all of its fields. A new field or version needs another entry.
const REQUESTS: &[&str] = &[
    r#"{"op":"connect","id":1,"version":2}"#,
    r#"{"op":"connect","id":1,"version":2,"token":"t","tenant":"t","browser":true,"name":"n","library":"l","libraryVersion":"1"}"#,
    r#"{"op":"renew","id":1,"token":"t"}"#,
    r#"{"op":"ping","id":1}"#,
    r#"{"op":"serve","id":1,"queue":"q","slots":2}"#,
    r#"{"op":"serve","id":1,"queue":"q","slots":2,"busy":1,"broadcast":"b","resumed":true,"label":{}}"#,
    r#"{"op":"serve","id":1,"queue":"q","slots":2,"instance":"i"}"#,
    r#"{"op":"unserve","id":1,"member":2}"#,
    r#"{"op":"subscribe","id":1,"queue":"q","credit":2,"label":{}}"#,
    r#"{"op":"watch","id":1,"queue":"q","credit":2}"#,
    r#"{"op":"unsubscribe","id":1,"member":2}"#,
    r#"{"op":"members","id":1,"queue":"q","after":"0123456789abcdef","limit":2}"#,
];

fn variant_name(value: &impl Debug) -> String {
    format!("{value:?}").chars().take_while(char::is_ascii_alphanumeric).collect()
}

pub(super) fn control_frames(encodings: &mut Encodings) {
    let decode = |text: &str| control::decode(text.as_bytes()).unwrap().remove(0).operation;
    for request in REQUESTS {
        let operation = decode(request).expect(request);
        encodings.add(format!("session request {request}"), variant_name(&operation));
    }
    let error = decode(r#"{"op":""}"#).unwrap_err().message.replace(" or ", ", ");
    for op in error.split_once("; use ").expect("a list of operations").1.split(", ") {
        let start = format!(r#"{{"op":"{op}""#);
        assert!(REQUESTS.iter().any(|it| it.starts_with(&start)), "add {op} to REQUESTS");
    }

    let mut add = |name: &str, write: &dyn Fn(&mut BytesMut)| {
        let mut out = BytesMut::new();
        write(&mut out);
        encodings.add(format!("session control {name}"), String::from_utf8(out.into()).unwrap());
    };
    let failure = samples::<Failure>().remove(0).value;
    add("success", &|out| control::success(1, out));
    let now = MonoTime::from_us(3_000);
    add("pong", &|out| control::pong(1, now, out));
    add("connected", &|out| control::connected(Some(1), now, 2, false, out));
    add("detached", &|out| control::connected(Some(1), now, 2, true, out));
    add("failure", &|out| control::failure(None, &failure, out));
    add("ended", &|out| control::ended(1, &failure, out));
    add("drained", &|out| out.extend(control::DRAINED.bytes()));
    add("reconnect", &|out| out.extend(control::RECONNECT.bytes()));
}

pub(super) fn data_frames(encodings: &mut Encodings) {
    let kinds = &frames_of_clients(encodings) | &frames_of_the_broker(encodings);
    let source = include_str!("../../../clients/rust/wire/lib.rs");
    for (name, kind) in byte_constants(source.split_once("`Header::flags`").unwrap().0) {
        assert!(kinds.contains(&kind), "add a sample of {name}");
    }
    for (name, value) in byte_constants(source) {
        encodings.add(format!("session constant {name}"), hex(&[value]));
    }
}

/// Tries every kind, and returns those that the broker accepts.
fn frames_of_clients(encodings: &mut Encodings) -> BTreeSet<u8> {
    let mut kinds = BTreeSet::new();
    for kind in 0..=u8::MAX {
        // The flag PART and a member change the meaning of some kinds.
        for (flags, member) in [(1, 0), (9, 6)] {
            let words = [5, member, 7, 2, 4].map(u32::to_le_bytes);
            let bytes = [&[kind, flags, 1, 0], words.as_flattened(), b"q{}null"].concat();
            if let Ok(frame) = data::decode(BodyBytes::borrowed(&bytes), &mut &bytes[..]) {
                encodings.add(format!("session request {}", hex(&bytes)), variant_name(&frame));
                kinds.insert(kind);
            }
        }
    }
    kinds
}

/// Returns the kinds of the samples.
fn frames_of_the_broker(encodings: &mut Encodings) -> BTreeSet<u8> {
    let mut kinds = BTreeSet::new();
    let mut add = |name: &str, frame: data::Encoded<'_>| {
        let bytes = [&frame.header[..], frame.name, &frame.body[..]].concat();
        encodings.add(format!("session data {name}"), hex(&bytes));
        kinds.insert(bytes[0]);
    };
    let sample_body = || Body { bytes: "{}null".into(), headers_bytes: 2, is_json: true };
    for Sample { value, variants, .. } in samples::<Call>() {
        let call = Call { body: sample_body(), deadline: MonoTime::from_us(3_000), ..value };
        add(&format!("call {variants}"), data::call(1, 2, &call, MonoTime::ZERO));
    }
    for event in [CallerEvent::Outcome, CallerEvent::Part] {
        for Sample { mut value, variants, .. } in samples::<Outcome>() {
            if let Outcome::Reply(body) | Outcome::Error { body, .. } = &mut value {
                *body = sample_body();
            }
            let event = event(value);
            let name = format!("{}.{variants}", variant_name(&event));
            data::for_caller(1, &event, |frame| add(&name, frame));
        }
    }
    data::for_caller(1, &CallerEvent::Recipients(2), |frame| add("recipients", frame));
    data::for_caller(1, &CallerEvent::End, |frame| add("end", frame));
    add("cancel", data::cancel(1, 2));
    add("credit", data::credit(1, 2, 3));
    for (name, expires_at) in [
        ("message", MonoTime::NEVER),
        ("message with a TTL", MonoTime::ZERO.after_ms((2 << 32) + 3)),
        ("message with a TTL of 0", MonoTime::ZERO),
    ] {
        add(name, data::message(1, Some("ada"), &"null".into(), expires_at, MonoTime::ZERO));
    }
    add("gap", data::gap(1));
    let response = ResponseFrame { id: 1, status: 429, body_bytes: 4, needs_receipt: true };
    for (name, start) in [
        ("response", response.encode().to_vec()),
        ("response with Retry-After", response.encode_with_retry_after(b"2")),
    ] {
        let (header, headers) = start.split_first_chunk().unwrap();
        add(name, data::Encoded { header: *header, name: headers, body: &"null".into() });
    }
    kinds
}
