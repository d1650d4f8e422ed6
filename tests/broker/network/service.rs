//! A stub service with one route per connection behaviour.
//!
//! | Route | Behaviour |
//! |---|---|
//! | `/echo` | returns the request body |
//! | `/big?BYTES` | returns that many bytes as a tracked delivery |
//! | `/stream?N`, `/stream_tiny?N` | streams N large or one-byte chunks |
//! | `/park?NAME`, `/forward?NAME` | stays pending until `/wake?NAME` |
//! | `/drop?NAME` | drops a forwarded request |
//! | `/park_briefly`, `/forward_ms?MS` | completed by a timer |
//!
//! A request overlaps the earlier ones, unless it has the header `ordered`.
//!
//! On half-close, `/forward?respond_all` completes all forwarded requests, and `/forward?drop_self`
//! is dropped.

use std::cell::RefCell;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::{BufMut, BytesMut};
use queen_http::{self as http, ParseError, ResponseHead, ResponseStyle};
use queen_net::{Body, Connections, Disposition, HttpService, Request};
use queen_runtime as runtime;
use queen_types::{RequestId, RequestTag};

/// Service events, shared with the test thread.
#[derive(Clone, Default)]
pub(crate) struct Log(Arc<Mutex<Events>>);

#[derive(Clone, Debug, Default)]
pub(crate) struct Events {
    pub(crate) calls: usize,
    pub(crate) owned_bodies: usize,
    pub(crate) parked: usize,
    pub(crate) forwarded: usize,
    /// Names of the requests passed to `on_half_close`, in order.
    pub(crate) half_closed: Vec<String>,
    pub(crate) cancelled: usize,
    pub(crate) requeued: Vec<usize>,
    pub(crate) open: usize,
    /// Chunks produced since another task last ran.
    pub(crate) consecutive_chunks: usize,
    pub(crate) consecutive_chunks_max: usize,
    /// Connections opened or closed since another task last ran.
    pub(crate) consecutive_changes: usize,
    pub(crate) consecutive_changes_max: usize,
}

impl Log {
    pub(crate) fn get(&self) -> Events {
        self.0.lock().unwrap().clone()
    }

    pub(crate) fn update(&self, change: impl FnOnce(&mut Events)) {
        change(&mut self.0.lock().unwrap());
    }
}

pub(crate) struct TestService {
    connections: Connections<TestService>,
    parked: RefCell<Vec<(String, RequestId)>>,
    forwarded: RefCell<Vec<(String, RequestId)>>,
    log: Log,
}

pub(crate) struct StreamState {
    chunks: usize,
    chunk_bytes: usize,
    style: ResponseStyle,
}

pub(crate) const CHUNK_BYTES: usize = 100_000;

impl TestService {
    pub(crate) fn new(connections: &Connections<TestService>, log: Log) -> TestService {
        TestService {
            connections: connections.clone(),
            parked: RefCell::default(),
            forwarded: RefCell::default(),
            log,
        }
    }

    /// Completes all parked requests, as the broker does at shutdown.
    pub(crate) fn release_all(&self) {
        let parked = self.parked.take();
        for (_, request_id) in parked {
            self.log.update(|events| events.parked -= 1);
            assert!(self.respond(request_id, b"stopping"));
        }
    }

    fn wake(&self, name: &str) -> bool {
        if let Some(request_id) = take(&self.parked, |parked, _| parked == name) {
            self.log.update(|events| events.parked -= 1);
            return self.respond(request_id, b"woken");
        }
        let request_id = self.take_forwarded(|forwarded, _| forwarded == name);
        request_id.is_some_and(|request_id| self.respond(request_id, b"woken"))
    }

    fn drop_request(&self, name: &str) -> bool {
        let request_id = self.take_forwarded(|forwarded, _| forwarded == name);
        let Some(request_id) = request_id else {
            return false;
        };
        self.connections.drop_request(request_id);
        self.assert_not_pending(request_id);
        true
    }

    fn forward(&self, name: &str, request_id: RequestId) -> Disposition<BodyLength, StreamState> {
        self.forwarded.borrow_mut().push((name.to_owned(), request_id));
        self.log.update(|events| events.forwarded += 1);
        Disposition::Pending
    }

    fn forward_ms(
        &self,
        query: &str,
        request_id: RequestId,
    ) -> Disposition<BodyLength, StreamState> {
        let connections = self.connections.clone();
        let delay = Duration::from_millis(query.parse().unwrap());
        runtime::spawn(async move {
            runtime::sleep(delay).await;
            let service = connections.service();
            let taken = service.take_forwarded(|_, forwarded| forwarded == request_id);
            if let Some(request_id) = taken {
                assert!(service.respond(request_id, b"forwarded"));
            }
        });
        self.forward(query, request_id)
    }

    /// Completes all forwarded requests, newest first.
    fn respond_to_forwarded(&self) {
        let forwarded = self.forwarded.take();
        self.log.update(|events| events.forwarded = 0);
        for (_, request_id) in forwarded.into_iter().rev() {
            assert!(self.respond(request_id, b"woken"));
        }
    }

    fn take_forwarded(&self, matches: impl Fn(&str, RequestId) -> bool) -> Option<RequestId> {
        let taken = take(&self.forwarded, matches);
        if taken.is_some() {
            self.log.update(|events| events.forwarded -= 1);
        }
        taken
    }

    /// Asserts that a finished request can be neither dropped again nor responded to.
    fn assert_not_pending(&self, request_id: RequestId) {
        self.connections.drop_request(request_id);
        let responded =
            self.connections.respond(request_id, |_, _| unreachable!("request is not pending"));
        assert!(!responded);
    }

    fn respond(&self, request_id: RequestId, body: &[u8]) -> bool {
        self.connections.respond(request_id, |style, out| {
            write(out, 200, style, body);
            Some(BodyLength(body.len()))
        })
    }
}

