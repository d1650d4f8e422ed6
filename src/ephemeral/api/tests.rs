//! Tests of the exact response format of each ephemeral route.

use std::assert_matches;
use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use serde_json::{Value, json};

use super::*;
use crate::api::listing::ListWriter;
use crate::types::{
    Ack, AckItem, AckOutcome, AckStatus, Command, Configure, Delivered, Depth, DropCounts,
    EffectiveOptions, GroupDepth, GroupId, Incarnation, MessageTtl, PartitionDepth, Policy, Popped,
    Pushed, QueueOptions, QueueRow, Reply, Tier, WindowBuffer,
};
use queen_http::ResponseStyle;
use queen_types::{MonoTime, TenantId};

const STYLE: ResponseStyle = ResponseStyle::PLAIN;

const OPTIONS: EffectiveOptions = EffectiveOptions {
    max_bytes: 16_777_216,
    max_length: 1_000,
    policy: Policy::DropOldest,
    ttl_ms: None,
    lease_ms: 30_000,
    retry_limit: 5,
    window_buffer: WindowBuffer { ms: 25, count: 50 },
    group_expires_ms: None,
    queue_expires_ms: None,
};

pub(super) fn bad_request_text(err: RequestError) -> String {
    assert_matches!(err, RequestError::BadRequest { .. });
    err.to_string()
}

fn name(text: &str) -> QueueName<'_> {
    QueueName::new(text).unwrap()
}

fn ack_command<'a>(acks: &[AckItem<'a>]) -> Command<'a> {
    Command::Ack(Ack { queue: name("q"), group: GroupName::QUEUE_MODE, acks: acks.to_vec() })
}

fn response(command: &Command<'_>, reply: Reply) -> (u16, String) {
    encode(&Response::new(command.clone(), reply))
}

fn encode(response: &Response<'_>) -> (u16, String) {
    let mut out = BytesMut::new();
    response.write(STYLE, &mut out);
    let text = std::str::from_utf8(&out).unwrap();
    let (head, body) = text.split_once("\r\n\r\n").unwrap();
    let status = head.split(' ').nth(1).unwrap().parse().unwrap();
    assert!(head.contains("content-type: application/json"), "{head}");
    (status, body.to_owned())
}

fn row(queue: &str) -> QueueRow {
    QueueRow {
        queue: Arc::from(queue),
        tier: Tier::Declared,
        depth: 1,
        bytes: 2,
        partitions: 3,
        groups: 4,
        drops: DropCounts { bounds: 5, ttl: 6, retry: 7, abandoned: 0 },
        options: OPTIONS,
        declared: None,
    }
}

