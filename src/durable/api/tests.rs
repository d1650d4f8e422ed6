//! Checks the exact JSON of durable responses.

use std::sync::Arc;

use bytes::Bytes;
use serde_json::{Value, json};
use uuid::Uuid;

use super::*;
use crate::queue::api::ack::ack_error_message;
use crate::types::*;

const STYLE: ResponseStyle = ResponseStyle::PLAIN;

const ID: Uuid = Uuid::from_u128(0x0192_0000_0000_7000_8000_0000_0000_0001);
const ID_TEXT: &str = "01920000-0000-7000-8000-000000000001";
const LEASE: Uuid = Uuid::from_u128(7);
const LEASE_TEXT: &str = "00000000-0000-0000-0000-000000000007";

const POP: DurableContext = DurableContext::Pop { conflation: None, autopilot: None, waits: false };

fn raw(context: &DurableContext, reply: Result<Reply, RequestError>) -> (u16, String, String) {
    let mut out = BytesMut::new();
    match &reply {
        Ok(reply) => put_reply(context, reply, STYLE, &mut out),
        Err(err) => put_error(context, err, STYLE, &mut out),
    };
    let text = std::str::from_utf8(&out).unwrap();
    let (head, body) = text.split_once("\r\n\r\n").unwrap();
    let status = head.split(' ').nth(1).unwrap().parse().unwrap();
    (status, head.to_owned(), body.to_owned())
}

fn response_with(context: &DurableContext, reply: Reply) -> (u16, Value) {
    let (status, _, body) = raw(context, Ok(reply));
    (status, serde_json::from_str(&body).unwrap())
}

fn response(reply: Reply) -> (u16, Value) {
    response_with(&DurableContext::Plain, reply)
}

#[test]
fn encodes_push_results() {
    let outcome = |status| PushOutcome {
        warnings: Default::default(),
        expires_us: None,
        queue: Arc::from("a\"b"),
        message_id: ID,
        transaction_id: "t\n1".into(),
        status,
    };
    let outcomes = vec![
        outcome(PushStatus::Queued { offset: 0 }),
        outcome(PushStatus::Duplicate { offset: i64::MAX }),
        outcome(PushStatus::Buffered),
    ];
    let (status, body) = response(Reply::Pushed(outcomes));
    assert_eq!(status, 201);
    let item = |index: usize, status: &str, offset: Option<i64>| {
        let mut item = json!({
            "index": index,
            "message_id": ID_TEXT,
            "transaction_id": "t\n1",
            "queueName": "a\"b", "expiresAt": null,
            "status": status,
        });
        if let Some(offset) = offset {
            item["offset"] = json!(offset);
        }
        item
    };
    assert_eq!(
        body,
        json!([
            item(0, "queued", Some(0)),
            item(1, "duplicate", Some(i64::MAX)),
            item(2, "buffered", None),
        ])
    );
    assert_eq!(response(Reply::Pushed(Vec::new())), (201, json!([])));
}

fn record(number: u8) -> Record {
    Record {
        lifetime: None,
        message_id: Uuid::from_u128(u128::from(number)),
        transaction_id: Bytes::from(format!("t{number}")),
        created_us: i64::from(number) * 1_000_000,
        trace_id: (number == 1).then_some(ID),
        producer: (number == 2).then(|| Bytes::from_static(b"some\"body")),
        encrypted: false,
        payload: Bytes::from(format!("{{ \"n\" : {number}.0 }}")),
    }
}

fn claim(partition: &str, partition_id: i64, slices: &[(i64, i64, i64)]) -> PartitionClaim {
    let segment = SegmentWriter::pack(&[0, 1, 2, 3, 4].map(record));
    let slice = |&(base_offset, from, to): &(i64, i64, i64)| SegmentSlice {
        segment: segment.clone(),
        base_offset,
        from,
        to,
    };
    PartitionClaim {
        ttl: Default::default(),
        queue: Arc::from("orders"),
        partition: Arc::from(partition),
        partition_id,
        attempt: 3,
        earlier: (0..2).fold(Deliveries::NONE, |earlier, _| earlier.with_last(0..i64::MAX)),
        expired_leases: 0,
        slices: slices.iter().map(slice).collect(),
    }
}

