//! JWT authentication and role-based authorisation.

use std::sync::Arc;

use serde_json::{Value, json};

use crate::support::token::{SECRET, bearer, bearer_with};
use crate::support::{
    Broker, BrokerBuilder, Client, Response, Setup, each_builder, shared, unique,
};

const ROLES: [&str; 5] = ["", "read-only", "write-only", "read-write", "admin"];

fn each_with_auth(test: impl Fn(&Broker) + Sync) {
    each_builder(|builder| {
        let builder = builder
            .set("JWT_ENABLED", "true")
            .set("JWT_SECRET", SECRET)
            .set("JWT_SKIP_PATHS", "/api/v1/ephemeral/queues");
        let broker: Arc<Broker> = shared(builder);
        test(&broker);
    });
}

fn client_of(broker: &Broker, role: &str) -> Client {
    let token = bearer(role, "alice");
    broker.client().with_header("authorization", &token)
}

#[track_caller]
fn assert_challenged(response: &Response, challenge: &str) {
    response.assert_error(401, "unauthorized");
    assert_eq!(response.header("www-authenticate"), Some(challenge));
}

#[test]
fn token_is_required_except_on_public_paths() {
    each_with_auth(|broker| {
        let mut client = broker.client();
        for path in ["/health", "/metrics", "/metrics/prometheus", "/api/v1/ephemeral/queues"] {
            assert_eq!(client.get(path).status, 200, "{path}");
        }
        for path in [
            "/api/v1/ephemeral/pop?queue=a",
            "/api/v1/ephemeral/queues/a/depth",
            "/api/v1/system/ephemeral",
            "/api/v1/pop/queue/a",
            "/api/v1/status/buffers",
            "/nowhere",
        ] {
            assert_challenged(&client.get(path), "Bearer realm=\"queen\"");
        }
        // Authentication happens before the body is parsed.
        for path in ["ephemeral/push", "push", "transaction"] {
            let response = client.post_raw(&format!("/api/v1/{path}"), b"{");
            assert_challenged(&response, "Bearer realm=\"queen\"");
        }
        let response = client.request("OPTIONS", "/api/v1/ephemeral/push", None);
        assert!(response.status < 300, "{response:?}");
        let mut forged = broker.client().with_header("authorization", "Bearer a.b.c");
        let response = forged.get("/api/v1/ephemeral/pop?queue=a");
        assert_challenged(&response, "Bearer realm=\"queen\", error=\"invalid_token\"");
    });
}

/// Returns the [`ROLES`] that are allowed to make this request.
fn allowed(broker: &Broker, method: &str, path: &str, body: Option<&Value>) -> Vec<&'static str> {
    let body = body.map(|body| body.to_string().into_bytes());
    let mut roles = ROLES.to_vec();
    roles.retain(|role| {
        let response = client_of(broker, role).request(method, path, body.as_deref());
        if response.status != 403 {
            assert!(response.status < 300, "{role} {path}: {response:?}");
            return true;
        }
        response.assert_error(403, "forbidden");
        let challenge = response.header("www-authenticate");
        assert_eq!(challenge, Some("Bearer realm=\"queen\", error=\"insufficient_scope\""));
        false
    });
    roles
}

#[test]
fn roles_restrict_routes() {
    each_with_auth(|broker| {
        let queue = unique("roles");
        let path = |rest: &str| format!("/api/v1/ephemeral/{rest}");
        let push = json!({"queue": queue, "messages": [{"payload": 1}]});
        let write = allowed(broker, "POST", &path("push"), Some(&push));
        assert_eq!(write, ["write-only", "read-write", "admin"]);
        let read = allowed(broker, "GET", &path(&format!("queues/{queue}/depth")), None);
        assert_eq!(read, ["read-only", "read-write", "admin"]);
        let pop = allowed(broker, "GET", &path(&format!("pop?queue={queue}")), None);
        assert_eq!(pop, ["read-write", "admin"]);
        let auto_ack_path = format!("pop?queue={queue}&autoAck=true");
        let settle = allowed(broker, "GET", &path(&auto_ack_path), None);
        assert_eq!(settle, ["read-write", "admin"]);
        let reset = json!({"queue": queue});
        let reset = allowed(broker, "POST", &path("reset"), Some(&reset));
        assert_eq!(reset, ["read-write", "admin"]);
        let switch = allowed(broker, "GET", "/api/v1/system/ephemeral", None);
        assert_eq!(switch, ["admin"]);
    });
}