#[test]
fn pushed() {
    let (status, body) = encode(&Response::Pushed(Pushed::without_ttl(2)));
    assert_eq!((status, body.as_str()), (201, r#"{"pushed":2,"expiresAt":null}"#));
}

#[test]
fn popped() {
    let delivered = |partition: &str, payload: &'static str| Delivered {
        partition: Arc::from(partition),
        sequence: 7,
        attempts: 1,
        delivery: 3,
        pushed: crate::types::PushStamp::ZERO,
        payload: Bytes::from_static(payload.as_bytes()),
        expires_at: MonoTime::NEVER,
        ttl: MessageTtl::NONE,
    };
    let mut popped = Popped {
        gap: false,
        gap_partition: None,
        charge: Default::default(),
        queue: Arc::from("presence"),
        tenant: TenantId::DEFAULT,
        generation: 1,
        group: GroupId::default(),
        incarnation: Incarnation(0x9f1),
        auto_ack: false,
        messages: Default::default(),
        group_serial: 0,
    };
    let mut out = BytesMut::new();
    pop::write_body(&popped, &mut out);
    assert!(out.ends_with(br#"{"queue":"presence","messages":[]}"#));
    popped.messages =
        [delivered("room-7", r#"{ "n" : 1.0, "n":1e400}"#), delivered("a\"b:\\c", "null")]
            .into_iter()
            .collect();
    let (status, body) = encode(&Response::Popped(popped));
    assert_eq!(status, 200);
    let created_at = json!(queen_api::timestamp::Timestamp(MonoTime::ZERO.to_unix_us()));
    let times = format!(r#","createdAt":{created_at},"expiresAt":null"#);
    assert_eq!(body.matches(&times).count(), 2);
    assert_eq!(
        body.replace(&times, ""),
        "{\"queue\":\"presence\",\"messages\":[\
         {\"id\":\"e:9f1:room-7:7\",\"partition\":\"room-7\",\"attempts\":1,\
         \"payload\":{ \"n\" : 1.0, \"n\":1e400}},\
         {\"id\":\"e:9f1:a\\\"b:\\\\c:7\",\"partition\":\"a\\\"b:\\\\c\",\"attempts\":1,\
         \"payload\":null}]}"
    );
}

#[test]
fn ack_results_echo_ids() {
    let item = |id: &'static str| AckItem {
        id: Cow::Borrowed(id),
        status: AckStatus::Completed,
        attempts: None,
    };
    let acks = [item("e:9f1:room-7:0"), item("\u{1}\""), item(""), item("x")];
    let outcomes =
        vec![AckOutcome::Redelivered, AckOutcome::Unknown, AckOutcome::Acked, AckOutcome::Stale];
    let (status, body) = response(&ack_command(&acks), Reply::Acked(outcomes));
    assert_eq!(status, 200);
    assert_eq!(
        body,
        "{\"results\":[{\"id\":\"e:9f1:room-7:0\",\"outcome\":\"redelivered\"},\
         {\"id\":\"\\u0001\\\"\",\"outcome\":\"unknown\"},{\"id\":\"\",\"outcome\":\"acked\"},\
         {\"id\":\"x\",\"outcome\":\"stale\"}]}"
    );
    let (_, body) = response(&ack_command(&[]), Reply::Acked(Vec::new()));
    assert_eq!(body, r#"{"results":[]}"#);
}

#[test]
#[should_panic(expected = "left == right")]
fn missing_outcome_panics() {
    let acks = [AckItem { id: Cow::Borrowed("x"), status: AckStatus::Retry, attempts: None }];
    response(&ack_command(&acks), Reply::Acked(Vec::new()));
}

#[test]
#[should_panic(expected = "does not match")]
fn mismatched_command_panics() {
    response(&Command::Delete(name("q")), Reply::Reset { dropped: 1 });
}

#[test]
fn configure_reports_sent_and_effective_options() {
    let configure = Command::Configure(Box::new(Configure {
        queue: name(r#"a"b"#),
        options: QueueOptions::default(),
        options_as_sent: r#"{ "maxLength":1000 }"#.into(),
        must_exist: false,
        stored: false,
    }));
    let reply = Reply::Configured { effective: OPTIONS, durable: false };
    let (status, body) = response(&configure, reply);
    assert_eq!(status, 201);
    let start = "{\"queue\":\"a\\\"b\",\"options\":{ \"maxLength\":1000 },\"declared\":true,\
                 \"durable\":false,\"effective\":{";
    assert!(body.starts_with(start), "{body}");
    let body: Value = serde_json::from_str(&body).unwrap();
    assert_eq!(
        body["effective"],
        json!({
            "maxBytes": 16_777_216,
            "maxLength": 1_000,
            "policy": "dropOldest",
            "ttlSeconds": null,
            "ttlMs": null,
            "queueExpiresMs": null,
            "groupExpiresMs": null,
            "leaseSeconds": 30,
            "retryLimit": 5,
            "windowBuffer": {"ms": 25, "count": 50},
        })
    );
    let reply = Reply::Configured {
        effective: EffectiveOptions { ttl_ms: Some(1_500), policy: Policy::Reject, ..OPTIONS },
        durable: true,
    };
    let body: Value = serde_json::from_str(&response(&configure, reply).1).unwrap();
    assert_eq!(body["durable"], true);
    assert_eq!(body["effective"]["ttlSeconds"], 1.5);
    assert_eq!(body["effective"]["ttlMs"], 1_500);
    assert_eq!(body["effective"]["policy"], "reject");
}

#[test]
fn reset_and_deleted() {
    let (status, body) = response(&Command::Reset(name("presence")), Reply::Reset { dropped: 4 });
    assert_eq!(status, 200);
    assert_eq!(body, r#"{"queue":"presence","dropped":4}"#);
    let reply = Reply::Deleted { deleted: true, declared: false };
    let (status, body) = response(&Command::Delete(name("reply/42")), reply);
    assert_eq!(status, 200);
    assert_eq!(body, r#"{"queue":"reply/42","deleted":true,"declared":false}"#);
}

#[test]
fn depth() {
    let reply = || {
        Reply::Depth(Box::new(Depth {
            tier: Tier::Implicit,
            pending: 3,
            partitions_pending: 1,
            bytes: 12,
            drops: DropCounts { bounds: 1, ttl: 2, retry: 3, abandoned: 0 },
            waiting: 9,
            partitions: vec![
                PartitionDepth { partition: Arc::from("a"), pending: 3, bytes: 12 },
                PartitionDepth { partition: Arc::from("b"), pending: 0, bytes: 0 },
            ],
            groups: vec![GroupDepth { group: Arc::from("widget"), pending: 3, skipped: 4 }],
            charge: Default::default(),
        }))
    };
    let command = Command::Depth { queue: name("q"), group: None };
    let (status, body) = response(&command, reply());
    assert_eq!(status, 200);
    assert_eq!(
        body,
        "{\"queue\":\"q\",\"group\":null,\"tier\":\"implicit\",\"pending\":3,\
         \"partitionsPending\":1,\"bytes\":12,\"partitions\":[\
         {\"partition\":\"a\",\"pending\":3,\"bytes\":12},\
         {\"partition\":\"b\",\"pending\":0,\"bytes\":0}],\"groups\":[\
         {\"group\":\"widget\",\"pending\":3,\"skipped\":4}],\
         \"drops\":{\"bounds\":1,\"ttl\":2,\"retry\":3},\"waiting\":9}"
    );
    let command = Command::Depth { queue: name("q"), group: GroupName::new(r#"w"1"#).ok() };
    let body: Value = serde_json::from_str(&response(&command, reply()).1).unwrap();
    assert_eq!(body["group"], r#"w"1"#);
}

const ROW: &str = "{\"queue\":\"a\",\"tier\":\"declared\",\"depth\":1,\"bytes\":2,\
    \"partitions\":3,\"groups\":4,\"drops\":{\"bounds\":5,\"ttl\":6,\"retry\":7},\
    \"options\":{\"maxBytes\":16777216,\"maxLength\":1000,\"policy\":\"dropOldest\",\
    \"ttlSeconds\":0,\"ttlMs\":null,\"queueExpiresMs\":null,\"groupExpiresMs\":null,\
    \"leaseSeconds\":30,\"retryLimit\":5,\
    \"windowBuffer\":{\"ms\":25,\"count\":50}}}";

fn listing_body(pages: &[&[QueueRow]], broker_bytes: u64, next_after: Option<&str>) -> String {
    let style = ResponseStyle { http_1_0: true, ..ResponseStyle::CLOSING };
    let mut out = BytesMut::new();
    let mut writer = ListWriter::begin(style, &mut out);
    for rows in pages {
        writer.rows(rows, &mut out);
    }
    writer.end(broker_bytes, next_after, &mut out);
    let text = std::str::from_utf8(&out).unwrap();
    text.split_once("\r\n\r\n").unwrap().1.to_owned()
}

#[test]
fn listing_is_independent_of_paging() {
    let rows = [row("a"), row("b"), row("c")];
    let whole = listing_body(&[&rows], 99, Some("c"));
    assert_eq!(listing_body(&[&[], &rows[..1], &[], &rows[1..]], 99, Some("c")), whole);
    assert!(whole.starts_with(&format!(r#"{{"queues":[{ROW},"#)), "{whole}");
    let end = r#"],"count":3,"cellBytes":99,"truncated":true,"nextAfter":"c"}"#;
    assert!(whole.ends_with(end), "{whole}");
}

#[test]
fn empty_listing_is_chunked() {
    let mut out = BytesMut::new();
    let writer = ListWriter::begin(STYLE, &mut out);
    writer.end(0, None, &mut out);
    let text = std::str::from_utf8(&out).unwrap();
    let (head, body) = text.split_once("\r\n\r\n").unwrap();
    assert!(head.contains("transfer-encoding: chunked"));
    assert!(body.ends_with("\r\n0\r\n\r\n"), "{body}");
    let parts: Vec<&str> = body.split("\r\n").collect();
    assert_eq!(parts[1], r#"{"queues":["#);
    assert_eq!(parts[3], r#"],"count":0,"cellBytes":0}"#);
}

#[test]
fn listing_rounds_seconds_up() {
    let mut short = row("a");
    short.options.ttl_ms = Some(1);
    short.options.lease_ms = 1_001;
    let body: Value = serde_json::from_str(&listing_body(&[&[short]], 0, None)).unwrap();
    let options = &body["queues"][0]["options"];
    assert_eq!(options["ttlSeconds"], 1);
    assert_eq!(options["ttlMs"], 1);
    assert_eq!(options["leaseSeconds"], 2);
    assert_eq!(body.get("truncated"), None);
}

#[test]
fn head_omits_body() {
    let style = ResponseStyle { head_only: true, ..STYLE };
    let mut out = BytesMut::new();
    Response::Pushed(Pushed::without_ttl(1)).write(style, &mut out);
    assert!(out.ends_with(b"\r\n\r\n"));
}