fn popped(queue: Option<&str>, lease_id: Option<Uuid>, claims: Vec<PartitionClaim>) -> Reply {
    Reply::Popped(Box::new(Popped {
        charge: Default::default(),
        conflation: None,
        queue: queue.map(Arc::from),
        group: Arc::from("g\"1"),
        lease_id,
        claims,
    }))
}

#[test]
fn encodes_pop_response() {
    let claims = vec![claim("p/1", 5, &[(10, 11, 13)]), claim("p2", 6, &[(0, 0, 1)])];
    let (status, body) = response_with(&POP, popped(Some("orders"), Some(LEASE), claims));
    assert_eq!(status, 200);
    let message = |number: u8, offset: i64, partition: &str, partition_id: &str| {
        json!({
            "id": format!("00000000-0000-0000-0000-00000000000{number}"),
            "transactionId": format!("t{number}"),
            "traceId": if number == 1 { json!(ID_TEXT) } else { Value::Null },
            "data": {"n": f64::from(number)},
            "producerSub": if number == 2 { json!("some\"body") } else { Value::Null },
            "createdAt": format!("1970-01-01T00:00:0{number}.000Z"), "expiresAt": null,
            "offset": offset,
            "partitionId": partition_id,
            "partition": partition,
            "leaseId": LEASE_TEXT,
            "consumerGroup": "g\"1",
            "deliveryAttempt": 3,
        })
    };
    assert_eq!(
        body,
        json!({
            "success": true,
            "queue": "orders",
            "partition": "p/1",
            "partitionId": "5",
            "leaseId": LEASE_TEXT,
            "consumerGroup": "g\"1",
            "messages": [
                message(1, 11, "p/1", "5"),
                message(2, 12, "p/1", "5"),
                message(0, 0, "p2", "6"),
            ],
            "partitionsClaimed": 2,
        })
    );
}

#[test]
fn encodes_auto_acked_discovery_pop() {
    let claims = vec![claim("p", 5, &[(0, 4, 5), (5, 5, 6)])];
    let reply = Ok(popped(None, None, claims));
    let (_, _, text) = raw(&POP, reply);
    assert!(text.contains("\"data\":{ \"n\" : 4.0 },"), "{text}");
    let body: Value = serde_json::from_str(&text).unwrap();
    assert_eq!((&body["queue"], &body["leaseId"]), (&json!(""), &json!("")));
    let messages = body["messages"].as_array().unwrap();
    let offsets: Vec<_> = messages.iter().map(|message| &message["offset"]).collect();
    assert_eq!(offsets, [4, 5]);
    for message in messages {
        assert_eq!(message["queue"], "orders");
        assert_eq!(message["leaseId"], "");
    }
}

#[test]
fn empty_pop_has_no_body() {
    let reply = Ok(popped(Some("q"), None, Vec::new()));
    let (status, head, body) = raw(&POP, reply);
    assert_eq!((status, &*body), (204, ""));
    assert!(!head.contains("content-"), "{head}");
}

#[test]
fn only_pop_errors_use_pop_envelope() {
    let unavailable = || {
        Err(RequestError::DurableUnavailable { reason: "no".to_owned(), outcome_unknown: false })
    };
    let (status, head, body) = raw(&POP, unavailable());
    assert_eq!(status, 503);
    assert!(head.contains("retry-after: 1"), "{head}");
    let body: Value = serde_json::from_str(&body).unwrap();
    assert_eq!(
        body,
        json!({
            "success": false,
            "error": "no",
            "code": "durable_unavailable",
            "messages": [],
        })
    );
    let (_, _, body) = raw(&DurableContext::Plain, unavailable());
    assert_eq!(body, "{\"error\":\"no\",\"code\":\"durable_unavailable\"}");
}

