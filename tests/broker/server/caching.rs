//! `Cache-Control`, without which a caching proxy repeats the response to a pop.

use serde_json::json;

use crate::support::{Cluster, Response, each_setup, requests};

pub(crate) fn cache_control(response: &Response) -> Vec<&str> {
    let headers = response.headers.iter().filter(|(name, _)| name == "cache-control");
    headers.map(|(_, value)| value.as_str()).collect()
}

#[track_caller]
fn assert_no_store(response: &Response, status: u16) {
    assert_eq!((response.status, cache_control(response)), (status, vec!["no-store"]));
}

#[test]
fn only_the_files_of_the_dashboard_can_be_stored() {
    let cluster = Cluster::<2>::start();
    for broker in &cluster.brokers {
        for method in ["GET", "HEAD"] {
            let targets = requests::generated().map(|sample| sample.target);
            for target in targets.chain(["/missing".into(), "/dashboard/app.js".into()]) {
                let response = broker.plain_client().request(method, &target, None);
                let is_file = ["/", "/dashboard/app.js"].contains(&target.as_str());
                let expected = if is_file { "no-cache" } else { "no-store" };
                assert_eq!(cache_control(&response), [expected], "{method} {target}");
            }
        }
    }
}

#[test]
fn local_and_forwarded_pops_cannot_be_stored() {
    let cluster = Cluster::<2>::start().connected();
    for broker in &cluster.brokers {
        let mut client = broker.plain_client();
        // A large response is encoded on another thread.
        for payload in [json!(1), json!("x".repeat(500_000))] {
            let push = json!({"items": [{"queue": "q", "payload": payload}]});
            client.post("/api/v1/push", &push).expect(201);
            assert_no_store(&client.get("/api/v1/pop/queue/q?autoAck=true&wait=true"), 200);

            let push = json!({"queue": "q", "messages": [{"payload": payload}]});
            client.post("/api/v1/ephemeral/push", &push).expect(201);
            assert_no_store(&client.get("/api/v1/ephemeral/pop?queue=q&autoAck=true"), 200);
        }
        assert_no_store(&client.get("/api/v1/pop/queue/q?wait=true&timeout=1"), 204);
        assert_no_store(&client.get("/api/v1/ephemeral/pop?queue=q&wait=true&timeout=1"), 200);
    }
}

#[test]
fn errors_of_the_parser_cannot_be_stored() {
    each_setup(|broker| {
        for (header, status) in [("no colon", 400), ("content-length: 9999999999", 413)] {
            let mut client = broker.plain_client();
            let request = format!("GET /health HTTP/1.1\r\nhost: localhost\r\n{header}\r\n\r\n");
            client.send_raw(request.as_bytes());
            assert_no_store(&client.read(), status);
        }
    });
}
