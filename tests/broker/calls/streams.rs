//! Streamed replies, for sessions and as Server-Sent Events.

use std::fs;
use std::io::{Read, Write};

use queen_runtime::BlockingStream;
use socket2::SockRef;

use super::*;
use crate::server::caching::cache_control;
use crate::support::client::{reset, uninterrupted};
use crate::support::tls::Certificate;
use crate::support::{Driver, Setup};

const WINDOW_BYTES: usize = 256 * 1024;
/// With its overhead, such a part is a quarter of the window.
const QUARTER_BYTES: usize = WINDOW_BYTES / 4 - 256;

scenarios! {
    parts_arrive_in_order_before_the_last_frame,
    credit_follows_the_caller,
    part_that_breaks_the_rules_ends_the_call,
    lost_worker_ends_the_stream_with_an_error,
    events_arrive_before_the_stream_ends,
    events_end_with_end_or_error,
    http_caller_that_does_not_read_pauses_the_worker,
}

fn part(call: &Frame, payload: impl Into<Value>) -> Frame {
    call.reply(payload).with_flags(PART)
}

fn quarter(call: &Frame) -> Frame {
    call.answer(REPLY).with_bytes(vec![0; QUARTER_BYTES]).with_flags(PART)
}

/// Returns the id of a new stream, and the call that the worker has received.
fn start(service: &Service<'_>, caller: &mut Session, worker: &mut Session) -> (u32, Frame) {
    let id = caller.call(service.call(0).with_flags(PART));
    let call = worker.next_call();
    assert_eq!(call.flags, JSON | PART);
    (id, call)
}

fn event_request(service: &Service<'_>) -> Vec<u8> {
    let body = json!({"queue": service.queue.name, "payload": 0, "timeoutMs": 300_000});
    let client =
        service.callers.plain_client().with_header("accept", "a/b, Text/Event-Stream;q=0.9");
    client.request_bytes("POST", "/api/v1/ephemeral/request", Some(body.to_string().as_bytes()))
}

fn request_events(service: &Service<'_>) -> Client {
    let mut client = service.callers.plain_client();
    client.send_raw(&event_request(service));
    client
}

#[track_caller]
fn wait_for_text(client: &Client, text: &str) {
    eventually(text, || {
        let mut bytes = [0; 4_096];
        let count = client.stream().peek(&mut bytes).unwrap_or(0);
        String::from_utf8_lossy(&bytes[..count]).contains(text)
    });
}

fn parts_arrive_in_order_before_the_last_frame(service: &Service<'_>) {
    let (mut caller, mut worker) = (service.caller(), service.worker(1));
    for last in [END, REPLY, ERROR] {
        let (id, call) = start(service, &mut caller, &mut worker);
        // On a peer link, small messages can overtake large ones.
        let payloads = [json!("x".repeat(200_000)), json!(1), json!(2), json!("x".repeat(MIB))];
        worker.send_data(payloads.iter().map(|payload| part(&call, payload.clone())));
        worker.send_data([call.answer(last)]);
        for payload in payloads {
            let frame = caller.outcome(id);
            assert!((frame.kind, frame.flags) == (REPLY, JSON | PART) && frame.json() == payload);
        }
        assert_eq!(caller.outcome(id), Frame { kind: last, id, ..Frame::default() });
    }
    service.assert_idle(&mut caller);
}

fn credit_follows_the_caller(service: &Service<'_>) {
    let (mut caller, mut worker) = (service.caller(), service.worker(2));
    let (id, call) = start(service, &mut caller, &mut worker);
    for _ in 0..3 {
        worker.send_data([(); 4].map(|()| quarter(&call)));
        (0..4).for_each(|_| assert_eq!(caller.outcome(id).kind, REPLY));
        service.assert_serves(&mut caller, &mut worker);
        service.assert_idle(&mut worker);
        // Credit cannot exceed the parts so far.
        caller.send_data([Frame { id, ..Frame::credit(0, u32::MAX) }]);
        let credit = worker.try_take_data(|_| true).unwrap();
        assert_eq!(credit, Frame { value: WINDOW_BYTES as u32, ..call.answer(CREDIT) });
    }
    caller.send_data([Frame::cancel(id)]);
    worker.expect_cancel(&call);
}

fn part_that_breaks_the_rules_ends_the_call(service: &Service<'_>) {
    let (mut caller, mut worker) = (service.caller(), service.worker(1));
    let (id, call) = start(service, &mut caller, &mut worker);
    worker.send_data([(); 5].map(|()| quarter(&call)));
    (0..4).for_each(|_| assert_eq!(caller.outcome(id).kind, REPLY));
    caller.outcome(id).expect_failure(502, "invalid_reply");
    worker.expect_cancel(&call);

    let id = caller.call(service.call("not a stream"));
    let call = worker.next_call();
    worker.send_data([part(&call, 1)]);
    caller.outcome(id).expect_failure(502, "invalid_reply");
    service.assert_serves(&mut caller, &mut worker);
}