#[test]
fn encodes_ack_results() {
    let outcome = |error, lease_released, dead_lettered, noop| AckOutcome {
        conflated: None,
        retry_window_ms: None,
        transaction_id: "t".into(),
        error,
        lease_released,
        dead_lettered,
        noop,
    };
    let (status, body) = response(Reply::Acked(vec![
        outcome(None, true, false, false),
        outcome(None, false, true, false),
        outcome(None, false, false, true),
        outcome(Some(AckError::Lease), false, false, false),
    ]));
    assert_eq!(status, 200);
    let item = |index: usize, error: Value, flags: [bool; 3]| {
        json!({
            "index": index,
            "transactionId": "t",
            "success": error.is_null(),
            "error": error,
            "leaseReleased": flags[0],
            "dlq": flags[1],
            "noop": flags[2],
        })
    };
    assert_eq!(
        body,
        json!([
            item(0, Value::Null, [true, false, false]),
            item(1, Value::Null, [false, true, false]),
            item(2, Value::Null, [false, false, true]),
            item(3, json!("invalid or expired lease"), [false, false, false]),
        ])
    );
    for (error, word) in [
        (AckError::Committed, "committed"),
        (AckError::Unresolved, "unresolv"),
        (AckError::NoConsumer, "consumer not found"),
    ] {
        assert!(ack_error_message(error).contains(word));
    }
}

#[test]
fn encodes_lease_extension() {
    let extended = |partitions: &[(i64, i64)], expires_us| {
        let partitions = partitions.iter().copied().collect();
        response(Reply::Extended(Extended { lease_id: "l\"1".into(), partitions, expires_us }))
    };
    let body = |success: bool, renewed: u32, partitions: Value, time: Value| {
        json!({
            "leaseId": "l\"1",
            "success": success,
            "renewed": renewed,
            "partitions": partitions,
            "newExpiresAt": time,
            "expiresAt": time,
            "lease_expires_at": time,
        })
    };
    let time = json!("1970-01-01T00:00:01.500Z");
    assert_eq!(
        extended(&[(7, 0), (9, 4)], Some(1_500_000)),
        (200, body(true, 2, json!({"7": 0, "9": 4}), time))
    );
    assert_eq!(extended(&[], None), (200, body(false, 0, json!({}), Value::Null)));
}

#[test]
fn encodes_configure_response() {
    let (status, body) = response(Reply::Configured(Box::new(Configured {
        queue_id: 1_025,
        queue: "n.t.x".into(),
        namespace: "n".into(),
        task: "t".into(),
        options: QueueOptions { priority: -1, ..QueueOptions::default() },
        warnings: Vec::new(),
    })));
    assert_eq!(status, 200);
    assert_eq!(
        body,
        json!({
            "configured": true,
            "queueId": "1025",
            "partitionId": null,
            "queue": "n.t.x",
            "namespace": "n",
            "task": "t",
            "storage": "segments",
            "unsetOptions": ["retryLimit", "retryDelay"],
            "options": {
                "leaseTime": 300,
                "retryLimit": 3,
                "retryDelay": 1_000,
                "deadLetterQueue": true,
                "dlqAfterMaxRetries": true,
                "delayedProcessing": 0,
                "windowBuffer": 0,
                "retentionEnabled": false,
                "retentionSeconds": 0,
                "completedRetentionSeconds": 0,
                "maxWaitTimeSeconds": 0,
                "encryptionEnabled": false,
                "dedupWindowSeconds": 3_600,
                "minPopWaitTime": 0,
                "maxSize": 0, "maxDeliveries": 0, "overflow": "reject", "onExpired": "dlq",
                "expiredQueue": null, "queueExpiresMs": null, "ttlMs": null, "ttlSeconds": null,
                "ttl": 3_600,
                "priority": -1,
                "retentionSinkHold": "",
                "retentionSinkHoldMaxSeconds": 604_800,
                "namespace": "n",
                "task": "t",
            },
        })
    );
}

#[test]
fn encodes_committed_transaction() {
    let pushed = |status| TransactionOpResult::Pushed {
        outcome: PushOutcome {
            warnings: Default::default(),
            expires_us: None,
            queue: Arc::from("q"),
            message_id: LEASE,
            transaction_id: "t".into(),
            status,
        },
    };
    let acked = TransactionOpResult::Acked { transaction_id: "u".into(), dead_lettered: true };
    let results = vec![
        pushed(PushStatus::Queued { offset: 1 }),
        acked,
        pushed(PushStatus::Duplicate { offset: 1 }),
    ];
    let (status, body) =
        response(Reply::Transaction(Box::new(TransactionOutcome { id: ID, result: Ok(results) })));
    assert_eq!(status, 200);
    assert_eq!(
        body,
        json!({
            "transactionId": ID_TEXT,
            "success": true,
            "results": [
                {
                    "index": 0, "type": "push", "success": true, "transactionId": "t",
                    "messageId": LEASE_TEXT, "queueName": "q", "expiresAt": null,
                },
                {
                    "index": 1, "type": "ack", "success": true, "transactionId": "u",
                    "error": null, "dlq": true,
                },
                {
                    "index": 2, "type": "push", "success": true, "transactionId": "t",
                    "messageId": LEASE_TEXT, "queueName": "q", "duplicate": true, "expiresAt": null,
                },
            ],
        })
    );
}

