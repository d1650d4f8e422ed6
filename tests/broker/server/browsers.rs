//! Cross-site requests, DNS rebinding and CORS.

use serde_json::json;

use crate::postgres::directories::assert_refuses;
use crate::support::{Broker, BrokerBuilder, Response};

const POP: &str = "GET /api/v1/ephemeral/pop?queue=q";
const LOCAL: &str = "localhost:6632";
const BROWSER: &str = "user-agent: Mozilla/5.0|accept-language: en";

/// `headers` are separated by `|`.
fn send(broker: &Broker, line: &str, host: &str, headers: &str, body: &str) -> Response {
    let headers = format!("host: {host}|content-length: {}|{headers}", body.len());
    let headers = headers.trim_end_matches('|').replace('|', "\r\n");
    let mut client = broker.plain_client();
    client.send_raw(format!("{line} HTTP/1.1\r\n{headers}\r\n\r\n{body}").as_bytes());
    client.read()
}

#[test]
fn other_sites_cannot_push_consume_or_pause() {
    let broker = BrokerBuilder::any().start();
    let queue = broker.queue_named("q");
    queue.push(&[json!(1)]);
    for (line, body) in [
        (POP, ""),
        ("OPTIONS /api/v1/push", ""),
        ("POST /api/v1/ephemeral/push", r#"{"queue":"q","messages":[{"payload":2}]}"#),
        ("POST /api/v1/system/ephemeral", r#"{"enabled":false}"#),
    ] {
        for headers in [
            "Origin: https://evil.example|content-type: text/plain",
            "origin: null",
            "origin: http://localhost:8080",
            "sec-fetch-site: cross-site",
            "sec-fetch-site: same-site",
            "referer: http://evil.example/localhost:6632",
        ] {
            let response = send(&broker, line, LOCAL, headers, body);
            response.assert_error(403, "origin_not_allowed");
            assert_eq!(response.header("access-control-allow-origin"), None);
        }
        for host in ["evil.example:6632", "127.0.0.1.evil.example", "localhost.evil.example."] {
            for headers in ["", &format!("origin: http://{host}")] {
                send(&broker, line, host, headers, body).assert_error(403, "host_not_allowed");
            }
        }
    }
    send(&broker, POP, "10.0.0.1", BROWSER, "").assert_error(403, "origin_not_allowed");
    assert_eq!(queue.pop_payloads("batch=10"), [1]);
}

#[test]
fn own_pages_clients_and_proxies_are_served() {
    let broker = BrokerBuilder::any().start();
    for (line, host, headers) in [
        (POP, "[::1]:6632", ""),
        (POP, "upstream", ""),
        (POP, "queen.localhost", ""),
        (POP, LOCAL, "user-agent: node|accept-language: *|sec-fetch-mode: cors"),
        (POP, LOCAL, "origin: http://localhost:6632"),
        (POP, "10.0.0.1", "referer: http://10.0.0.1/"),
        (POP, "127.0.0.1", "origin: https://proxy.example|sec-fetch-site: same-origin"),
        ("GET /api/v1/ephemeral/queues", "10.0.0.1", BROWSER),
        ("GET /health", LOCAL, "sec-fetch-site: cross-site"),
    ] {
        assert_eq!(send(&broker, line, host, headers, "").status, 200, "{host} {headers}");
    }
    // HAProxy's default health check has no `Host`.
    let mut client = broker.plain_client();
    client.send_raw(b"GET /health HTTP/1.0\r\n\r\n");
    client.read().expect(200);
}

#[test]
fn listed_origins_and_hosts_are_admitted() {
    let broker = BrokerBuilder::any()
        .set("QUEEN_CORS_ORIGINS", "https://a.example, https://b.example")
        .set("QUEEN_ALLOWED_HOSTS", "queen.example")
        .start();
    let headers = "origin: https://b.example|sec-fetch-site: cross-site";
    for (line, status) in [
        ("OPTIONS /api/v1/push", 204),
        (&format!("{POP}&wait=true&timeout=1"), 200),
        ("GET /api/v1/ephemeral/queues", 200),
        ("GET /nowhere", 404),
    ] {
        let response = send(&broker, line, "Queen.example:443", headers, "");
        assert_eq!(
            (response.status, response.header("access-control-allow-origin")),
            (status, Some("*")),
            "{line}"
        );
        let allowed = response.header("access-control-allow-headers").unwrap_or_default();
        assert_eq!(allowed.contains("authorization"), status == 204);
    }
    send(&broker, POP, LOCAL, "origin: http://b.example", "")
        .assert_error(403, "origin_not_allowed");
    send(&broker, POP, "other.example", headers, "").assert_error(403, "host_not_allowed");
}

#[test]
fn list_entries_match_in_the_form_that_clients_send() {
    let origins = "https://a.example:443,HTTP://b.example:080,http://[0:0::1]:81,app://.";
    let broker = BrokerBuilder::any()
        .set("QUEEN_CORS_ORIGINS", origins)
        .set("QUEEN_ALLOWED_HOSTS", ".Example.com, queen.example., .example.org.")
        .start();
    for (host, status) in [
        ("example.com", 200),
        ("a.b.example.COM.:443", 200),
        ("queen.example", 200),
        ("queen.example.", 200),
        ("a.example.org", 200),
        ("badexample.com", 403),
        ("example.com.example", 403),
        ("a.queen.example", 403),
    ] {
        assert_eq!(send(&broker, POP, host, "", "").status, status, "{host}");
    }
    for (origin, status) in [
        ("https://a.example", 200),
        ("http://b.example", 200),
        ("http://[::1]:81", 200),
        ("app://.", 200),
        ("https://a.example:80", 403),
        ("http://[::1]", 403),
    ] {
        let response = send(&broker, POP, LOCAL, &format!("origin: {origin}"), "");
        assert_eq!(response.status, status, "{origin}");
    }
}

#[test]
fn list_entries_that_cannot_match_fail_startup() {
    for (name, entry) in [
        ("QUEEN_ALLOWED_HOSTS", "."),
        ("QUEEN_ALLOWED_HOSTS", "a..example"),
        ("QUEEN_ALLOWED_HOSTS", "*.example.com"),
        ("QUEEN_CORS_ORIGINS", "https://.example.com"),
        ("QUEEN_CORS_ORIGINS", "https://a.example."),
        ("QUEEN_CORS_ORIGINS", "https://a.example:"),
        ("QUEEN_CORS_ORIGINS", "https://a.example:65536"),
        ("QUEEN_CORS_ORIGINS", "http://127.1"),
        ("QUEEN_CORS_ORIGINS", "http://::1"),
        ("QUEEN_CORS_ORIGINS", "wss://a.example"),
    ] {
        assert_refuses(&BrokerBuilder::any().set(name, entry), 78, &[name, entry]);
    }
}
