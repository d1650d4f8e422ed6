//! Sessions: the reassembly of WebSocket messages, and the frames in them.

use bytes::BytesMut;
use queen_api::{BodyBytes, Request};
use queen_ephemeral::api::session::{Operation, decode, decode_forwarded, encode};
use queen_ephemeral::types::Command;
use queen_net::websocket::CloseReason;
use queen_net::websocket::decoder::{Decoder, Event};
use serde_json::value::RawValue;

use crate::Check;

const MESSAGE_BYTES_MAX: usize = 300;

const MESSAGES: [&str; 6] = [
    r#"[{"op":"connect","id":1,"token":"a.b.c","tenant":"t"},{"op":"renew","token":""}]"#,
    r#"{"op":"push","id":"a\"","quiet":true,"queue":"_reply.a.1.0.f","ttlMs":5,"payload":[1]}"#,
    r#"[{"queue":"q","partition":"\u00e9","ttlSeconds":1,"messages":[{"payload":1,"ttlMs":0},{"payload":{}}],"op":"push"}]"#,
    r#"[{"op":"subscribe","id":2,"queue":"q","partition":"p","group":"g","autoAck":true,"credit":3}]"#,
    r#"[{"op":"ack","queue":"q","group":null,"acks":[{"id":"e:1:p:1","status":"failed","attempts":2}]}]"#,
    r#"[{"op":"credit","subscription":2,"credit":1},{"op":"unsubscribe","subscription":2},{"op":"ping"},1]"#,
];

pub(crate) fn checks() -> Vec<Check> {
    let long = [&b"\x82\xfe\x00\x80mask"[..], &[7; 128]].concat();
    let streams: [&[u8]; 4] = [
        b"\x81\x82mask{}\x88\x82\0\0\0\0\x03\xe8",
        b"\x01\x83maskabc\x89\x81maskp\x00\x80mask\x8a\x80mask\x80\x85maskdefgh",
        b"\x81\xff\0\0\0\0\0\0\0\x01maskx",
        &long,
    ];
    vec![Check::new(reassembly, streams), Check::new(frames, MESSAGES)]
}

/// The events do not depend on the size of reads.
fn reassembly(data: &[u8]) {
    assert_eq!(events(data.chunks(data.len() % 7 + 1)), events([data]));
}

fn events<'a>(reads: impl IntoIterator<Item = &'a [u8]>) -> Vec<Result<Event, CloseReason>> {
    let mut decoder = Decoder::default();
    let mut input = BytesMut::new();
    let mut events = Vec::new();
    for read in reads {
        input.extend_from_slice(read);
        loop {
            match decoder.next(&mut input, MESSAGE_BYTES_MAX) {
                Ok(Event::NeedsInput) => break,
                Ok(Event::NeedsCapacity(bytes)) => {
                    assert!(bytes <= MESSAGE_BYTES_MAX);
                    decoder.reserve(bytes);
                }
                Ok(event) => events.push(Ok(event)),
                Err(reason) => {
                    events.push(Err(reason));
                    return events;
                }
            }
        }
        // The reader's smallest buffer relies on this: a header and the longest control frame.
        assert!(input.len() < 14 + 125);
    }
    events
}

/// Exactly the JSON objects and arrays are accepted, each result is valid JSON, and forwarding does
/// not change a command.
fn frames(data: &[u8]) {
    let count = match data.trim_ascii_start() {
        [b'{', ..] => serde_json::from_slice::<&RawValue>(data).ok().map(|_| 1),
        _ => serde_json::from_slice::<Vec<&RawValue>>(data).ok().map(|frames| frames.len()),
    };
    let frames = decode(BodyBytes::borrowed(data)).ok();
    assert_eq!(frames.as_ref().map(Vec::len), count.filter(|&count| count <= 1_000));
    for frame in frames.into_iter().flatten() {
        let mut result = BytesMut::new();
        encode::success(&frame.echo, &mut result);
        match frame.operation {
            Ok(Operation::Command(command)) => forward(&command),
            Ok(Operation::Subscribe { pop, credit, .. }) => {
                forward(&Command::Pop(pop.with_credit(credit)));
            }
            Ok(_) => {}
            Err(err) => {
                result.clear();
                encode::failure(&frame.echo, &err.into(), &mut result);
            }
        }
        serde_json::from_slice::<&RawValue>(&result).unwrap();
    }
}

fn forward(command: &Command<'_>) {
    let body = encode::forwarded(command);
    let mut request = Request::for_test("/", "/", "");
    request.body = BodyBytes::borrowed(&body);
    let received = decode_forwarded(&request).unwrap();
    assert_eq!(format!("{received:?}"), format!("{command:?}"));
}