#[test]
fn encodes_rollback_reason() {
    let rollback = |rollback| {
        response(Reply::Transaction(Box::new(TransactionOutcome { id: ID, result: Err(rollback) })))
    };
    let ack = |reason| RollbackReason::Ack { index: 3, reason, transaction_id: "t".into() };
    let required = RollbackReason::Lease { lease_id: "l".into() };
    let duplicate = RollbackReason::Duplicate { index: 0, transaction_id: "t".into() };
    for (err, reason, words) in [
        (ack(AckError::Lease), "rejected_ack", ["QTXN", "lease"]),
        (ack(AckError::Committed), "rejected_ack", ["QTXN", "committed"]),
        (ack(AckError::Unresolved), "rejected_ack", ["result 3", "unresolv"]),
        (required, "rejected_ack", ["QTXN", "lease"]),
        (duplicate, "duplicate", ["QDUP", "already exists"]),
    ] {
        let (status, body) = rollback(err);
        assert_eq!(status, 200);
        assert_eq!((&body["success"], &body["results"]), (&json!(false), &json!([])));
        assert_eq!((&body["transactionId"], &body["reason"]), (&json!(ID_TEXT), &json!(reason)));
        let error = body["error"].as_str().unwrap();
        assert!(words.iter().all(|word| error.contains(word)), "{error}");
    }
}

const EPOCH: &str = "1970-01-01T00:00:00.000000Z";

fn kv_row(value: &str) -> KvRow {
    KvRow { value: value.into(), version: 7, expires_us: None, updated_us: 0 }
}

fn kv_result(name: &'static str, outcome: KvOutcome) -> KvResult {
    KvResult { name, key: "k".into(), outcome, charge: Default::default() }
}

fn kv_write(conflict: Option<KvConflict>, value: Option<&str>) -> KvOutcome {
    KvOutcome::Conditional(KvWrite { conflict, value: value.map(Arc::from), version: 7 })
}

#[test]
fn encodes_kv_results() {
    let page = |value| KvPage { rows: vec![("a".into(), kv_row(value))], next_after: None };
    let (_, body) = response(Reply::Kv(Ok(vec![
        kv_result("get", KvOutcome::Read(None)),
        kv_result("get", KvOutcome::Read(Some(kv_row("null")))),
        kv_result("getMany", KvOutcome::Many { page: page("1"), missing: vec!["b".into()] }),
        kv_result("getPrefix", KvOutcome::Page(page(""))),
        kv_result("check", kv_write(None, None)),
        kv_result("put", kv_write(Some(KvConflict::Exists), Some("1"))),
    ])));
    let expected = json!([
        {"index": 0, "op": "get", "found": false, "key": "k"},
        {
            "index": 1, "op": "get", "found": true, "key": "k", "value": null, "version": 7,
            "expiresAt": null, "updatedAt": EPOCH,
        },
        {
            "index": 2, "op": "getMany", "truncated": false, "missing": ["b"],
            "rows": [{"key": "a", "value": 1, "version": 7, "expiresAt": null, "updatedAt": EPOCH}],
        },
        {
            "index": 3, "op": "getPrefix", "truncated": false, "nextAfter": null,
            "rows": [{"key": "a", "version": 7, "expiresAt": null, "updatedAt": EPOCH}],
        },
        {"index": 4, "op": "check", "applied": true, "key": "k", "version": 7},
        {
            "index": 5, "op": "put", "applied": false, "key": "k", "reason": "exists", "value": 1,
            "version": 7,
        },
    ]);
    assert_eq!(body, json!({"results": expected}));
}

