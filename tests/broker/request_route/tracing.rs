//! The trace context in the HTTP headers of a call.

use super::*;

#[test]
fn valid_trace_context_is_added_to_the_headers_of_the_body() {
    let broker = BrokerBuilder::any().start();
    let queue = broker.queue("traced");
    let mut worker = queue.worker(1);
    let (parent, state, long) = (("TraceParent", "p"), ("tracestate", "s"), &*"x".repeat(513));
    let only_parent = json!({"traceparent": "p"});
    for (head, own, expected) in [
        (&[parent, state][..], json!(null), json!({"traceparent": "p", "tracestate": "s"})),
        (&[parent], json!({}), only_parent.clone()),
        (&[parent], json!({"a": "b"}), json!({"traceparent": "p", "a": "b"})),
        (&[("traceparent", r#"",\"#)], json!(null), json!({"traceparent": r#"",\"#})),
        (&[parent, state, state], json!(null), json!({"traceparent": "p", "tracestate": "s,s"})),
        (&[parent, state], json!({"Traceparent": "own"}), json!({"Traceparent": "own"})),
        (
            &[parent, state],
            json!({"Tracestate": "o"}),
            json!({"traceparent": "p", "Tracestate": "o"}),
        ),
        (&[parent, ("tracestate", long)], json!(null), only_parent.clone()),
        (&[parent, ("accept", "text/event-stream")], json!(null), only_parent.clone()),
        (&[("traceparent", long), state], json!(null), json!(null)),
        (&[("traceparent", "é")], json!(null), json!(null)),
        (&[("traceparent", "")], json!({"a": "b"}), json!({"a": "b"})),
        (&[parent, parent], json!(null), json!(null)),
        (&[state], json!(null), json!(null)),
    ] {
        let add = |client: Client, &(name, value): &(&str, &str)| client.with_header(name, value);
        let mut client = head.iter().fold(broker.plain_client(), add);
        send(&mut client, &queue, json!({"payload": 1, "headers": own}));
        let call = worker.next_call();
        worker.send_data([call.reply(1)]);
        client.wait_for_response();
        let headers = serde_json::from_slice(&call.headers).unwrap_or(Value::Null);
        assert_eq!((headers, call.json()), (expected, json!(1)), "{head:?}");
    }
    for headers in [json!([]), json!({"a": 1})] {
        let mut client = broker.plain_client().with_header("traceparent", "p");
        send(&mut client, &queue, json!({"payload": 1, "headers": headers}));
        client.read().assert_error(400, "ephemeral_bad_request");
    }
}
