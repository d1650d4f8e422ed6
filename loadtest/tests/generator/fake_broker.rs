//! A minimal thread-per-connection broker that can stall, stop responding or reject pushes. It
//! alternates between `Content-Length` and chunked framing, and splits each response across two
//! writes.

use std::collections::{HashMap, VecDeque};
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Condvar, Mutex};
use std::time::{Duration, Instant};

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct FaultPlan {
    /// Pauses all connections once, at this request number.
    pub(crate) stall: Option<(u64, Duration)>,
    /// Stops responding from this request number on.
    pub(crate) silent_from: Option<u64>,
    /// Rejects every nth push with 429.
    pub(crate) reject_every: Option<u64>,
}

#[derive(Debug, Default)]
struct Broker {
    faults: FaultPlan,
    state: Mutex<State>,
    pushed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    requests: u64,
    queues: HashMap<String, VecDeque<String>>,
}

/// Starts a broker that runs until the process exits.
pub(crate) fn start(faults: FaultPlan) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let broker = Arc::new(Broker { faults, ..Broker::default() });
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let stream = stream.unwrap();
            let broker = Arc::clone(&broker);
            // Errors only mean that the client disconnected.
            std::thread::spawn(move || drop(serve(&broker, stream)));
        }
    });
    address
}

fn serve(broker: &Broker, mut stream: TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let mut received = Vec::new();
    loop {
        let Some((line, body, length)) = split_request(&received) else {
            let mut part = [0; 4096];
            let count = stream.read(&mut part)?;
            if count == 0 {
                return Ok(());
            }
            received.extend_from_slice(&part[..count]);
            continue;
        };
        let (number, response) = broker.respond(&line, &body);
        received.drain(..length);
        if broker.faults.silent_from.is_some_and(|from| number >= from) {
            continue;
        }
        let (status, body) = response;
        let text = if number.is_multiple_of(2) {
            format!("HTTP/1.1 {status} X\r\nContent-Length: {}\r\n\r\n{body}", body.len())
        } else {
            let (first, last) = body.split_at(body.len() / 2);
            let head = format!("HTTP/1.1 {status} X\r\ntransfer-encoding: chunked\r\n\r\n");
            format!("{head}{:x}\r\n{first}\r\n{:x}\r\n{last}\r\n0\r\n\r\n", first.len(), last.len())
        };
        let cut = number as usize % text.len();
        stream.write_all(&text.as_bytes()[..cut])?;
        stream.write_all(&text.as_bytes()[cut..])?;
    }
}

/// Returns the request line, body and encoded length of the first complete request.
fn split_request(bytes: &[u8]) -> Option<(String, String, usize)> {
    let text = std::str::from_utf8(bytes).unwrap();
    let (head, rest) = text.split_once("\r\n\r\n")?;
    let length = head.split("content-length: ").nth(1);
    let length = length.map_or(0, |rest| rest.lines().next().unwrap().parse().unwrap());
    let body = rest.get(..length)?;
    Some((head.lines().next()?.to_owned(), body.to_owned(), head.len() + 4 + length))
}

impl Broker {
    fn respond(&self, line: &str, body: &str) -> (u64, (u16, String)) {
        let number = {
            let mut state = self.state.lock().unwrap();
            state.requests += 1;
            if let Some((at, pause)) = self.faults.stall
                && state.requests == at
            {
                // Sleep with the lock held to stall every connection.
                std::thread::sleep(pause);
            }
            state.requests
        };
        let target = line.split(' ').nth(1).unwrap();
        let verb = target.trim_start_matches("/api/v1/ephemeral/");
        let response = match verb.split(['?', '/']).next().unwrap() {
            "push"
                if self.faults.reject_every.is_some_and(|every| number.is_multiple_of(every)) =>
            {
                (429, r#"{"error":"full","code":"queue_full"}"#.to_owned())
            }
            "push" => {
                let (before, rest) = body.split_once(r#"","messages":[{"payload":"#).unwrap();
                let queue = before.trim_start_matches(r#"{"queue":""#).to_owned();
                let payloads = rest.strip_suffix("}]}").unwrap();
                let payloads = payloads.split(r#"},{"payload":"#).map(str::to_owned);
                let mut state = self.state.lock().unwrap();
                state.queues.entry(queue).or_default().extend(payloads);
                self.pushed.notify_all();
                (201, r#"{"pushed":1}"#.to_owned())
            }
            "pop" => (200, self.pop(target)),
            "ack" => (200, r#"{"results":[{"id":"x","outcome":"acked"}]}"#.to_owned()),
            _ => (200, "{}".to_owned()),
        };
        (number, response)
    }

    fn pop(&self, target: &str) -> String {
        let queue = target.split("queue=").nth(1).unwrap().split('&').next().unwrap();
        let wait = target.split("timeout=").nth(1);
        let wait_ms = wait.map_or(0, |rest| rest.split('&').next().unwrap().parse().unwrap());
        let deadline = Instant::now() + Duration::from_millis(wait_ms);
        let mut state = self.state.lock().unwrap();
        loop {
            if let Some(payload) = state.queues.get_mut(queue).and_then(VecDeque::pop_front) {
                return format!(
                    r#"{{"messages":[{{"id":"e:1:Default:1","attempts":1,"payload":{payload}}}]}}"#
                );
            }
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return format!(r#"{{"queue":"{queue}","messages":[]}}"#);
            }
            state = self.pushed.wait_timeout(state, left).unwrap().0;
        }
    }
}
