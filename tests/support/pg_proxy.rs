//! A PostgreSQL protocol proxy for fault injection. It can pause the leader's commit at any
//! message, and then resume or drop its connections.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::thread;

/// Dropping the proxy closes its listener and all connections.
#[derive(Debug)]
pub struct PgProxy {
    port: u16,
    gate: Arc<Gate>,
}

#[derive(Debug, Default)]
struct Gate {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    /// Becomes `remaining` when the next commit begins.
    armed: Option<u64>,
    /// Messages to forward before pausing; `None` is unlimited.
    remaining: Option<u64>,
    is_paused: bool,
    /// Both sockets of each connection opened since the last `cut`.
    sockets: Vec<TcpStream>,
    /// Incremented by `cut`. Messages from older connections are discarded.
    generation: u64,
    is_closed: bool,
}

impl PgProxy {
    /// Starts a proxy for a loopback port. TLS is not supported.
    pub fn to(server_port: u16) -> PgProxy {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("bind port");
        let port = listener.local_addr().expect("local address").port();
        let gate = Arc::new(Gate::default());
        let accept_gate = Arc::clone(&gate);
        thread::spawn(move || {
            for broker in listener.incoming() {
                if accept_gate.lock().is_closed {
                    return;
                }
                // If the server is unreachable, this drops the broker's connection.
                let _ =
                    broker.and_then(|broker| proxy_connection(broker, server_port, &accept_gate));
            }
        });
        PgProxy { port, gate }
    }

    pub fn port(&self) -> u16 {
        self.port
    }

    /// Pauses the engine's connection after `messages` messages in either direction, counted from
    /// its next Bind. Other connections keep working.
    pub fn pause_commit_after(&self, messages: u64) {
        self.gate.lock().armed = Some(messages);
    }

    /// Whether a message is currently blocked.
    pub fn is_paused(&self) -> bool {
        self.gate.lock().is_paused
    }

    pub fn resume(&self) {
        self.gate.open(|_| {});
    }

    /// Closes all connections and discards blocked messages. New connections work normally.
    pub fn cut(&self) {
        self.gate.open(|state| {
            state.generation += 1;
            for socket in state.sockets.drain(..) {
                // The socket may already be closed.
                let _ = socket.shutdown(Shutdown::Both);
            }
        });
    }
}

impl Drop for PgProxy {
    fn drop(&mut self) {
        self.gate.lock().is_closed = true;
        self.cut();
        // Wake the accept thread.
        let _ = TcpStream::connect(SocketAddr::from((Ipv4Addr::LOCALHOST, self.port)));
    }
}

impl Gate {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(|poison| poison.into_inner())
    }

    fn open(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.lock();
        state.remaining = None;
        state.is_paused = false;
        change(&mut state);
        self.changed.notify_all();
    }

    /// Blocks until one message may be forwarded. Returns false if the connection was cut.
    fn pass(&self, generation: u64, tag: u8) -> bool {
        let mut state = self.lock();
        if tag == b'B' && state.armed.is_some() {
            state.remaining = state.armed.take();
        }
        while state.generation == generation {
            match &mut state.remaining {
                None => return true,
                Some(0) => {
                    state.is_paused = true;
                    let waited = self.changed.wait(state);
                    state = waited.unwrap_or_else(|poison| poison.into_inner());
                }
                Some(remaining) => {
                    *remaining -= 1;
                    return true;
                }
            }
        }
        false
    }
}

fn proxy_connection(broker: TcpStream, server_port: u16, gate: &Arc<Gate>) -> io::Result<()> {
    let server = TcpStream::connect((Ipv4Addr::LOCALHOST, server_port))?;
    broker.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let sockets = [broker.try_clone()?, server.try_clone()?];
    let generation = {
        let mut state = gate.lock();
        state.sockets.extend(sockets);
        state.generation
    };
    // The client's startup message has no type byte.
    let directions = [(0, broker.try_clone()?, server.try_clone()?), (1, server, broker)];
    let is_engine = Arc::new(AtomicBool::new(false));
    for (tag_len, mut source, mut target) in directions {
        let (gate, is_engine) = (Arc::clone(gate), Arc::clone(&is_engine));
        thread::spawn(move || {
            // Returns when either socket closes.
            let _ = forward(tag_len, &mut source, &mut target, |message| {
                // Only the engine's connection starts terms.
                if String::from_utf8_lossy(message).contains("FROM queen.begin_term(") {
                    is_engine.store(true, Ordering::Relaxed);
                }
                !is_engine.load(Ordering::Relaxed) || gate.pass(generation, message[0])
            });
            let _ = source.shutdown(Shutdown::Both);
            let _ = target.shutdown(Shutdown::Both);
        });
    }
    Ok(())
}

/// Forwards whole messages. `tag_len` is the size of the first message's type tag (0 or 1).
fn forward(
    mut tag_len: usize,
    source: &mut TcpStream,
    target: &mut TcpStream,
    may_pass: impl Fn(&[u8]) -> bool,
) -> io::Result<()> {
    loop {
        let mut message = vec![0; tag_len + 4];
        source.read_exact(&mut message)?;
        let length = message[tag_len..].try_into().expect("four bytes");
        // The length includes its own four bytes.
        let length = usize::try_from(u32::from_be_bytes(length)).expect("valid length");
        message.resize(tag_len + length, 0);
        source.read_exact(&mut message[tag_len + 4..])?;
        if !may_pass(&message) {
            return Ok(());
        }
        target.write_all(&message)?;
        tag_len = 1;
    }
}
