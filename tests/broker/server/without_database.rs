//! Durable routes on a broker that has no database.

use serde_json::json;

use crate::support::each_setup;

const REQUESTS: [(&str, &str, &str); 7] = [
    ("POST", "/api/v1/configure", r#"{"queue":"q"}"#),
    ("DELETE", "/api/v1/resources/queues/q", ""),
    ("POST", "/api/v1/push", r#"{"items":[{"queue":"q"}]}"#),
    ("GET", "/api/v1/pop/queue/q?wait=true", ""),
    ("POST", "/api/v1/ack/batch", r#"{"acknowledgments":[]}"#),
    ("POST", "/api/v1/lease/x/extend", "{}"),
    ("POST", "/api/v1/transaction", r#"{"operations":[{"type":"push","queue":"q"}]}"#),
];

#[test]
fn durable_routes_return_503_with_remedy() {
    each_setup(|broker| {
        let mut client = broker.client();
        for (method, target, body) in REQUESTS {
            let body = Some(body.as_bytes()).filter(|body| !body.is_empty());
            let response = client.request(method, target, body);
            response.assert_error(503, "durable_unavailable");
            assert_eq!(response.header("retry-after"), Some("1"), "{target}");
            let text = response.json()["error"].to_string();
            assert!(text.contains("QUEEN_DURABLE"), "{target}: {text}");
        }
    });
}

#[test]
fn validation_precedes_availability_check() {
    each_setup(|broker| {
        let mut client = broker.client();
        let response = client.post("/api/v1/push", &json!({}));
        response.assert_error(400, "bad_request");
        let response = client.get("/api/v1/pop");
        response.assert_error(400, "bad_request");
        assert_eq!(response.json()["messages"], json!([]));
        let response = client.request("HEAD", "/api/v1/pop/queue/q", None);
        assert_eq!(response.status, 405);
    });
}
