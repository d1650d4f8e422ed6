//! Durable routes through the router: the commands they produce and their error envelopes.

use bytes::BytesMut;
use serde_json::Value;

use super::intent::Intent;
use super::router::tests::{RULES, Rules, request};
use queen_api::ApiError;
use queen_durable::types::Command;
use queen_http::ResponseStyle;
use queen_types::TenantId;

const TENANTS: Rules<'static> = Rules { tenancy: true, ..RULES };

fn call(line: &str, body: &str, rules: &Rules<'_>) -> Result<(TenantId, Command), ApiError> {
    request(line, body.as_bytes(), rules, |intent| match intent {
        Ok((tenant, Intent::Durable(command, _))) => Ok((tenant, *command)),
        Ok(_) => panic!("{line} is not a durable route"),
        Err(err) => Err(err),
    })
}

/// Returns the status, head and body of the error response.
fn rejected(line: &str, body: &str, rules: &Rules<'_>) -> (u16, String, Value) {
    let mut out = BytesMut::new();
    let err = call(line, body, rules).unwrap_err();
    err.write(ResponseStyle::CLOSING, &mut out);
    let text = std::str::from_utf8(&out).unwrap();
    let (head, body) = text.split_once("\r\n\r\n").unwrap();
    let status = head.split(' ').nth(1).unwrap().parse().unwrap();
    (status, head.to_owned(), serde_json::from_str(body).unwrap())
}

#[test]
fn routes_decode_to_commands() {
    let push = r#"{"items":[{"queue":"q"}]}"#;
    let ack = r#"{"transactionId":"t","partitionId":"1"}"#;
    let acks = r#"{"acknowledgments":[]}"#;
    let transaction = r#"{"operations":[{"type":"push","queue":"q"}]}"#;
    for (line, body, expected) in [
        ("POST /api/v1/configure", r#"{"queue":"q"}"#, r#"Configure(Configure { queue: "q""#),
        ("DELETE /api/v1/resources/queues/a%2Fb", "", r#"Admin(DeleteQueue { queue: "a/b" }"#),
        ("POST /api/v1/push", push, r#"Push([PushItem { queue: "q""#),
        ("GET /api/v1/pop?task=t", "", "Pop(Pop { target: Discovery {"),
        ("GET /api/v1/pop/queue/a%20b", "", r#"Pop(Pop { target: Queue("a b")"#),
        (
            "GET /api/v1/pop/queue/a/partition/p%2Fq?batch=1",
            "",
            r#"Pop(Pop { target: Partition { queue: "a", partition: "p/q" }"#,
        ),
        ("POST /api/v1/ack", ack, "Ack([Ack { partition_id: Some(1)"),
        ("POST /api/v1/ack/batch", acks, "Ack([])"),
        ("POST /api/v1/lease/l%201/extend", "", r#"Extend(Extend { lease_id: "l 1""#),
        ("POST /api/v1/transaction", transaction, "Transaction(Transaction { operations: [Push("),
    ] {
        let (tenant, command) = call(line, body, &RULES).unwrap();
        assert_eq!(tenant, TenantId::DEFAULT);
        let text = format!("{command:?}");
        assert!(text.starts_with(expected), "{line}: {text}");
    }
}

#[test]
fn errors_use_route_envelope() {
    let (status, _, body) = rejected("POST /api/v1/push", "{}", &RULES);
    assert_eq!((status, &body["code"]), (400, &"bad_request".into()));
    assert_eq!(body.as_object().unwrap().len(), 2);
    let (status, _, body) = rejected("GET /api/v1/pop", "", &RULES);
    assert_eq!((status, &body["code"]), (400, &"bad_request".into()));
    assert_eq!(body["error"], "namespace or task is required");
    assert_eq!((&body["success"], &body["messages"]), (&false.into(), &Value::Array(vec![])));
    let (status, _, body) = rejected("POST /api/v1/transaction", "{}", &RULES);
    assert_eq!((status, &body["code"]), (400, &"bad_request".into()));
    assert_eq!((&body["success"], &body["results"]), (&false.into(), &Value::Array(vec![])));
    assert_eq!(body["reason"], "bad_request");
    assert_eq!(body["transactionId"].as_str().unwrap().len(), 36);
    let long = format!("DELETE /api/v1/resources/queues/{}", "x".repeat(513));
    let (status, _, body) = rejected(&long, "", &RULES);
    assert_eq!((status, &body["code"]), (400, &"name_too_long".into()));
    let (status, _, body) = rejected("DELETE /api/v1/resources/queues/", "", &RULES);
    assert_eq!((status, &body["error"]), (400, &"queue must not be empty".into()));
    let (status, _, body) = rejected("GET /api/v1/pop/queue/q/partition/%00", "", &RULES);
    assert_eq!((status, &body["code"]), (400, &"bad_request".into()));
}

#[test]
fn rejects_binary_push() {
    for route in ["push", "transaction"] {
        for media_type in ["application/x-queen-push", "Application/X-Queen-Push ; version=1"] {
            let line = format!("POST /api/v1/{route} HTTP/1.1\r\ncontent-type: {media_type}\r\nx:");
            let (status, _, body) = rejected(&line, "QPB1", &RULES);
            assert_eq!((status, &body["code"]), (415, &"unsupported_media_type".into()));
        }
    }
    let line = "POST /api/v1/push HTTP/1.1\r\ncontent-type: text/plain\r\nx:";
    assert!(call(line, r#"{"items":[]}"#, &RULES).is_ok());
}

#[test]
fn tenancy_requires_tenant_header() {
    let line = "GET /api/v1/pop/queue/q";
    let (status, _, body) = rejected(line, "", &TENANTS);
    assert_eq!((status, &body["code"]), (400, &"bad_tenant".into()));
    assert_eq!(body["messages"], Value::Array(vec![]));
    let with = |tenant: &str| format!("{line} HTTP/1.1\r\nx-queen-tenant: {tenant}\r\nx:");
    let (status, _, body) = rejected(&with("me"), "", &TENANTS);
    assert_eq!((status, &body["code"]), (400, &"bad_tenant".into()));
    // The dashboard offers to sign in if the code or the reason is `bad_tenant`.
    let (status, _, body) = rejected("GET /api/v1/ephemeral/queues", "", &TENANTS);
    assert_eq!((status, &body["code"]), (400, &"ephemeral_bad_request".into()));
    assert_eq!(body["reason"], "bad_tenant");
    let id = "11111111-2222-4333-8444-555555555555";
    let (tenant, _) = call(&with(id), "", &TENANTS).unwrap();
    assert_eq!(Some(tenant), TenantId::parse(id));
}
