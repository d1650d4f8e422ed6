//! `queen reply --http`, in front of a server whose responses the tests write byte by byte.

use std::assert_matches;
use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr};
use std::process::Child;
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use queen_rpc::{Client, Error, HandlerError, Headers, Options, Payload, Reply, RequestOptions};
use rustix::process::Signal;
use serde_json::{Value, json};
use socket2::{Domain, Socket, Type};
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;

use super::cli::Shell;
use crate::support::client::uninterrupted;
use crate::support::data_dir::{signal, signal_and_settle, suspend};
use crate::support::session::calls::Frame;
use crate::support::tls::Certificate;
use crate::support::token::{SECRET, bearer, bearer_with};
use crate::support::{Broker, BrokerBuilder, Session, eventually, poll, shared, unique};

const TIMEOUT: Duration = Duration::from_secs(60);
const OK: &str = "200 OK\r\nContent-Type: application/json";
const EVENTS: &str = "HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n";

/// A request that the target has read.
struct Received {
    head: String,
    body: Vec<u8>,
    socket: Socket,
}

impl Received {
    fn header(&self, name: &str) -> Option<&str> {
        self.head.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
    }

    fn write(&self, text: &str) {
        (&self.socket).write_all(text.as_bytes()).unwrap();
    }

    fn respond(&self, head: &str, body: &str) {
        self.write(&format!("HTTP/1.1 {head}\r\nContent-Length: {}\r\n\r\n{body}", body.len()));
    }

    fn close(&self) {
        let _ = self.socket.shutdown(Shutdown::Both);
    }

    fn wait_until_closed(&self) {
        self.socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        let result = uninterrupted(|| (&self.socket).read(&mut [0])).map_err(|error| error.kind());
        assert_matches!(result, Ok(0) | Err(ErrorKind::ConnectionReset));
    }
}

fn read_requests(socket: &Socket, requests: &mpsc::Sender<Received>) -> Option<()> {
    let mut reader = BufReader::new(socket);
    loop {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            reader.read_line(&mut head).ok().filter(|&bytes| bytes > 0)?;
        }
        let mut request = Received { head, body: Vec::new(), socket: socket.try_clone().ok()? };
        if request.header("Leave-Unread").is_some() {
            return requests.send(request).ok();
        }
        request.body.resize(request.header("Content-Length")?.parse().ok()?, 0);
        reader.read_exact(&mut request.body).ok()?;
        requests.send(request).ok()?;
    }
}

fn bind(address: SocketAddr) -> Socket {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
    socket.set_reuse_port(true).unwrap();
    socket.bind(&address.into()).unwrap();
    socket
}

/// A bridge with its target and a caller.
struct Fixture {
    broker: Arc<Broker>,
    queue: String,
    bridge: Child,
    runtime: Runtime,
    caller: Client,
    /// Keeps the port while the target is down.
    port: Socket,
    listener: Option<Socket>,
    requests: (mpsc::Sender<Received>, mpsc::Receiver<Received>),
}

type Call = JoinHandle<Result<Reply<Payload>, Error>>;

impl Fixture {
    fn new() -> Fixture {
        let mut fixture = Fixture::without_target(shared(BrokerBuilder::any()), None);
        fixture.start_target();
        fixture
    }

    fn without_target(broker: Arc<Broker>, subject: Option<&str>) -> Fixture {
        Fixture::with_options(broker, subject, "--slots 2")
    }

    fn with_options(broker: Arc<Broker>, subject: Option<&str>, options: &str) -> Fixture {
        let token = subject.map(|subject| bearer("admin", subject).replace("Bearer ", ""));
        let port = bind(([127, 0, 0, 1], 0).into());
        let address = port.local_addr().unwrap().as_socket().unwrap();
        let mut shell = Shell::at(&broker);
        shell.0.extend(token.clone().map(|token| ("QUEEN_TOKEN", token)));
        // The first broker of the list is unreachable.
        shell.0.push(("QUEEN_URL", format!("http://127.0.0.1:1, {}", broker.url())));
        let queue = unique("bridge");
        let bridge = shell.spawn(&format!("reply {queue} --http http://{address}/a?b=c {options}"));
        let caller = Client::new(&[broker.url()], Options { token, ..Options::default() }).unwrap();
        let (runtime, requests) = (Runtime::new().unwrap(), mpsc::channel());
        Fixture { broker, queue, bridge, runtime, caller, port, listener: None, requests }
    }