fn lost_worker_ends_the_stream_with_an_error(service: &Service<'_>) {
    let (mut caller, mut worker) = (service.caller(), service.worker(2));
    let (id, call) = start(service, &mut caller, &mut worker);
    let mut client = request_events(service);
    let http_call = worker.next_call();
    worker.send_data([part(&call, 1), part(&http_call, 1)]);
    worker.close();
    assert_eq!(caller.outcome(id).json(), 1);
    caller.outcome(id).expect_failure(502, "worker_lost");
    assert_eq!(error_after_one_part(&mut client)["code"], "worker_lost");
}

#[track_caller]
fn error_after_one_part(client: &mut Client) -> Value {
    let text = client.read().text();
    let error = text.strip_prefix("data: {\"payload\":1}\n\nevent: error\ndata: ");
    serde_json::from_str(error.expect(&text)).expect(&text)
}

fn events_arrive_before_the_stream_ends(service: &Service<'_>) {
    let mut worker = service.worker(1);
    let client = request_events(service);
    let call = worker.next_call();
    for word in ["first", "second"] {
        worker.send_data([part(&call, word)]);
        wait_for_text(&client, word);
    }
    drop(client);
    worker.expect_cancel(&call);
}

#[test]
fn comments_keep_quiet_event_streams_open() {
    let broker = crate::support::shared(BrokerBuilder::new(Setup::with_shards(2)));
    let service = Service::on(&broker);
    let mut worker = service.worker(2);
    let (mut unstarted, first) = (request_events(&service), worker.next_call());
    let (mut started, second) = (request_events(&service), worker.next_call());
    worker.send_data([part(&second, 1)]);
    for client in [&unstarted, &started] {
        wait_for_text(client, ": keep-alive\n\n");
    }
    worker.send_data([first.answer(ERROR).with_json(json!({"error": "late"})), second.answer(END)]);
    let text = |client: &mut Client| client.read().text().replace(": keep-alive\n\n", "");
    assert!(text(&mut unstarted).starts_with("event: error\ndata: {\"error\":\"late\""));
    assert_eq!(text(&mut started), "data: {\"payload\":1}\n\nevent: end\ndata: {}\n\n");
}

