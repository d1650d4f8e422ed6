//! Samples of the data that brokers exchange, and of the hashes on which they must agree.

use std::sync::Arc;

use serde_json::json;
use uuid::Uuid;

use super::variants::{self, Sample};
use super::{Encodings, byte_constants, hex};
use queen_api::Request;
use queen_auth::{Access, Principal, Scope};
use queen_cluster::testing::sample_frames;
use queen_durable::types::{Record, SpoolEntry, SpoolReplay, SpoolReplayResult, records};
use queen_messaging::Message;
use queen_server::testing::{forwarded_payloads, peer_routes, spool_replay_payload};
use queen_types::{LogGroups, MonoTime, Placement, PlacementKey, TenantId};

pub(super) fn frames(encodings: &mut Encodings) {
    let frames = sample_frames();
    for (name, tag) in byte_constants(include_str!("../../../src/cluster/frame.rs")) {
        let has_sample = frames.iter().any(|(_, bytes)| bytes[4] == tag);
        assert!(has_sample, "add {name} to sample_frames in src/cluster/testing.rs");
    }
    for (name, bytes) in frames {
        encodings.add(format!("peer frame {name}"), hex(&bytes));
    }
}

pub(super) fn messages(encodings: &mut Encodings) {
    for Sample { value, variants, fields } in variants::samples::<Message>() {
        // Decoding adds a body and a deadline to the messages that have them.
        let body = vec![0xbb; variants::U32 as usize].into();
        let message = Message::decode(MonoTime::from_us(99), &value.encode(MonoTime::ZERO).0, body);
        let (head, body) = message.expect(&variants).encode(MonoTime::ZERO);
        let encoding = format!("{}+{} ({fields})", hex(&head), hex(&body));
        encodings.add(format!("peer message {variants}"), encoding);
    }
}

pub(super) fn requests(encodings: &mut Encodings) {
    for (method, pattern, methods) in peer_routes() {
        encodings.add(format!("peer route {method} {pattern}"), hex(&methods.to_be_bytes()));
    }
    let mut request = Request::for_test("/path", "/path?query", "body");
    request.pop_default_timeout_ms = 7;
    for &access in Access::ALL {
        request.principal = Principal::new(access, None);
        let [(_, payload), ..] = forwarded_payloads(&request);
        encodings.add(format!("peer request as {access:?}"), hex(&payload));
    }
    let claim = json!({"ephemeral": {"produce": ["a"]}, "durable": {"consume": ["b*"]}});
    let scope = Arc::new(Scope::parse(&claim, None).unwrap());
    request.principal = Principal::new(Access::Write, Some("ada".into())).with_scope(Some(scope));
    for (method, payload) in forwarded_payloads(&request) {
        encodings.add(format!("peer request {method}"), hex(&payload));
    }
}

/// Spool files have the same encoding of an entry, and stored segments that of its record.
pub(super) fn spool_replay(encodings: &mut Encodings) {
    // Only the decoder can create a lifetime. This record has every flag, and otherwise empty fields.
    let lifetime = [&4u64.to_le_bytes()[..], &5u32.to_le_bytes(), b"\x04\0path"].concat();
    let segment = [&63u32.to_le_bytes()[..], &[0xf], &[0; 44], &lifetime].concat().into();
    let record = Record {
        message_id: Uuid::from_u128(1),
        transaction_id: "transaction".into(),
        created_us: 2,
        trace_id: Some(Uuid::from_u128(3)),
        producer: Some("ada".into()),
        lifetime: records(&segment).next().expect("a record").lifetime,
        encrypted: false,
        payload: "{}".into(),
    };
    let entry = SpoolEntry {
        tenant: TenantId::DEFAULT,
        queue: "queue".into(),
        partition: "partition".into(),
        planned_offset: Some(6),
        record,
    };
    let replay = SpoolReplay {
        spool_id: Uuid::from_u128(7),
        from: 8,
        to: 9,
        entries: [entry].into_iter().collect(),
        rejection: Some("reason".into()),
    };
    encodings.add("spool replay".to_owned(), hex(&spool_replay_payload(&replay)));
    for Sample { value, variants, .. } in variants::samples::<SpoolReplayResult>() {
        encodings.add(format!("spool result {variants}"), json!(value).to_string());
    }
}

pub(super) fn placement(encodings: &mut Encodings) {
    for number in [1, 2, 0x0123_4567_89ab_cdef_0f1e_2d3c_4b5a_6978, u128::MAX] {
        let tenant = TenantId::from_u128(number);
        let groups = [2, 3, 61, 64].map(|count| LogGroups(count).of(tenant));
        encodings.add(format!("log groups of {number:x}"), format!("{groups:?}"));
        for queue in ["q", "orders.größe", "inbox.0123456789abcdef0123456789abcdef"] {
            let mut placement = Placement { owners: (1..=16).collect(), ..Placement::default() };
            let mut ranking = Vec::new();
            while let Some(owner) = placement.remote_owner(PlacementKey::new(tenant, queue)) {
                placement.owners.retain(|&broker| broker != owner);
                ranking.push(owner);
            }
            encodings.add(format!("owners of {number:x} {queue}"), format!("{ranking:?}"));
        }
    }
}
