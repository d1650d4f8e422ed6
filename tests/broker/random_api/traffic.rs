//! The clients. Each opens connections, pipelines requests, checks the responses and disconnects.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{ErrorKind, Write};
use std::net::{Shutdown, SocketAddr};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use fastrand::Rng;
use serde_json::Value;

use self::Ending::{Close, Complete, HalfClose, Reset};
use super::generator::{Generator, Record, corrupt, field_key};
use super::routes::{Route, Routes};
use super::state::{self, TENANTS, Tenant};
use super::{HANG_TIMEOUT, chance, pick, session_requests, sessions};
use crate::support::event_stream::SUBSCRIBE_PATH;
use crate::support::poll::{sleep, step};
use crate::support::session::SESSION_PATH;
use crate::support::session::calls::Frame;
use crate::support::{Broker, Client, Response};

/// Routes below this path affect all tenants, and need a token that is bound to none.
const BROKER_WIDE_PREFIX: &str = "/api/v1/system/";

#[derive(Clone, Copy, Debug, PartialEq)]
enum Ending {
    /// Reads every response.
    Complete,
    /// Reads until the broker closes the connection.
    HalfClose,
    Close,
    Reset,
}

struct Request<'a> {
    route: &'a Route,
    bytes: Vec<u8>,
    /// The same request for a session.
    frame: Frame,
    is_long_poll: bool,
    is_broker_wide: bool,
}

pub(super) struct Traffic {
    addresses: Vec<SocketAddr>,
    routes: Routes,
    /// The latest response that contained an id, by tenant and route.
    records: Mutex<BTreeMap<(&'static str, &'static str), Record>>,
    /// The number of successful responses, by method and pattern.
    successes: Mutex<BTreeMap<(&'static str, &'static str), u64>>,
    stopped: AtomicBool,
}

/// Stops all clients when one thread ends, normally or with a panic.
pub(super) struct StopGuard<'a>(&'a AtomicBool);

impl Drop for StopGuard<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl Traffic {
    pub(super) fn new(brokers: &[Broker]) -> Traffic {
        Traffic {
            addresses: brokers.iter().map(Broker::address).collect(),
            routes: Routes::fetch(&brokers[0]),
            records: Mutex::default(),
            successes: Mutex::default(),
            stopped: AtomicBool::new(false),
        }
    }

