//! The peer protocol: the handshake, frames, forwarded requests, spool replays, views and responses.

use queen_cluster::testing::{accepts_hello, is_valid_view, reencode_frames};
use queen_durable::types::{SpoolEntry, SpoolReplay};
use queen_server::testing::{
    decode_request, is_valid_payload, merge_responses, spool_replay_payload,
};
use queen_types::TenantId;

use crate::http::with_head;
use crate::{Check, api, formats};

const RESPONSE_BODIES: [&str; 2] = [
    r#"{"acks":[{}],"pushes":[],"pop":{}}"#,
    r#"{"rows":[["a",{}],["b",{}]],"bytes":1,"complete_through":"b"}"#,
];
const VIEW: &str = r#"{"spool_reports":[],"view":{"version":1,"members":[],"excluded":[],
    "placement":{"owners":[1],"last_joined":1},
    "leaders":{"0":{"incarnation":"i","address":"a:1","version":"1","number":1}}}}"#;

pub(crate) fn checks() -> Vec<Check> {
    let frame = |tag: u8, fields: &[u8]| [&[0, 0, 0, fields.len() as u8 + 1, tag], fields].concat();
    // The fields are a frame themselves, which suits a fragment.
    let streams = (0..=16).map(|tag| frame(tag, &frame(1, &[0; 64])).repeat(2));
    let payloads =
        api::seeds().filter_map(|seed| with_head(seed.as_bytes(), decode_request)?.ok()?);
    let entry = SpoolEntry {
        tenant: TenantId::DEFAULT,
        queue: "q".into(),
        partition: "p".into(),
        planned_offset: Some(1),
        record: formats::record(),
    };
    let replay = SpoolReplay {
        spool_id: Default::default(),
        from: 0,
        to: 1,
        entries: [entry].into_iter().collect(),
        rejection: None,
    };
    vec![
        Check::new(
            hello,
            [format!(
                "GET / HTTP/1.0\r\nupgrade: queen-peer/6\r\nx-queen-peer: {}\r\n\r\n",
                "a0".repeat(48)
            )],
        ),
        Check::new(frames, streams),
        Check::new(
            |data| _ = is_valid_payload(data),
            payloads.chain([spool_replay_payload(&replay)]),
        ),
        Check::new(
            merge_responses,
            RESPONSE_BODIES
                .map(|body| format!("HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\n{body}")),
        ),
        Check::new(|data| _ = is_valid_view(data), [VIEW]),
    ]
}

fn hello(data: &[u8]) {
    with_head(data, |head, _| assert!(!accepts_hello(head)));
}

/// Decoding does not depend on the size of reads, and frames survive a round trip.
fn frames(data: &[u8]) {
    let whole = reencode_frames([data]);
    assert_eq!(reencode_frames(data.chunks(data.len() % 7 + 1)), whole);
    assert_eq!(reencode_frames([&whole[..]]), whole);
}
