//! Calls and HTTP clients. The module `request_route` covers the route for callers.

use super::*;

scenarios! {
    pop_takes_no_call,
    http_caller_receives_only_valid_json,
}

fn pop_takes_no_call(service: &Service<'_>) {
    let queue = &service.queue;
    let mut worker = service.worker(1);
    let mut caller = service.caller();
    let mut parked = queue.park(service.workers.client(), "group=parked");
    let ids = caller.call_all(service.calls(4));
    service.sync(&mut caller);
    for query in ["", "batch=9&autoAck=true", "group=g", "partition=p", "wait=true&timeout=20"] {
        assert_eq!(queue.pop(query), [], "{query}");
    }
    queue.push(&[json!("pushed")]);
    assert_eq!(parked.message().payload, "pushed");
    for (number, id) in ids.into_iter().enumerate() {
        worker.echo();
        assert_eq!(caller.reply(id), number);
    }
}

fn http_caller_receives_only_valid_json(service: &Service<'_>) {
    let mut worker = service.worker(1);
    let mut respond = |kind, name: &str, headers: &str, payload: &[u8]| {
        let mut client = service.http_call(json!({"payload": [1], "headers": {"a": "b"}}));
        let call = worker.next_call();
        assert_eq!((call.json(), &call.headers[..]), (json!([1]), &br#"{"a":"b"}"#[..]));
        let answer = call.answer(kind).with_headers(headers).with_bytes(payload).with_flags(JSON);
        worker.send_data([Frame { name: name.into(), ..answer }]);
        client.read()
    };
    for (kind, headers, payload) in [
        (REPLY, "", &br#"1,"injected":2"#[..]),
        (REPLY, "", b""),
        (REPLY, "[]", b"1"),
        (REPLY, "", &vec![b'['; MIB]),
        (ERROR, "", b"{"),
        (ERROR, "", br#"{"error":1}"#),
    ] {
        respond(kind, "", headers, payload).assert_error(502, "invalid_reply");
    }
    let expected =
        json!({"error": "no", "code": "handler_error", "handlerCode": "\"\n", "data": 1});
    assert_eq!(respond(ERROR, "\"\n", "", br#"{"error":"no","data":1}"#).expect(502), expected);
    assert_eq!(respond(REPLY, "", "", b" 1 ").expect(200), json!({"payload": 1}));
}
