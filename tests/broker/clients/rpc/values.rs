//! Payloads arrive intact or are rejected.

use queen_rpc::{Client, Error, Options, Payload};
use serde_json::value::RawValue;

use super::*;

/// 2^64 + 1.
const LARGE_INTEGER: &str = "18446744073709551617";

#[test]
#[ignore = "needs python, node"]
fn bytes_and_headers_use_the_documented_frames() {
    each_client(json!({}), |client, queue| {
        let tag =
            client.start(request(queue, json!({"$bytes": [251, 255]})).headers(json!({"a": "1"})));
        let mut worker = queue.worker(1);
        let call = worker.next_call();
        assert!(call.flags == 0 && call.payload == [251, 255], "{call:?}");
        assert_eq!(serde_json::from_slice::<Value>(&call.headers).unwrap(), json!({"a": "1"}));
        worker.send_data([call.echo().with_bytes([0, 1]).with_headers(r#"{"b":"2"}"#)]);
        assert_eq!(client.wait(tag), json!({"data": {"$bytes": [0, 1]}, "headers": {"b": "2"}}));
    });
}

#[test]
#[ignore = "needs python, node"]
fn numbers_that_json_lacks_are_rejected() {
    each_client(json!({}), |client, queue| {
        assert_eq!(client.call(request(queue, "$nan")), "invalid");
        assert_eq!(client.call(request(queue, "$infinity")), "invalid");
        assert_eq!(client.call(command("publish", &queue.name, "$nan")), "invalid");
    });
}

#[test]
#[ignore = "needs python, node"]
fn large_integer_is_never_rounded() {
    each_client(json!({}), |client, queue| {
        let tag = client.start(command("requestInteger", &queue.name, ()).wait_for_responder());
        let mut worker = queue.worker(1);
        let call = worker.next_call();
        worker.send_data([Frame { payload: LARGE_INTEGER.into(), ..call.reply(0) }]);
        worker.unserve(call.member);
        let reply = client.wait(tag);
        assert!(reply == LARGE_INTEGER || reply == "invalid", "{reply}");

        client.run("serve", &queue.name, 1);
        let body = format!(r#"{{"queue":{},"payload":{LARGE_INTEGER}}}"#, json!(queue.name));
        let response = queue.post_raw("/api/v1/ephemeral/request", body.as_bytes());
        let text = response.text();
        assert!(text.contains(LARGE_INTEGER) || text.contains("handler_error"), "{text}");
    });
}

#[tokio::test]
async fn typed_rust_handlers_reject_only_numbers_that_would_change() {
    let broker = broker();
    let client = Client::new(&[broker.url()], Options::default()).unwrap();
    let queue = broker.queue("divide").name.clone();
    let divide = |(a, b, _): (f64, f64, Value)| async move { Ok::<_, !>((a / b, ())) };
    let _service = client.serve(&queue, divide, 1).await.unwrap();
    for (arguments, is_accepted) in [
        ("[1,1,null]".to_owned(), true),
        ("[0,0,null]".to_owned(), false),
        ("[1,0,null]".to_owned(), false),
        (format!("[1,1,[{},{},100000000000000000000]]", u64::MAX, i64::MIN), true),
        (format!(r#"[1,1,["\"{LARGE_INTEGER}",0.{LARGE_INTEGER}]]"#), true),
        (format!(r#"[1,1,["\\",{LARGE_INTEGER}]]"#), false),
        ("[1,1,-9223372036854775809]".to_owned(), false),
    ] {
        let payload = Payload::Json(RawValue::from_string(arguments.clone()).unwrap());
        match client.request::<Value>(&queue, payload, DEADLINE).await {
            Ok(reply) if is_accepted => assert_eq!(reply, json!([1.0, null])),
            Err(Error::Handler(_)) if !is_accepted => {}
            other => panic!("{arguments}: {other:?}"),
        }
    }
}
