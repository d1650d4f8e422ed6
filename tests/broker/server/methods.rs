//! HTTP method and path handling.

use crate::support::each_setup;

#[test]
fn head_omits_body() {
    each_setup(|broker| {
        let queue = broker.queue("head");
        queue.push(&[serde_json::json!(1)]);
        let depth = format!("/api/v1/ephemeral/queues/{}/depth", queue.name);
        for target in ["/health", "/metrics", &depth] {
            let mut client = broker.client();
            let response = client.request("HEAD", target, None);
            assert_eq!(response.status, 200, "{target}");
            assert!(response.header("content-length").is_some(), "{target}");
            // A stray body would corrupt the next response.
            assert_eq!(client.get("/health").status, 200);
        }
        let missing = broker.client().request("HEAD", "/api/v1/ephemeral/queues/no/depth", None);
        assert_eq!(missing.status, 404);
    });
}

#[test]
fn head_on_pop_is_rejected_without_consuming() {
    each_setup(|broker| {
        let queue = broker.queue("head-pop");
        queue.push(&[serde_json::json!(1)]);
        let mut client = broker.client();
        let response = client.request("HEAD", &queue.pop_target(""), None);
        assert_eq!(response.status, 405);
        let allow = response.header("allow").expect("Allow");
        assert!(allow.contains("GET") && !allow.contains("HEAD"), "{allow}");
        assert_eq!(queue.pop("").len(), 1);
    });
}

#[test]
fn options_lists_allowed_methods() {
    each_setup(|broker| {
        let routes = [
            ("/api/v1/ephemeral/push", "POST"),
            ("/api/v1/ephemeral/pop?queue=x", "GET"),
            ("/api/v1/ephemeral/queue/x", "DELETE"),
            ("/api/v1/system/ephemeral", "POST"),
        ];
        for (target, method) in routes {
            let response = broker.client().request("OPTIONS", target, None);
            assert_eq!(response.status, 204, "{target}");
            let allow = response.header("allow").expect("Allow");
            assert!(allow.contains(method) && allow.contains("OPTIONS"), "{target}: {allow}");
        }
    });
}

#[test]
fn wrong_method_returns_405_with_allow() {
    each_setup(|broker| {
        let routes = [
            ("GET", "/api/v1/ephemeral/push", "POST"),
            ("POST", "/api/v1/ephemeral/pop?queue=x", "GET"),
            ("PUT", "/api/v1/ephemeral/configure", "POST"),
            ("GET", "/api/v1/ephemeral/queue/x", "DELETE"),
            ("DELETE", "/api/v1/ephemeral/queues", "GET"),
            ("POST", "/api/v1/ephemeral/queues/x/depth", "GET"),
            ("PATCH", "/health", "GET"),
        ];
        for (method, target, allowed) in routes {
            let body = (method != "GET").then_some(&b"{}"[..]);
            let response = broker.client().request(method, target, body);
            assert_eq!(response.status, 405, "{method} {target}");
            let allow = response.header("allow").expect("Allow");
            assert!(allow.contains(allowed), "{method} {target}: {allow}");
        }
    });
}

#[test]
fn unknown_method_is_501_and_unknown_path_404() {
    each_setup(|broker| {
        for (method, target) in
            [("BREW", "/health"), ("get", "/health"), ("CONNECT", "localhost:80")]
        {
            let response = broker.client().request(method, target, None);
            assert_eq!(response.status, 501, "{method}");
        }
        for target in [
            "/missing",
            "/api/v1/ephemeral",
            "/api/v1/ephemeral/pop/",
            "/api/v1/ephemeral/queue/a/b",
            "/api/v1/ephemeral/queue",
            "/API/v1/ephemeral/queues",
            "/api/v1/ephemeral/queues/a/b/depth",
        ] {
            let response = broker.client().get(target);
            response.assert_error(404, "no_such_route");
        }
    });
}

#[test]
fn responses_have_content_type_and_length() {
    each_setup(|broker| {
        let response = broker.client().get("/health");
        assert_eq!(response.header("content-type"), Some("application/json"));
        let length: usize = response.header("content-length").unwrap().parse().unwrap();
        assert_eq!(length, response.body.len());
    });
}

#[test]
fn absolute_target_and_get_body_are_accepted() {
    each_setup(|broker| {
        let mut client = broker.client();
        let target = format!("http://{}/health", broker.address());
        assert_eq!(client.get(&target).status, 200);
        let response = client.request("GET", "/health", Some(b"{\"ignored\":true}"));
        assert_eq!(response.status, 200);
        assert_eq!(client.get("/health").status, 200);
    });
}

#[test]
fn compressed_body_is_rejected_with_its_encoding() {
    each_setup(|broker| {
        let queue = broker.queue("encoded");
        let body = serde_json::json!({"queue": queue.name, "messages": [{"payload": 1}]});
        let client = |coding| broker.plain_client().with_header("Content-Encoding", coding);
        for (coding, name) in [("gzip", "gzip"), ("identity, br", "br")] {
            let response = client(coding).post_raw("/api/v1/ephemeral/push", b"\x1f\x8b\x08");
            response.assert_error(415, "unsupported_media_type");
            assert!(response.text().contains(&format!("Content-Encoding: {name} ")));
        }
        client("identity").post("/api/v1/ephemeral/push", &body).expect(201);
        client("gzip").get("/health").expect(200);
    });
}