#[test]
fn kv_values_are_returned_verbatim() {
    let value = r#"{ "b": 1.0, "a": [1e400, "\u0041"] }"#;
    let result = || kv_result("put", kv_write(Some(KvConflict::Version), Some(value)));
    let failure = || Box::new(FailedPrecondition { index: 0, result: result() });
    let transaction = |result| Reply::Transaction(Box::new(TransactionOutcome { id: ID, result }));
    for reply in [
        Reply::Kv(Ok(vec![result()])),
        Reply::Kv(Err(failure())),
        transaction(Ok(vec![TransactionOpResult::Kv(0, result())])),
        transaction(Err(RollbackReason::Precondition(failure()))),
    ] {
        let (_, _, text) = raw(&DurableContext::Plain, Ok(reply));
        assert!(text.contains(&format!("\"value\":{value},")), "{text}");
    }
}

#[test]
fn encodes_failed_kv_precondition() {
    let result = kv_result("check", kv_write(Some(KvConflict::Absent), Some("null")));
    let (_, body) = response(Reply::Kv(Err(Box::new(FailedPrecondition { index: 2, result }))));
    let expected = json!({
        "reason": "kv_precondition", "ok": false, "failedIndex": 2, "kvReason": "absent",
        "value": null, "version": 7,
        "results": [{
            "index": 2, "op": "check", "applied": false, "key": "k", "reason": "absent",
            "value": null, "version": 7,
        }],
    });
    assert_eq!(body, expected);
}

#[test]
fn encodes_lock_results() {
    let op = |action| LockOp { name: "l".into(), owner: None, action };
    let permit = || Permit { slot: 1, owner: None, since_us: 0, row: kv_row("{}") };
    let acquire = LockAction::Acquire { ttl_us: 1, limit: 2 };
    let results = vec![
        (op(acquire), LockOutcome::Granted { permit: permit(), already: false }),
        (op(acquire), LockOutcome::Holders(vec![permit()])),
        (op(LockAction::Renew { slot: 1, token: 7, ttl_us: 1 }), LockOutcome::Holders(Vec::new())),
        (op(LockAction::Release { slot: 1, token: 7 }), LockOutcome::Released),
        (op(LockAction::Get), LockOutcome::Holders(vec![permit()])),
    ];
    let (_, body) = response(Reply::Locks(results, queen_types::BufferCharge::NONE));
    let expected = json!([
        {
            "index": 0, "op": "acquire", "name": "l", "acquired": true, "slot": 1, "token": 7,
            "owner": null,
            "guard": {
                "op": "check", "ns": "queen-locks", "key": "l#1", "expect": 7, "required": true,
            },
        },
        {
            "index": 1, "op": "acquire", "name": "l", "acquired": false, "reason": "held",
            "holders": [{"slot": 1, "owner": null}],
        },
        {
            "index": 2, "op": "renew", "name": "l", "renewed": false, "reason": "lost", "slot": 1,
            "holders": [],
        },
        {"index": 3, "op": "release", "name": "l", "released": true, "slot": 1},
        {
            "index": 4, "op": "get", "name": "l", "held": true,
            "holders": [{
                "slot": 1, "owner": null, "token": 7, "since": EPOCH, "expiresAt": null,
                "renewedAt": EPOCH,
            }],
        },
    ]);
    assert_eq!(body, json!({"results": expected}));
}

#[test]
fn encodes_kv_and_timer_results_of_transaction() {
    let timer = |scheduled| TimerResult {
        queue: "q".into(),
        key: "k".into(),
        was_pending: false,
        transaction_id: None,
        scheduled,
    };
    let result = Ok(vec![
        TransactionOpResult::Kv(0, kv_result("get", KvOutcome::Read(None))),
        TransactionOpResult::Timer(0, timer(Some((ID, 0)))),
        TransactionOpResult::Timer(1, timer(None)),
    ]);
    let (_, body) = response(Reply::Transaction(Box::new(TransactionOutcome { id: ID, result })));
    let expected = json!([
        {"index": 0, "opIndex": 0, "type": "kv", "op": "get", "found": false, "key": "k"},
        {
            "index": 1, "opIndex": 0, "type": "timer", "ok": true, "status": "scheduled",
            "queue": "q", "timerKey": "k", "txn": null, "messageId": ID_TEXT, "deliverAt": EPOCH,
        },
        {
            "index": 2, "opIndex": 1, "type": "timer", "ok": false, "status": "absent",
            "queue": "q", "timerKey": "k", "txn": null,
        },
    ]);
    assert_eq!(body["results"], expected);
}
