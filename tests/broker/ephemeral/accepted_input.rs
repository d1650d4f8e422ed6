//! Request formats that the broker must accept, including the exact headers sent by each SDK.

use serde_json::{Value, json};

use crate::support::{Client, Message, each_setup, unique};

/// Per SDK: its name, default headers and spelling of `Content-Length`.
fn sdk_headers(address: std::net::SocketAddr) -> [(&'static str, String, &'static str); 3] {
    [
        (
            "rust",
            format!("content-type: application/json\r\naccept: */*\r\nhost: {address}\r\n"),
            "content-length",
        ),
        (
            "python",
            format!(
                "Host: {address}\r\nAccept: */*\r\nAccept-Encoding: gzip, deflate, br, zstd\r\n\
                 Connection: keep-alive\r\nUser-Agent: python-httpx/0.28.1\r\n"
            ),
            "Content-Length",
        ),
        (
            "node",
            format!(
                "host: {address}\r\nconnection: keep-alive\r\nContent-Type: application/json\r\n\
                 accept: */*\r\naccept-language: *\r\nsec-fetch-mode: cors\r\nuser-agent: node\r\n\
                 accept-encoding: gzip, deflate\r\n"
            ),
            "content-length",
        ),
    ]
}

/// Sends a raw request, asserts success and returns the JSON body.
fn send_request(
    client: &mut Client,
    line: &str,
    headers: &str,
    length_header: &str,
    body: &str,
) -> Value {
    let framing = if body.is_empty() {
        String::new()
    } else {
        format!("{length_header}: {}\r\n", body.len())
    };
    client.send_raw(format!("{line} HTTP/1.1\r\n{headers}{framing}\r\n{body}").as_bytes());
    let response = client.read();
    assert!(response.status < 300, "{line}: {}", response.text());
    assert_eq!(response.header("content-encoding"), None);
    response.json()
}

#[test]
fn sdk_requests_work_on_keep_alive_connection() {
    each_setup(|broker| {
        for (client_name, headers, length_header) in sdk_headers(broker.address()) {
            let name = unique(client_name);
            let mut client = broker.client();
            let mut send_request = |line: &str, body: &str| {
                send_request(&mut client, line, &headers, length_header, body)
            };
            // SDKs omit the partition key and allow a null payload.
            let push = format!(r#"{{"queue":"{name}","messages":[{{"payload":null}}]}}"#);
            assert_eq!(send_request("POST /api/v1/ephemeral/push", &push)["pushed"], 1);
            // A minimal pop has only the queue parameter.
            let received = send_request(&format!("GET /api/v1/ephemeral/pop?queue={name}"), "");
            assert!(received["messages"][0]["payload"].is_null());
            let id = received["messages"][0]["id"].as_str().expect("id");
            let ack = json!({"queue": name, "acks": [{"id": id, "status": "completed"}]});
            let body = send_request("POST /api/v1/ephemeral/ack", &ack.to_string());
            assert_eq!(body["results"][0]["outcome"], "acked");
            // A pop with every parameter, in the order SDKs send them.
            let full = format!(
                "GET /api/v1/ephemeral/pop?queue={name}&partition=p&batch=10&wait=true&timeout=20\
                 &group=workers&autoAck=true"
            );
            assert_eq!(send_request(&full, "")["messages"], json!([]));
            send_request("GET /api/v1/ephemeral/queues", "");
            let deleted = send_request(&format!("DELETE /api/v1/ephemeral/queue/{name}"), "");
            assert_eq!(deleted["deleted"], true);
        }
    });
}

#[test]
fn false_flags_equal_absent_flags() {
    each_setup(|broker| {
        let queue = broker.queue("false-flags");
        queue.push(&[json!(1)]);
        let message = queue.pop_one("wait=false&autoAck=false&commitOnDelivery=false");
        queue.ack(None, &[message]);
        assert_eq!(queue.pop("wait=false"), []);
    });
}

#[test]
fn query_values_are_parsed_leniently() {
    each_setup(|broker| {
        let queue = broker.queue("lenient");
        queue.push(&[json!(1), json!(2), json!(3), json!(4)]);
        let message = queue.pop_one("autoAck=1");
        let outcome = queue.settle_one(None, &message.id, "completed");
        assert_eq!(outcome, "unknown", "1 means true");
        assert_eq!(queue.pop("batch=0").len(), 1, "clamped to 1");
        assert_eq!(queue.pop("batch=-5").len(), 1);
        assert_eq!(queue.pop("batch=99999999999999999999").len(), 1);
        assert_eq!(queue.pop("wait=1&timeout=20"), []);
        assert_eq!(queue.pop("partition=&group="), []);
    });
}

#[test]
fn query_names_are_percent_decoded() {
    each_setup(|broker| {
        let queue = broker.queue_named(&unique("a b"));
        queue.push(&[json!(1)]);
        let name = queue.name.replace(' ', "%20");
        let target = format!("/api/v1/ephemeral/pop?queue={name}&group=g%26h");
        let received = Message::all(&queue.get(&target));
        assert_eq!(received.len(), 1);
        assert_eq!(queue.group("g&h")["pending"], 0);
        queue.ack(Some("g&h"), &received);
    });
}

#[test]
fn encoded_slash_is_part_of_name() {
    each_setup(|broker| {
        let queue = broker.queue_named(&unique("reply/42"));
        queue.push(&[json!(1)]);
        let target = format!("/api/v1/ephemeral/queue/{}", queue.name.replace('/', "%2F"));
        let body = broker.client().delete(&target).expect(200);
        assert_eq!(body, json!({"queue": queue.name, "deleted": true, "declared": false}));
    });
}

#[test]
fn json_whitespace_and_escapes_are_accepted() {
    each_setup(|broker| {
        let name = unique("sp\u{e4}ced");
        let queue = broker.queue_named(&name);
        let escaped = name.replace('\u{e4}', "\\u00e4");
        let body = format!(
            "{{ \"messages\" : [ {{ \"payload\" : {{ \"k\" : \"\\u00e9\" }} }} ] ,\r\n\t\
             \"partition\" : \"p\\u002Fq\" , \"\\u0071ueue\" : \"{escaped}\" }} "
        );
        let mut client = broker.client();
        let response = client.post_raw("/api/v1/ephemeral/push", body.as_bytes());
        assert_eq!(response.expect(201)["pushed"], 1);
        let message = queue.pop_one("");
        assert_eq!(message.partition, "p/q");
        assert_eq!(message.payload, json!({"k": "\u{e9}"}));
    });
}

#[test]
fn empty_batches_are_no_ops() {
    each_setup(|broker| {
        let queue = broker.queue("empty-lists");
        let body = queue.try_push(None, &[]).expect(201);
        assert_eq!(body, json!({"pushed": 0, "expiresAt": null}));
        let ack = json!({"queue": queue.name, "acks": []});
        let body = queue.post("/api/v1/ephemeral/ack", &ack).expect(200);
        assert_eq!(body, json!({"results": []}));
    });
}