    fn start_target(&mut self) {
        let listener = bind(self.port.local_addr().unwrap().as_socket().unwrap());
        listener.listen(128).unwrap();
        self.listener = Some(listener.try_clone().unwrap());
        let requests = self.requests.0.clone();
        thread::spawn(move || {
            while let Ok((socket, _)) = listener.accept() {
                let requests = requests.clone();
                thread::spawn(move || read_requests(&socket, &requests));
            }
        });
    }

    /// Open connections stay open.
    fn stop_target(&mut self) {
        self.listener.take().map(|listener| listener.shutdown(Shutdown::Both));
    }

    fn wait_for_workers(&self, count: usize) {
        eventually("the workers have changed", || {
            self.runtime.block_on(self.caller.members(&self.queue)).unwrap().len() == count
        });
    }

    fn expect_log(&mut self, text: &str) {
        let bytes = self.bridge.stderr.as_mut().unwrap();
        let line = BufReader::with_capacity(1, bytes).lines().next().unwrap().unwrap();
        assert!(line.contains(text), "{line}");
    }

    fn start_call(&self, payload: Payload, headers: &[(&str, &str)]) -> Call {
        let headers = Headers::from_iter(headers.iter().map(|&(k, v)| (k.into(), v.into())));
        let options = RequestOptions { headers, wait_for_responder: true, ..TIMEOUT.into() };
        let (caller, queue) = (self.caller.clone(), self.queue.clone());
        self.runtime.spawn(async move { caller.request(&queue, payload, options).await })
    }

    fn receive(&self) -> Received {
        self.requests.1.recv_timeout(TIMEOUT).unwrap()
    }

    fn call(&self) -> (Call, Received) {
        (self.start_call(Payload::Bytes(Vec::new()), &[]), self.receive())
    }

    fn reply(&self, call: Call) -> Reply<Payload> {
        self.runtime.block_on(call).unwrap().unwrap()
    }

    fn error(&self, call: Call) -> HandlerError {
        match self.runtime.block_on(call).unwrap() {
            Err(Error::Handler(error)) => error,
            other => panic!("{other:?}"),
        }
    }

    /// The target sends `response` and closes. Returns the parts, followed by `"error"` if it failed.
    fn stream(&self, response: &str) -> Value {
        let (caller, queue) = (self.caller.clone(), self.queue.clone());
        let options = RequestOptions { wait_for_responder: true, ..TIMEOUT.into() };
        let call = self.runtime.spawn(async move {
            let mut stream = caller.request_stream(&queue, (), options).await.unwrap();
            let mut parts = Vec::new();
            while let Some(part) = stream.next().await {
                parts.push(part.map_or(json!("error"), |Reply::<Value> { payload, headers }| {
                    headers.get("event").map_or(payload.clone(), |name| json!({name: payload}))
                }));
            }
            parts
        });
        let request = self.receive();
        request.write(response);
        request.close();
        self.runtime.block_on(call).unwrap().into()
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        let _ = self.bridge.kill();
        let _ = self.bridge.wait();
        self.stop_target();
    }
}

fn describe(payload: &Payload) -> String {
    match payload {
        Payload::Json(json) => json.to_string(),
        Payload::Bytes(bytes) => format!("{bytes:?}"),
    }
}