#[test]
fn unauthenticated_request_is_rejected_before_body() {
    each_with_auth(|broker| {
        for framing in
            ["content-length: 60000000", "transfer-encoding: chunked", "content-length: 5"]
        {
            for expect in ["", "expect: 100-continue\r\n"] {
                let mut client = broker.client();
                let head = format!(
                    "POST /api/v1/ephemeral/push HTTP/1.1\r\nhost: x\r\n{framing}\r\n{expect}\r\n"
                );
                client.send_raw(head.as_bytes());
                let response = client.read();
                assert_challenged(&response, "Bearer realm=\"queen\"");
                assert_eq!(response.header("connection"), Some("close"), "{framing}");
            }
        }
        // With a valid token, the body is read.
        let token = bearer("write-only", "alice");
        let mut client = broker.client();
        let head = format!(
            "POST /api/v1/ephemeral/push HTTP/1.1\r\nhost: x\r\nauthorization: {token}\r\n\
             content-length: 2\r\nexpect: 100-continue\r\n\r\n"
        );
        client.send_raw(head.as_bytes());
        client.send_raw(b"{}");
        client.read().assert_error(400, "ephemeral_bad_request");
    });
}

#[test]
fn requests_without_a_valid_token_do_not_hold_up_other_connections() {
    const FLOOD: usize = 24;
    for setup in Setup::each_driver_with(1) {
        let broker = BrokerBuilder::new(setup)
            .set("JWT_ENABLED", "on")
            .set("JWT_SECRET", SECRET)
            .set("JWT_SKIP_PATHS", "/livez")
            .start();
        let [mut attacker, mut bystander] = [(); 2].map(|()| client_of(&broker, "admin"));
        let pop = "/api/v1/ephemeral/pop?queue=q&autoAck=true";
        let push = json!({"queue": "q", "messages": [{"payload": 1}]});
        for (path, header, status) in
            [("/x", "authorization: Bearer a.b.c\r\n", 401), ("/x", "", 401), ("/livez", "", 200)]
        {
            attacker.get(pop).expect(200);
            bystander.post("/api/v1/ephemeral/push", &push).expect(201);

            // Both connections become readable at once, and race for the only message.
            broker.while_stopped(|| {
                let flood = format!("GET {path} HTTP/1.1\r\nhost: x\r\n{header}\r\n").repeat(FLOOD);
                attacker.send_raw(
                    &[flood.into_bytes(), attacker.request_bytes("GET", pop, None)].concat(),
                );
                bystander.send("GET", pop, None);
            });

            assert_eq!(bystander.read().expect(200)["messages"][0]["payload"], 1);
            (0..FLOOD).for_each(|_| assert_eq!(attacker.read().status, status));
            attacker.read().expect(200);
        }
    }
}

#[test]
fn tenant_claim_settings() {
    let [own, other] = ["a", "b"].map(|end| format!("00000000-0000-0000-0000-00000000000{end}"));
    let tokens = [
        json!({"role": "read-only", "org": own}),
        json!({"role": "admin", "org": other}),
        json!({"role": "admin", "org": "acme"}),
        json!({"role": "read-only"}),
        json!({"role": "admin", "tenant": "*"}),
        json!({"role": "admin", "org": "*"}),
    ];
    for (tenancy, trust, expected) in [
        ("on", "off", [200, 403, 401, 403, 403, 200]),
        ("on", "on", [200, 403, 401, 200, 200, 200]),
        ("off", "off", [403, 403, 401, 200, 200, 200]),
    ] {
        let broker = BrokerBuilder::any()
            .set("JWT_ENABLED", "on")
            .set("JWT_SECRET", SECRET)
            .set("JWT_TENANT_CLAIM", "org")
            .set("QUEEN_TENANCY_HEADER", tenancy)
            .set("JWT_TRUST_TENANT_HEADER", trust)
            .start();
        let statuses = tokens.clone().map(|claims| {
            let client = broker.plain_client().with_header("authorization", &bearer_with(claims));
            client.with_header("x-queen-tenant", &own).get("/api/v1/ephemeral/queues").status
        });
        assert_eq!(statuses, expected, "tenancy {tenancy}, trust {trust}");
    }
}

#[test]
fn token_with_an_audience_is_rejected_unless_one_is_configured() {
    each_with_auth(|broker| {
        for audience in [json!("billing"), json!(["billing", "shop"]), json!(["billing", 5])] {
            let token = bearer_with(json!({"role": "admin", "aud": audience}));
            let mut client = broker.client().with_header("authorization", &token);
            let response = client.get("/api/v1/system/ephemeral");
            response.assert_error(401, "unauthorized");
            assert!(response.text().contains("JWT_AUDIENCE"), "{response:?}");
        }
    });
}