/// Removes the first matching request.
fn take(
    requests: &RefCell<Vec<(String, RequestId)>>,
    matches: impl Fn(&str, RequestId) -> bool,
) -> Option<RequestId> {
    let mut requests = requests.borrow_mut();
    let position = requests.iter().position(|(name, request_id)| matches(name, *request_id))?;
    Some(requests.remove(position).1)
}

fn write(out: &mut BytesMut, status: u16, style: ResponseStyle, body: &[u8]) {
    http::write_response(out, &head(status, style), |out| out.put_slice(body));
}

fn head(status: u16, style: ResponseStyle) -> ResponseHead {
    ResponseHead::new(status, "text/plain", style)
}

impl HttpService for TestService {
    type Delivery = BodyLength;
    type StreamState = StreamState;
    type Decoded = ();

    fn may_overlap(&self, _pending: RequestTag, head: &http::Head<'_>) -> bool {
        head.field("ordered").is_none()
    }

    fn call(
        &self,
        request: &Request<'_>,
        _decoded: Option<()>,
        request_id: RequestId,
        out: &mut BytesMut,
    ) -> Disposition<BodyLength, StreamState> {
        self.log.update(|events| events.calls += 1);
        let query = std::str::from_utf8(request.head.query.unwrap_or_default()).unwrap();
        let style = request.style;
        match request.head.path {
            b"/echo" => {
                let body: &[u8] = match &request.body {
                    Body::Borrowed(bytes) => bytes,
                    Body::Owned(bytes) => {
                        self.log.update(|events| events.owned_bodies += 1);
                        bytes
                    }
                };
                write(out, 200, style, body);
                Disposition::Responded(None)
            }
            b"/park" => {
                self.parked.borrow_mut().push((query.to_owned(), request_id));
                self.log.update(|events| events.parked += 1);
                Disposition::Parked
            }
            b"/park_briefly" => {
                let connections = self.connections.clone();
                runtime::spawn(async move {
                    runtime::sleep(Duration::from_millis(5)).await;
                    connections.respond(request_id, |style, out| {
                        write(out, 200, style, b"timer fired");
                        None
                    });
                });
                Disposition::Parked
            }
            b"/forward" => self.forward(query, request_id),
            b"/forward_ms" => self.forward_ms(query, request_id),
            b"/wake" | b"/drop" => {
                let is_done = if request.head.path == b"/wake" {
                    self.wake(query)
                } else {
                    self.drop_request(query)
                };
                write(out, 200, style, if is_done { b"yes" } else { b"no" });
                Disposition::Responded(None)
            }
            b"/big" => {
                let count = query.parse().unwrap();
                write(out, 200, style, &vec![b'x'; count]);
                Disposition::Responded(Some(BodyLength(count)))
            }
            b"/stream" | b"/stream_tiny" => {
                http::start_streamed_response(out, &head(200, style));
                let small = request.head.path == b"/stream_tiny";
                Disposition::Streaming(Some(StreamState {
                    chunks: query.parse().unwrap(),
                    chunk_bytes: if small { 1 } else { CHUNK_BYTES },
                    style,
                }))
            }
            _ => {
                write(out, 404, style, b"");
                Disposition::Responded(None)
            }
        }
    }

    fn write_next_chunk(&self, stream_state: &mut StreamState, out: &mut BytesMut) -> bool {
        if stream_state.chunks == 0 {
            http::end_streamed_response(out, stream_state.style);
            return false;
        }
        stream_state.chunks -= 1;
        self.log.update(|events| {
            events.consecutive_chunks += 1;
            events.consecutive_chunks_max =
                events.consecutive_chunks_max.max(events.consecutive_chunks);
        });
        let log = self.log.clone();
        runtime::spawn(async move { log.update(|events| events.consecutive_chunks = 0) });
        let chunk_bytes = stream_state.chunk_bytes;
        http::write_chunk(out, stream_state.style, |out| out.put_bytes(b'#', chunk_bytes));
        true
    }

    fn connections_changed(&self, _open: usize, _accepted: u64) {
        self.log.update(|events| {
            events.consecutive_changes += 1;
            events.consecutive_changes_max =
                events.consecutive_changes_max.max(events.consecutive_changes);
        });
        let log = self.log.clone();
        runtime::spawn(async move { log.update(|events| events.consecutive_changes = 0) });
    }

    fn cancel(&self, request_id: RequestId) {
        if take(&self.parked, |_, parked| parked == request_id).is_some() {
            self.log.update(|events| events.parked -= 1);
        } else {
            let forwarded = self.take_forwarded(|_, forwarded| forwarded == request_id);
            assert!(forwarded.is_some(), "cancel called for an unknown request");
        }
        self.assert_not_pending(request_id);
        self.log.update(|events| events.cancelled += 1);
    }

    fn on_half_close(&self, request_id: RequestId) {
        let name = self
            .forwarded
            .borrow()
            .iter()
            .find_map(|(name, forwarded)| (*forwarded == request_id).then(|| name.clone()))
            .expect("on_half_close called for an unknown request");
        self.log.update(|events| events.half_closed.push(name.clone()));
        match name.as_str() {
            "respond_all" => self.respond_to_forwarded(),
            "drop_self" => assert!(self.drop_request(&name)),
            _ => {}
        }
    }

    fn requeue(&self, BodyLength(delivery): BodyLength) {
        self.log.update(|events| events.requeued.push(delivery));
    }

    fn write_error(&self, err: &ParseError, style: ResponseStyle, out: &mut BytesMut) {
        write(out, err.status, style, err.code.as_bytes());
    }
}

/// The delivery of a response.
pub(crate) struct BodyLength(usize);