#[test]
fn payloads_and_headers_pass_in_both_directions() {
    let fixture = Fixture::new();
    let exact = r#"{"b":12345678901234567890123, "a":1.0}"#;
    let json = Payload::Json(serde_json::from_str(exact).unwrap());
    for (payload, content_type, body) in [
        (json, "application/json", exact.as_bytes()),
        (Payload::Bytes(vec![0, 255]), "application/octet-stream", &[0, 255]),
    ] {
        let call = fixture.start_call(payload, &[("traceparent", "00-é")]);
        let request = fixture.receive();
        assert!(request.head.starts_with("POST /a?b=c HTTP/1.1\r\n"), "{}", request.head);
        assert_eq!((request.header("Content-Type"), &*request.body), (Some(content_type), body));
        assert_eq!(request.header("Traceparent"), Some("00-é"));
        let left_ms: u32 = request.header("Queen-Timeout-Ms").unwrap().parse().unwrap();
        assert!((10_000..=60_000).contains(&left_ms), "{left_ms}");
        request.respond("200 OK\r\nA: 1\r\nA: 2\r\nB: 3\r\nConnection: B\r\nKeep-Alive: 5", "");
        assert_eq!(json!(fixture.reply(call).headers), json!({"a": "1, 2"}));
    }
    for (head, body, expected) in [
        ("201 Created\r\nContent-Type: Application/LD+JSON; charset=utf-8", exact, exact),
        ("200 OK\r\nContent-Type: text/plain", "1", r#""1""#),
        ("200 OK\r\nContent-Type: image/png", "1", "[49]"),
        ("200 OK\r\nContent-Type: application/octet-stream", "", "[]"),
        ("204 No Content\r\nContent-Type: text/html", "", "null"),
        (OK, "", "null"),
    ] {
        let (call, request) = fixture.call();
        request.respond(head, body);
        assert_eq!(describe(&fixture.reply(call).payload), expected, "{head}");
    }
}

#[test]
fn caller_cannot_forge_headers_or_choose_the_target() {
    let builder = BrokerBuilder::any().set("JWT_ENABLED", "true").set("JWT_SECRET", SECRET);
    let mut fixture = Fixture::without_target(Arc::new(builder.start()), Some(" é%41+a@b"));
    fixture.start_target();
    let names = "Queen-Subject queen_subject QUEEN.SUBJECT Queen~Timeout_Ms queen-timeout-ms Host \
        Connection Forwarded X_Forwarded_Host X-Original-URL X-Rewrite-URL X-HTTP-Method-Override \
        Content-Length content_type Transfer-Encoding Upgrade Expect Accept-Encoding Proxy SCRIPT_NAME";
    let mut headers = Vec::from_iter(names.split(' ').map(|name| (name, "forged, Queen-Subject")));
    headers.push(("queenside", "kept"));
    let _call = fixture.start_call(Payload::Bytes(Vec::new()), &headers);
    let request = fixture.receive();
    assert!(!request.head.contains("forged"), "{}", request.head);
    assert_eq!(request.header("Queen-Subject"), Some("%20%C3%A9%2541%2Ba@b"));
    assert_eq!(request.header("Queenside"), Some("kept"));
    for header in [("a", "1\r\nQueen-Subject: x"), ("a: 1\nQueen-Subject", "x"), (" Host", "x")] {
        let call = fixture.start_call(Payload::Bytes(Vec::new()), &[header]);
        assert_eq!(fixture.error(call).code.as_deref(), Some("invalid_header"));
    }
}

#[test]
fn end_user_sets_only_allowed_headers_and_cannot_send_a_second_request() {
    let builder = BrokerBuilder::any().set("JWT_ENABLED", "true").set("JWT_SECRET", SECRET);
    let mut fixture = Fixture::without_target(Arc::new(builder.start()), Some("bridge"));
    fixture.start_target();
    let scope = json!({"ephemeral": {"produce": ["*"]}});
    let token = bearer_with(json!({"role": "end-user", "sub": "ada", "queen_scope": scope}));
    fixture.caller.set_token(&token.replace("Bearer ", "")).unwrap();
    let names = ["X-User-Id", "authorization", "cookie", "accept-user", "accept_language"];
    let mut headers = names.map(|name| (name, "forged")).to_vec();
    headers.push(("ACCEPT-language", "it"));
    let _call = fixture.start_call(Payload::Bytes(b"GET / HTTP/1.1\r\n\r\n".into()), &headers);
    let request = fixture.receive();
    assert!(!request.head.contains("forged"), "{}", request.head);
    let values =
        ["Accept-Language", "Queen-Subject", "Connection"].map(|name| request.header(name));
    assert_eq!(values, ["it", "ada", "close"].map(Some));

    let [first, second] = ["bob", "eve"].map(|user| {
        let token = bearer_with(json!({"role": "end-user", "sub": user, "queen_scope": scope}));
        let client = fixture.broker.plain_client().with_header("authorization", &token);
        let mut session = Session::connect(client, json!({}));
        let id = session.call(Frame::call(&fixture.queue, 1));
        let request = fixture.receive();
        let peer = request.socket.peer_addr().unwrap();
        request.respond(OK, "1");
        session.reply(id);
        peer
    });
    assert_ne!(first, second, "end users share a connection");
}

#[test]
fn listings_show_the_target_without_its_query() {
    let fixture = Fixture::new();
    fixture.wait_for_workers(1);
    let url = format!("http://{}/a", fixture.port.local_addr().unwrap().as_socket().unwrap());
    let shell = Shell(vec![("QUEEN_URL", format!("http://127.0.0.1:1,{}", fixture.broker.url()))]);
    let listing = shell.run(&[(&format!("members {}", fixture.queue), 0, &url)]);
    assert!(!listing.contains("b=c"), "{listing}");
}

#[test]
fn only_a_client_error_is_an_application_error() {
    let fixture = Fixture::new();
    let (call, request) = fixture.call();
    request.respond("404 Not Found", r#"{"a":1}"#);
    assert_eq!(fixture.error(call), HandlerError::new("http_404", r#"{"a":1}"#, json!({"a": 1})));
    for (head, body, message) in [
        ("503 Busy", "no database", "503 Service Unavailable: no database"),
        ("307 Moved\r\nLocation: /other", "", "307"),
        (OK, "{", "invalid JSON"),
        ("200 OK\r\nContent-Encoding: gzip", "x", "gzip"),
    ] {
        let (call, request) = fixture.call();
        request.respond(head, body);
        let error = fixture.error(call);
        assert!(error.code.is_none() && error.message.contains(message), "{error:?}");
    }
    let (call, request) = fixture.call();
    request.write("HTTP/1.0 200 OK\r\n\r\n");
    while (&request.socket).write_all(&vec![0; 1 << 20]).is_ok() {}
    assert!(fixture.error(call).message.contains("exceeds"));
}

#[test]
fn client_error_takes_its_message_from_a_json_body() {
    let fixture = Fixture::new();
    for data in [
        json!({"error": "Bad Request", "message": "no tea"}),
        json!({"error": "Bad Request", "message": "", "detail": "no tea"}),
        json!({"detail": [1], "error": "no tea"}),
    ] {
        let (call, request) = fixture.call();
        request.respond("400 Bad Request", &data.to_string());
        assert_eq!(fixture.error(call), HandlerError::new("http_400", "no tea", data));
    }
}

#[test]
fn response_to_an_unread_request_is_not_lost() {
    let fixture = Fixture::new();
    for (response, code, message) in [
        ("HTTP/1.1 413 No\r\nContent-Length: 9\r\n\r\ntoo large", Some("http_413"), "too large"),
        ("HTTP/1.0 200 OK\r\n\r\ncut sho", None, "no complete response"),
        ("", None, "no complete response"),
    ] {
        // More than the sockets can buffer.
        let call = fixture.start_call(Payload::Bytes(vec![0; 6 << 20]), &[("leave-unread", "1")]);
        let request = fixture.receive();
        // The bridge finds the response and the reset at the same time.
        suspend(fixture.bridge.id());
        request.write(response);
        drop(request);
        signal(fixture.bridge.id(), Signal::CONT);
        let error = fixture.error(call);
        assert!(error.code.as_deref() == code && error.message.contains(message), "{error:?}");
    }
}

#[test]
fn connections_are_reused_and_requests_are_not_repeated() {
    let fixture = Fixture::new();
    let mut previous = None;
    eventually("a connection is reused", || {
        let (call, request) = fixture.call();
        request.respond(OK, "1");
        fixture.reply(call);
        let peer = request.socket.peer_addr().ok();
        std::mem::replace(&mut previous, peer.clone()) == peer
    });
    let (call, request) = fixture.call();
    request.close();
    assert_eq!(fixture.error(call).code, None);
    assert!(fixture.requests.1.try_recv().is_err());
    for _ in 0..20 {
        let (call, request) = fixture.call();
        request.write("HTTP/1.0 200 OK\r\nContent-Type: application/json\r\n\r\n7");
        request.close();
        assert_eq!(describe(&fixture.reply(call).payload), "7");
    }
    // The bridge closes an idle connection before a server would.
    let (_call, request) = fixture.call();
    request.respond(OK, "1");
    request.wait_until_closed();
}

#[test]
fn connection_is_not_reused_after_an_error_status() {
    let fixture = Fixture::new();
    let mut previous = None;
    for status in ["403 Forbidden", "307 Moved", "500 Failed", "404 Not Found"] {
        let (call, request) = fixture.call();
        let peer = request.socket.peer_addr().ok();
        assert_ne!(peer, previous);
        previous = peer;
        request.respond(status, "");
        fixture.error(call);
    }
}

#[test]
fn cancelled_call_keeps_its_slot_until_the_target_responds_or_closes() {
    let fixture = Fixture::new();
    let _other_slot = fixture.call();
    let (mut call, mut request) = fixture.call();
    let members = format!("/api/v1/ephemeral/queues/{}/members", fixture.queue);
    for end in [Received::close, |request: &Received| request.respond(OK, "1")] {
        call.abort();
        request.wait_until_closed();
        call = fixture.start_call(Payload::Bytes(Vec::new()), &[]);
        assert!(fixture.requests.1.recv_timeout(Duration::from_millis(300)).is_err());
        eventually("the call waits in the broker, where another worker could get it", || {
            fixture.broker.plain_client().get(&members).json()["waitingCalls"] == 1
        });
        end(&request);
        request = fixture.receive();
    }
    request.respond(OK, "2");
    assert_eq!(describe(&fixture.reply(call).payload), "2");
}

#[test]
fn cancellation_closes_the_connection() {
    let fixture = Fixture::new();
    for start in ["", &format!("HTTP/1.1 {OK}\r\nContent-Length: 9\r\n\r\n1")] {
        let (call, request) = fixture.call();
        request.write(start);
        call.abort();
        request.wait_until_closed();
    }
}

#[test]
fn events_are_parts_and_a_cut_stream_is_an_error() {
    let fixture = Fixture::new();
    let events = ": comment\n\ndata: [1]\r\n\r\nevent: note\ndata: a\ndata: b\n\n";
    assert_eq!(fixture.stream(&format!("{EVENTS}\r\n{events}")), json!(["[1]", {"note": "a\nb"}]));
    assert_eq!(fixture.stream(&format!("{EVENTS}\r\ndata: 1\n\ndata: 2")), json!(["1", "error"]));
    let chunked = format!("{EVENTS}Transfer-Encoding: chunked\r\n\r\n9\r\ndata: 1\n\n\r\n");
    assert_eq!(fixture.stream(&chunked), json!(["1", "error"]));
    assert_eq!(fixture.stream(&format!("{chunked}0\r\n\r\n")), json!(["1"]));
    assert_eq!(fixture.stream(&format!("HTTP/1.0 {OK}\r\n\r\n7")), json!([7]));

    let (call, request) = fixture.call();
    request.write(&chunked);
    assert_eq!(fixture.error(call).code.as_deref(), Some("stream_required"));
    request.wait_until_closed();
}

#[test]
fn event_data_is_always_a_string() {
    let texts = ["It costs", " 4.50", " or", " null", "\"quoted\"", "{}", "[DONE]"];
    let events = String::from_iter(texts.map(|text| format!("data: {text}\n\n")));
    assert_eq!(Fixture::new().stream(&format!("{EVENTS}\r\n\u{feff}{events}")), json!(texts));
}

#[test]
fn json_events_are_decoded_and_other_data_fails_the_call() {
    let broker = shared(BrokerBuilder::any());
    let mut fixture = Fixture::with_options(broker, None, "--slots 2 --json-events");
    fixture.expect_log("the target is down");
    fixture.start_target();
    fixture.expect_log("the target is up");
    let events = format!("{EVENTS}\r\ndata: [1,\ndata: 2]\n\ndata: \"a\"\n\n");
    assert_eq!(fixture.stream(&events), json!([[1, 2], "a"]));
    let with_text = format!("{events}data: [DONE]\n\ndata: 1\n\n");
    assert_eq!(fixture.stream(&with_text), json!([[1, 2], "a", "error"]));
    fixture.expect_log("not JSON, which --json-events requires");
    Shell(Vec::new()).run(&[("reply a --json-events", 2, "--http")]);
}

#[test]
fn byte_order_mark_is_dropped_from_text_but_not_from_bytes() {
    let fixture = Fixture::new();
    for (head, expected) in [
        (OK, "1"),
        ("200 OK\r\nContent-Type: text/plain", r#""1""#),
        ("200 OK\r\nContent-Type: image/png", "[239, 187, 191, 49]"),
    ] {
        let (call, request) = fixture.call();
        request.respond(head, "\u{feff}1");
        assert_eq!(describe(&fixture.reply(call).payload), expected, "{head}");
    }
    let (call, request) = fixture.call();
    request.respond("404 Not Found", "\u{feff}{\"message\":\"gone\"}");
    assert_eq!(fixture.error(call).message, "gone");
}

#[test]
fn slow_caller_pauses_the_target() {
    let fixture = Fixture::new();
    let (caller, queue) = (fixture.caller.clone(), fixture.queue.clone());
    let options = RequestOptions { wait_for_responder: true, ..TIMEOUT.into() };
    let opening = async move { caller.request_stream::<String>(&queue, (), options).await };
    let opening = fixture.runtime.spawn(opening);
    let request = fixture.receive();
    let event = format!("data: {}\n\n", "x".repeat(10_000));
    request.write(&format!("{EVENTS}\r\n{event}"));
    let mut parts = fixture.runtime.block_on(opening).unwrap().unwrap();
    request.socket.set_write_timeout(Some(Duration::from_millis(300))).unwrap();
    assert!((0..5_000).any(|_| (&request.socket).write_all(event.as_bytes()).is_err()));
    assert_eq!(fixture.runtime.block_on(parts.next()).unwrap().unwrap().len(), 10_000);
}

#[test]
fn serves_only_while_the_target_is_up() {
    let mut fixture = Fixture::without_target(shared(BrokerBuilder::any()), None);
    for _ in 0..2 {
        fixture.expect_log("the target is down");
        fixture.wait_for_workers(0);
        fixture.start_target();
        fixture.expect_log("the target is up");
        fixture.wait_for_workers(1);
        fixture.stop_target();
    }
}

#[test]
fn target_keeps_its_routing_keys_through_an_outage() {
    let mut fixture = Fixture::new();
    let other = fixture.caller.serve(&fixture.queue, |()| async { Ok::<_, Error>(()) }, 2);
    let _other = fixture.runtime.block_on(other).unwrap();
    let is_forwarded = |fixture: &Fixture, key: u32| {
        let (caller, queue) = (fixture.caller.clone(), fixture.queue.clone());
        let options = RequestOptions::from(TIMEOUT).routing_key(key.to_string());
        let call: Call =
            fixture.runtime.spawn(async move { caller.request(&queue, (), options).await });
        eventually("the call has a reply", || {
            fixture.requests.1.try_iter().for_each(|request| request.respond(OK, "true"));
            call.is_finished()
        });
        matches!(fixture.reply(call).payload, Payload::Json(json) if json.get() == "true")
    };
    let forwarded_keys = |fixture: &Fixture| {
        fixture.wait_for_workers(2);
        Vec::from_iter((0..40).filter(|&key| is_forwarded(fixture, key)))
    };
    let expected = forwarded_keys(&fixture);
    assert!(!expected.is_empty());
    fixture.stop_target();
    fixture.wait_for_workers(1);
    fixture.start_target();
    assert_eq!(forwarded_keys(&fixture), expected);
}

/// Node.js stops this way, and exits only when its last connection has closed.
#[test]
fn target_that_stops_listening_is_down_despite_open_connections() {
    let mut fixture = Fixture::new();
    let (call, request) = fixture.call();
    fixture.stop_target();
    fixture.wait_for_workers(0);
    request.respond(OK, "1");
    fixture.reply(call);
    request.wait_until_closed();
}

#[test]
fn calls_survive_a_graceful_restart_of_the_target() {
    let mut fixture = Fixture::new();
    let (running, first) = fixture.call();
    // Probes are rare while a call is running, so the next call finds the target down.
    fixture.stop_target();
    let waiting = fixture.start_call(Payload::Bytes(Vec::new()), &[]);
    fixture.wait_for_workers(0);
    fixture.start_target();
    fixture.receive().respond(OK, "2");
    first.respond(OK, "1");
    assert_eq!([running, waiting].map(|call| describe(&fixture.reply(call).payload)), ["1", "2"]);
}

#[test]
fn signal_drains_and_exits_with_success() {
    for stop in [Signal::TERM, Signal::INT] {
        let mut fixture = Fixture::new();
        let (call, request) = fixture.call();
        signal(fixture.bridge.id(), stop);
        fixture.wait_for_workers(0);
        signal_and_settle(fixture.bridge.id(), Signal::TERM);
        // Gives the bridge time to exit too early.
        poll::sleep(Duration::from_millis(200));
        request.respond(OK, "1");
        assert_eq!(describe(&fixture.reply(call).payload), "1");
        assert!(fixture.bridge.wait().unwrap().success());

        let shell = Shell::at(&fixture.broker);
        let mut plain = shell.spawn(&format!("reply {}", fixture.queue));
        fixture.wait_for_workers(1);
        signal(plain.id(), stop);
        assert!(plain.wait().unwrap().success());
    }
}

#[test]
fn second_sigint_ends_the_drain() {
    let mut fixture = Fixture::new();
    let _running = fixture.call();
    eventually("the bridge has exited", || {
        signal(fixture.bridge.id(), Signal::INT);
        fixture.bridge.try_wait().unwrap().is_some()
    });
    assert!(!fixture.bridge.wait().unwrap().success());
}

#[test]
fn signal_drains_the_calls_of_a_target_that_is_stopping() {
    let mut fixture = Fixture::new();
    let [(running, first), (failing, second)] = [fixture.call(), fixture.call()];
    fixture.stop_target();
    second.close();
    fixture.error(failing);
    fixture.wait_for_workers(0);
    signal(fixture.bridge.id(), Signal::TERM);
    // Gives the bridge time to exit too early.
    poll::sleep(Duration::from_millis(300));
    first.respond(OK, "1");
    assert_eq!(describe(&fixture.reply(running).payload), "1");
    assert!(fixture.bridge.wait().unwrap().success());
}

#[test]
fn https_target_needs_a_trusted_certificate() {
    let (certificate, other) = (Certificate::new(), Certificate::new());
    // Any HTTPS server will do.
    let target = BrokerBuilder::any().with_tls(&certificate).start();
    let url = target.url().replace("http:", "https:") + "/missing";
    let mut fixture = Fixture::without_target(shared(BrokerBuilder::any()), None);
    for (trusted, log) in [(&other, "certificate"), (&certificate, "the target is up")] {
        let mut shell = Shell::at(&fixture.broker);
        shell.0.push(("SSL_CERT_FILE", trusted.files.chain.display().to_string()));
        fixture.bridge.kill().unwrap();
        fixture.bridge.wait().unwrap();
        fixture.bridge = shell.spawn(&format!("reply {} --http {url} --slots 1", fixture.queue));
        fixture.expect_log(log);
    }
    let call = fixture.start_call(Payload::Bytes(Vec::new()), &[]);
    assert_eq!(fixture.error(call).code.as_deref(), Some("http_404"));
}

#[test]
fn arguments_are_checked() {
    Shell(Vec::new()).run(&[
        ("reply q --http http://a", 2, "can really handle at once"),
        ("reply q --http http://a --slots 0", 2, "--slots"),
        ("reply q --slots 2 --count 1", 2, "cannot be used"),
        ("reply q 1 --http http://a --slots 1", 2, "cannot be used"),
        ("reply q --http a:80 --slots 1", 2, "expected a URL"),
        ("reply q --http http://a:99999 --slots 1", 2, "expected a URL"),
        ("reply q --http http://u:p@a --slots 1", 2, "password"),
    ]);
}