    pub(super) fn stop_on_drop(&self) -> StopGuard<'_> {
        StopGuard(&self.stopped)
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.stopped.load(Ordering::Relaxed)
    }

    pub(super) fn has_succeeded(&self) -> bool {
        !self.successes.lock().unwrap().is_empty()
    }

    /// A route that never succeeds in a long run needs an example in `requests.txt`.
    pub(super) fn print_coverage(&self) {
        let successes = self.successes.lock().unwrap();
        let routes = queen_server::testing::routes().map(|(method, path, _)| (method, path));
        let missed = Vec::from_iter(routes.filter(|route| !successes.contains_key(route)));
        let total: u64 = successes.values().sum();
        eprintln!("{total} successful responses; none from {missed:?}");
    }

    pub(super) fn run_client(&self, mut rng: Rng) {
        let _stop = self.stop_on_drop();
        while !self.is_stopped() {
            // Choices that depend on responses must not affect later connections.
            let rng = &mut rng.fork();
            let tenant = &TENANTS[rng.usize(..TENANTS.len())];
            let address = pick(rng, &self.addresses);
            // Random deletes would soon leave no wide queue.
            match rng.u16(..400) {
                0 => _ = state::widen_durable(address, tenant),
                1..20 => _ = state::widen_ephemeral(address, tenant),
                20..120 => self.run_session(rng, address, tenant),
                120..130 => self.run_event_stream(rng, address, tenant),
                130..200 => self.run_session_requests(rng, address, tenant),
                _ => self.run_pipeline(rng, address, tenant),
            }
        }
    }

    fn run_session(&self, rng: &mut Rng, address: SocketAddr, tenant: &Tenant) {
        if sessions::run(rng, address, tenant, &self.routes.document) {
            *self.successes.lock().unwrap().entry(("GET", SESSION_PATH)).or_default() += 1;
        }
    }

    /// Subscribes, and leaves after some time without reading.
    fn run_event_stream(&self, rng: &mut Rng, address: SocketAddr, tenant: &Tenant) {
        let mut routes = self.routes.features.iter().flatten();
        let route = routes.find(|route| route.pattern == SUBSCRIBE_PATH).expect("the route");
        let request = self.request(rng, route, tenant);
        let Ok(mut client) = Client::try_connect(address) else {
            return step();
        };
        client.set_read_timeout(Duration::from_secs(1));
        if let Ok(response) = client.try_send_raw(&request.bytes).and_then(|()| client.read_start())
        {
            self.check(&request, &response, tenant);
        }
        sleep(Duration::from_millis(rng.u64(..100)));
        if rng.bool() {
            client.reset();
        }
    }

    fn run_session_requests(&self, rng: &mut Rng, address: SocketAddr, tenant: &Tenant) {
        let requests = self.requests(rng, tenant);
        let frames = requests.iter().map(|it| (it.frame.clone(), it.is_long_poll)).collect();
        for (index, response) in session_requests::run(rng, address, tenant, frames) {
            self.check(&requests[index], &response, tenant);
        }
    }

    /// Most of them are for one feature.
    fn requests<'a>(&'a self, rng: &mut Rng, tenant: &'a Tenant) -> Vec<Request<'a>> {
        let feature = &self.routes.features[rng.usize(..self.routes.features.len())];
        let count = pick(rng, &[1, 1, 1, 1, 1, 1, 2, 2, 2, 4, 4, 4, 8, 8, 16, 70]);
        Vec::from_iter((0..count).map(|_| {
            let other = &self.routes.features[rng.usize(..self.routes.features.len())];
            let routes = pick(rng, &[feature, feature, feature, other]);
            let route = &routes[rng.usize(..routes.len())];
            self.request(rng, route, tenant)
        }))
    }

    fn run_pipeline(&self, rng: &mut Rng, address: SocketAddr, tenant: &Tenant) {
        let requests = self.requests(rng, tenant);
        let mut ending = pick(rng, &[Complete, Complete, HalfClose, Close, Reset, Reset]);
        if requests.iter().any(|request| request.is_long_poll) {
            ending = pick(rng, &[Close, Reset]);
        }
        // A race has a short window, so the same requests are abandoned at several points.
        let attempts = match ending {
            Complete | HalfClose => 1,
            Close | Reset => 1 + 8 / requests.len(),
        };
        for _ in 0..attempts {
            match Client::try_connect(address) {
                Ok(client) => self.send(rng, client, &requests, ending, tenant),
                Err(_) => step(),
            }
        }
        if requests.iter().any(|request| request.is_broker_wide) {
            state::remove_restrictions(address);
        }
    }

    fn request<'a>(&'a self, rng: &mut Rng, route: &'a Route, tenant: &'a Tenant) -> Request<'a> {
        let mut generator = Generator {
            extreme_percent: pick(rng, &[0, 0, 0, 10, 30]),
            rng,
            document: &self.routes.document,
            tenant,
            record: Record::new(),
            keys: BTreeSet::new(),
            is_long_poll: false,
        };
        // The first pass shows which fields the route has.
        let (mut target, mut body) = generator.target_and_body(route);
        if generator.keys.iter().any(|key| is_id(key)) {
            generator.record = self.best_record(generator.rng, &generator.keys, tenant);
            (target, body) = generator.target_and_body(route);
        }
        let is_long_poll = generator.is_long_poll || route.pattern == SUBSCRIBE_PATH;
        let mut body = body.into_bytes();
        if chance(rng, 5) {
            corrupt(rng, &mut body);
        }
        let start = &target[..target.floor_char_boundary(65_000)];
        let frame = Frame::request(route.method, start).with_bytes(body.clone());
        let is_broker_wide = route.pattern.starts_with(BROKER_WIDE_PREFIX) && chance(rng, 20);
        let token = if is_broker_wide { &state::OPERATOR_TOKEN } else { &tenant.token };
        let mut head = format!("{} {target} HTTP/1.1\r\nhost: localhost\r\n", route.method);
        head.push_str(&format!("authorization: {}\r\n", **token));
        if chance(rng, 20) {
            head.push_str("accept: text/event-stream\r\n");
        }
        if !body.is_empty() && chance(rng, 10) {
            head.push_str("transfer-encoding: chunked\r\n\r\n");
            head.push_str(&format!("{:x}\r\n", body.len()));
            body.extend(b"\r\n0\r\n\r\n");
        } else {
            head.push_str(&format!("content-length: {}\r\n\r\n", body.len()));
        }
        let bytes = [head.into_bytes(), body].concat();
        Request { route, bytes, frame, is_long_poll, is_broker_wide }
    }

    /// Prefers a record with many of the keys. Some requests get the ids of the other tenant.
    fn best_record(&self, rng: &mut Rng, keys: &BTreeSet<String>, tenant: &Tenant) -> Record {
        let wants_own = chance(rng, 80);
        let records = self.records.lock().unwrap();
        let candidates =
            records.iter().filter(|((owner, _), _)| (*owner == tenant.id) == wants_own);
        let best = candidates.max_by_key(|(_, record)| {
            keys.iter().filter(|key| record.contains_key(*key)).count() + rng.usize(..3)
        });
        best.map(|(_, record)| record.clone()).unwrap_or_default()
    }

    fn send(
        &self,
        rng: &mut Rng,
        mut client: Client,
        requests: &[Request],
        ending: Ending,
        tenant: &Tenant,
    ) {
        let parts = Vec::from_iter(requests.iter().map(|request| &request.bytes[..]));
        let (last, earlier) = parts.split_last().expect("at least one request");
        let mut last = last.to_vec();
        // The broker may wait for the rest of a damaged request, so the client must disconnect.
        if ending != Complete && chance(rng, 25) {
            corrupt(rng, &mut last);
        }
        let bytes = [earlier.concat(), last].concat();
        let delay = Duration::from_micros(rng.u64(..20_000) >> rng.u32(..12));
        let mut socket = client.stream().try_clone().expect("clone socket");

        if matches!(ending, Close | Reset) {
            let timeout = Duration::from_millis(100);
            socket.set_write_timeout(Some(timeout)).expect("timeout");
            client.set_read_timeout(timeout);
            // An incomplete write is one more point at which to abandon a request.
            let _ = socket.write_all(&bytes);
            let read_count = rng.usize(..requests.len()) * rng.usize(..2);
            self.read_responses(&mut client, &requests[..read_count], tenant);
            sleep(delay);
            if ending == Reset {
                client.reset();
            }
            return;
        }
        client.set_read_timeout(HANG_TIMEOUT);
        socket.set_write_timeout(Some(HANG_TIMEOUT)).expect("timeout");
        thread::scope(|scope| {
            // The broker stops reading while its responses are unread. Errors also reach the reader.
            scope.spawn(|| {
                let _ = socket.write_all(&bytes);
                if ending == HalfClose {
                    sleep(delay);
                    let _ = socket.shutdown(Shutdown::Write);
                }
            });
            let mut hung = self.read_responses(&mut client, requests, tenant);
            while ending == HalfClose && hung.is_none() {
                match client.try_read() {
                    Ok(response) => self.check(&requests[requests.len() - 1], &response, tenant),
                    Err(err) if err.kind() == ErrorKind::WouldBlock => hung = requests.last(),
                    Err(_) => break,
                }
            }
            let _ = client.stream().shutdown(Shutdown::Both);
            if let Some(request) = hung {
                panic!("hang ({ending:?}) at {}", excerpt(&request.bytes));
            }
        });
    }

    /// Reads until the connection ends. Returns the request whose response timed out, if any.
    fn read_responses<'a>(
        &self,
        client: &mut Client,
        requests: &'a [Request<'a>],
        tenant: &Tenant,
    ) -> Option<&'a Request<'a>> {
        // No response follows that to a subscription.
        for request in requests.iter().take_while(|it| it.route.pattern != SUBSCRIBE_PATH) {
            match client.try_read() {
                Ok(response) => self.check(request, &response, tenant),
                Err(err) => return (err.kind() == ErrorKind::WouldBlock).then_some(request),
            }
        }
        None
    }

    fn check(&self, request: &Request, response: &Response, tenant: &Tenant) {
        let text = String::from_utf8_lossy(&response.body);
        let describe = || format!("{}\n=> {}", excerpt(&request.bytes), excerpt(&response.body));
        assert!(response.status != 500, "status 500: {}", describe());
        let is_leaked = |other: &Tenant| other.id != tenant.id && text.contains(other.marker);
        let has_leak = !request.is_broker_wide && TENANTS.iter().any(is_leaked);
        assert!(!has_leak, "another tenant's data: {}", describe());
        if response.status >= 300 {
            return;
        }
        let route = (request.route.method, request.route.pattern);
        *self.successes.lock().unwrap().entry(route).or_default() += 1;
        // Parsing large responses would take most of the test's CPU time.
        if text.len() > 32_768 {
            return;
        }
        let body: Value = serde_json::from_str(&text).unwrap_or_default();
        let mut record = Record::new();
        flatten("", &body, &mut record);
        if record.keys().any(|key| is_id(key)) {
            let key = (tenant.id, request.route.pattern);
            self.records.lock().unwrap().insert(key, record);
        }
    }
}

fn is_id(key: &str) -> bool {
    key.ends_with("id") || key == "token"
}

/// Collects the fields of `value`, using the first item of each array. Omits markers, because the
/// other tenant may send the record and see it echoed.
fn flatten(name: &str, value: &Value, record: &mut Record) {
    match value {
        Value::Object(fields) => {
            fields.iter().for_each(|(name, field)| flatten(name, field, record))
        }
        Value::Array(items) if !items.is_empty() => flatten(name, &items[0], record),
        Value::String(text) if TENANTS.iter().any(|tenant| text.contains(tenant.marker)) => {}
        Value::String(_) | Value::Number(_) => _ = record.insert(field_key(name), value.clone()),
        _ => {}
    }
}

fn excerpt(bytes: &[u8]) -> String {
    String::from_utf8_lossy(&bytes[..bytes.len().min(2_000)]).into_owned()
}