fn events_end_with_end_or_error(service: &Service<'_>) {
    let mut worker = service.worker(1);
    let mut client = service.callers.plain_client();
    let mut respond = |client: &mut Client, frames: &dyn Fn(&Frame) -> Vec<Frame>| {
        client.send_raw(&event_request(service));
        let call = worker.next_call();
        worker.send_data(frames(&call));
    };
    respond(&mut client, &|call| {
        let lines = call.answer(REPLY).with_bytes("[1,\r\n2]").with_flags(JSON | PART);
        let bytes = call.answer(REPLY).with_bytes([255]).with_flags(PART);
        vec![lines.with_headers(r#"{"a":"b"}"#), bytes, call.answer(END)]
    });
    let response = client.read();
    assert_eq!(response.header("content-type"), Some("text/event-stream"));
    assert_eq!(cache_control(&response), ["no-store, no-transform"]);
    let parts =
        "data: {\"payload\":[1,  2],\"headers\":{\"a\":\"b\"}}\n\ndata: {\"bytes\":\"/w==\"}\n\n";
    assert_eq!(response.text(), format!("{parts}event: end\ndata: {{}}\n\n"));

    respond(&mut client, &|call| vec![call.reply(1)]);
    assert_eq!(client.read().text(), "data: {\"payload\":1}\n\nevent: end\ndata: {}\n\n");
    respond(&mut client, &|call| vec![call.answer(END)]);
    assert_eq!(client.read().text(), "event: end\ndata: {}\n\n");

    let error = |call: &Frame| {
        Frame { name: "sold_out".into(), ..call.answer(ERROR) }
            .with_json(json!({"error": "no tea"}))
    };
    let expected = json!({"error": "no tea", "code": "handler_error", "handlerCode": "sold_out"});
    respond(&mut client, &|call| vec![error(call)]);
    assert_eq!(client.read().expect(502), expected);
    respond(&mut client, &|call| vec![Frame { name: "invalid_payload".into(), ..error(call) }]);
    assert_eq!(client.read().expect(400)["handlerCode"], "invalid_payload");
    respond(&mut client, &|call| vec![part(call, 1), error(call)]);
    assert_eq!(error_after_one_part(&mut client), expected);

    client.send_raw(&event_request(service));
    let call = worker.next_call();
    let invalid = call.answer(REPLY).with_bytes("\n\nevent: end").with_flags(JSON | PART);
    worker.send_data([part(&call, 1), invalid, part(&call, 2)]);
    assert_eq!(error_after_one_part(&mut client)["code"], "invalid_reply");
    worker.expect_cancel(&call);
}

fn http_caller_that_does_not_read_pauses_the_worker(service: &Service<'_>) {
    let (mut caller, mut worker) = (service.caller(), service.worker(2));
    let mut client = request_events(service);
    let call = worker.next_call();
    let large = part(&call, "x".repeat(MIB));
    let mut parts = 0;
    // Only the socket buffers give credit. After some round trips without it, they are full.
    let mut has_credit = true;
    while has_credit {
        worker.send_data([large.clone()]);
        parts += 1;
        assert!(parts < 32, "the worker is not paused");
        (0..10).for_each(|_| service.assert_serves(&mut caller, &mut worker));
        has_credit = worker.has_data(|frame| frame.kind == CREDIT);
        if has_credit {
            worker.try_take_data(|frame| frame.kind == CREDIT).unwrap();
        }
    }
    std::thread::scope(|scope| {
        let response = scope.spawn(|| client.read());
        worker.try_take_data(|frame| frame.kind == CREDIT).unwrap();
        worker.send_data([large, call.answer(END)]);
        let text = response.join().unwrap().text();
        assert!(
            text.matches("payload").count() == parts + 1 && text.ends_with("end\ndata: {}\n\n")
        );
    });
}

#[test]
fn pipelined_event_streams_keep_their_order() {
    crate::support::each_setup(|broker| {
        let service = Service::on(broker);
        let mut worker = service.worker(2);
        let mut client = request_events(&service);
        let first = worker.next_call();
        client.send_raw(&event_request(&service));
        client.send("GET", "/livez", None);
        worker.send_data([part(&first, 1)]);
        wait_for_text(&client, "payload");
        worker.send_data([first.answer(END)]);
        let second = worker.next_call();
        worker.send_data([part(&second, 2), second.answer(END)]);
        for number in [1, 2] {
            let expected = format!("data: {{\"payload\":{number}}}\n\nevent: end\ndata: {{}}\n\n");
            assert_eq!(client.read().text(), expected);
        }
        assert_eq!(client.read().status, 200);
    });
}

fn start_long_stream(service: &Service<'_>, worker: &mut Session) -> (BlockingStream, Frame) {
    let (mut client, _) = request_events(service).into_parts();
    let call = worker.next_call();
    send_many_parts(worker, &call, &mut client);
    (client, call)
}

/// Sends 200 parts, each once the client has read the previous one.
fn send_many_parts(worker: &mut Session, call: &Frame, client: &mut BlockingStream) {
    for _ in 0..200 {
        worker.send_data([part(call, "part")]);
        read_until(client, "\"part\"");
    }
}

#[track_caller]
fn read_until(client: &mut BlockingStream, text: &str) {
    let mut received = Vec::new();
    while !String::from_utf8_lossy(&received).contains(text) {
        let mut bytes = [0; 4_096];
        let count = uninterrupted(|| client.read(&mut bytes)).expect(text);
        assert!(count > 0, "the connection was closed before {text}");
        received.extend(&bytes[..count]);
    }
}

/// Counts the operations that wait in the broker's io_uring instances. Returns `None` if the kernel
/// has omitted some, as it does while a ring is locked.
fn waiting_operations(broker: &Broker) -> Option<usize> {
    let mut count = 0;
    for entry in fs::read_dir(format!("/proc/{}/fd", broker.pid())).unwrap().map(Result::unwrap) {
        if fs::read_link(entry.path()).is_ok_and(|target| target.ends_with("anon_inode:[io_uring]"))
        {
            let path = format!("/proc/{}/fdinfo/{}", broker.pid(), entry.file_name().display());
            let info = fs::read_to_string(path).unwrap();
            count += info.split_once("PollList:")?.1.matches("task_works=").count();
        }
    }
    Some(count)
}

fn expect_few_operations(broker: &Broker, driver: Driver) {
    let expected = usize::from(driver == Driver::Uring)..40;
    eventually("fewer than 40 operations wait", || {
        waiting_operations(broker).is_some_and(|count| expected.contains(&count))
    });
}

#[test]
fn long_event_stream_leaves_few_operations_in_the_kernel() {
    let (setup, certificate) = (Setup::with_shards(1), Certificate::new());
    for builder in [BrokerBuilder::new(setup), BrokerBuilder::new(setup).with_tls(&certificate)] {
        let broker = builder.start();
        let service = Service::on(&broker);
        let mut worker = service.worker(1);
        let _stream = start_long_stream(&service, &mut worker);
        expect_few_operations(&broker, setup.driver);
    }
}

/// Unless it is inline, TCP's urgent data ends an empty read without making the socket readable.
#[test]
fn urgent_byte_leaves_few_operations_in_the_kernel() {
    let setup = Setup::with_shards(1);
    let broker = BrokerBuilder::new(setup).start();
    let service = Service::on(&broker);
    let mut worker = service.worker(1);
    let (mut client, call) = start_long_stream(&service, &mut worker);
    SockRef::from(&client.socket).send_out_of_band(b"G").unwrap();
    send_many_parts(&mut worker, &call, &mut client);
    expect_few_operations(&broker, setup.driver);
}

#[test]
fn long_event_stream_still_notices_requests_and_disconnects() {
    crate::support::each_setup(|broker| {
        let service = Service::on(broker);
        let mut worker = service.worker(2);
        for is_reset in [false, true] {
            let (client, call) = start_long_stream(&service, &mut worker);
            if is_reset {
                reset(&client.socket);
            }
            drop(client);
            worker.expect_cancel(&call);
            worker.send_data([call.answer(END)]);
        }
        let (mut client, first) = start_long_stream(&service, &mut worker);
        client.write_all(&event_request(&service)).unwrap();
        worker.send_data([first.answer(END)]);
        let second = worker.next_call();
        worker.send_data([second.reply("pipelined")]);
        read_until(&mut client, "pipelined");
    });
}

#[test]
fn long_event_stream_ends_at_a_tls_close_without_fin() {
    let certificate = Certificate::new();
    let broker = BrokerBuilder::any().with_tls(&certificate).start();
    let service = Service::on(&broker);
    let mut worker = service.worker(1);
    let (mut client, call) = start_long_stream(&service, &mut worker);
    client.tls.as_mut().unwrap().send_close_notify();
    client.write(&[]).map(drop).unwrap();
    worker.expect_cancel(&call);
}

#[test]
fn broker_stops_during_a_long_event_stream() {
    let broker = BrokerBuilder::any().set("QUEEN_DRAIN_TIMEOUT_MS", 1_000).start();
    let service = Service::on(&broker);
    let mut worker = service.worker(1);
    let (mut client, _call) = start_long_stream(&service, &mut worker);
    broker.send_sigterm();
    read_until(&mut client, "event: error");
    drop((client, worker));
    assert_eq!(broker.wait_for_exit().code(), Some(0));
}

/// This is the version that nginx uses by default.
#[test]
fn event_stream_on_http_1_0_ends_with_its_connection() {
    crate::support::each_setup(|broker| {
        let service = Service::on(broker);
        let mut worker = service.worker(1);
        for version in ["HTTP/1.0", "HTTP/1.0\r\nconnection: keep-alive"] {
            let request = String::from_utf8(event_request(&service)).unwrap();
            let mut client = broker.plain_client();
            client.send_raw(request.replace("HTTP/1.1", version).as_bytes());
            let call = worker.next_call();
            worker.send_data([part(&call, 1), call.answer(END)]);
            let mut text = String::new();
            client.stream().read_to_string(&mut text).unwrap();
            let body = "\r\n\r\ndata: {\"payload\":1}\n\nevent: end\ndata: {}\n\n";
            assert!(text.ends_with(body), "{text}");
        }
    });
}

#[test]
fn killed_owner_ends_its_streams_on_both_sides() {
    let cluster = Cluster::<2>::start().connected();
    let service = Service::at(&cluster, [1, 2, 1]);
    let (mut caller, mut worker) = (service.caller(), service.worker(1));
    let (id, call) = start(&service, &mut caller, &mut worker);
    worker.send_data([part(&call, 1)]);
    assert_eq!(caller.outcome(id).json(), 1);
    cluster.brokers[1].kill();
    caller.outcome(id).expect_failure(503, "outcome_unknown");
    worker.expect_cancel(&call);
}

#[test]
fn stopping_broker_ends_an_event_stream_with_an_error() {
    let broker = BrokerBuilder::any().set("QUEEN_DRAIN_TIMEOUT_MS", 1_000).start();
    let service = Service::on(&broker);
    let mut client = broker.plain_client();
    let mut worker = service.worker(1);
    client.send_raw(&event_request(&service));
    let call = worker.next_call();
    worker.send_data([part(&call, 1)]);
    wait_for_text(&client, "payload");
    broker.send_sigterm();
    let code = error_after_one_part(&mut client)["code"].take();
    assert!(code == "outcome_unknown" || code == "worker_lost", "{code}");
    drop((client, worker));
    assert_eq!(broker.wait_for_exit().code(), Some(0));
}
