//! A TCP proxy that simulates an unreliable network path.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, Condvar, Mutex, OnceLock, Weak};
use std::thread;
use std::time::Duration;

use queen_types::BrokerNumber;

/// A slow link forwards one piece per interval, so that it is never silent for long.
const PIECE_INTERVAL: Duration = Duration::from_millis(50);

/// Listens until the test process exits.
pub struct Link {
    pub port: u16,
    state: Mutex<State>,
    unblocked: Condvar,
}

#[derive(Default)]
struct State {
    target_port: u16,
    is_blocked: bool,
    /// Like the next field: towards the target and from it.
    is_direction_blocked: [bool; 2],
    bytes_per_s: [Option<usize>; 2],
    silenced_dialers: Vec<BrokerNumber>,
    is_saturated: bool,
    response_bytes: usize,
    sockets: Vec<Weak<TcpStream>>,
}

impl Link {
    /// Starts a proxy that has no target yet.
    pub fn start() -> Arc<Link> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let port = listener.local_addr().unwrap().port();
        let link = Arc::new(Link { port, state: Mutex::default(), unblocked: Condvar::new() });
        let acceptor = Arc::clone(&link);
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                // An unreachable target closes the client's connection.
                let _ = acceptor.connect(client);
            }
        });
        link
    }

    /// Sets the loopback port for new connections.
    pub fn set_target(&self, port: u16) {
        self.state.lock().unwrap().target_port = port;
    }

    /// A blocked link closes new connections and delays the data of existing ones. That data is
    /// delivered afterwards even if its sender has disconnected.
    pub fn set_blocked(&self, is_blocked: bool) {
        self.state.lock().unwrap().is_blocked = is_blocked;
        self.unblocked.notify_all();
    }

    /// Delays only the data that the target sends.
    pub fn set_responses_blocked(&self, is_blocked: bool) {
        self.state.lock().unwrap().is_direction_blocked[1] = is_blocked;
        self.unblocked.notify_all();
    }

    /// Delays only the data for the target.
    pub fn set_requests_blocked(&self, is_blocked: bool) {
        self.state.lock().unwrap().is_direction_blocked[0] = is_blocked;
        self.unblocked.notify_all();
    }

    /// Delays all data on the present and future connections of one broker, which must not use TLS.
    pub fn silence_dialer(&self, dialer: BrokerNumber) {
        self.state.lock().unwrap().silenced_dialers.push(dialer);
    }

    pub fn restore_dialers(&self) {
        self.state.lock().unwrap().silenced_dialers.clear();
        self.unblocked.notify_all();
    }

    /// The total that the target has sent.
    pub fn response_bytes(&self) -> usize {
        self.state.lock().unwrap().response_bytes
    }

    /// Limits the bytes per second of each connection, towards the target and from it.
    pub fn set_rates(&self, requests: Option<usize>, responses: Option<usize>) {
        self.state.lock().unwrap().bytes_per_s = [requests, responses];
    }

    /// Whether a rate limit has been reached.
    pub fn is_saturated(&self) -> bool {
        self.state.lock().unwrap().is_saturated
    }

    /// Closes all connections and discards their data.
    pub fn cut(&self) {
        for socket in self.state.lock().unwrap().sockets.iter().filter_map(Weak::upgrade) {
            let _ = socket.shutdown(Shutdown::Both);
        }
    }

    fn connect(self: &Arc<Link>, client: TcpStream) -> io::Result<()> {
        let mut state = self.state.lock().unwrap();
        if state.is_blocked {
            return Ok(());
        }
        let server = Arc::new(TcpStream::connect((Ipv4Addr::LOCALHOST, state.target_port))?);
        let client = Arc::new(client);
        let dialer = Arc::new(OnceLock::new());
        state.sockets.retain(|socket| socket.strong_count() > 0);
        for (source, target, is_response) in
            [(client.clone(), server.clone(), false), (server, client, true)]
        {
            target.set_nodelay(true)?;
            state.sockets.push(Arc::downgrade(&source));
            let (link, dialer) = (Arc::clone(self), Arc::clone(&dialer));
            thread::spawn(move || link.forward(&source, &target, is_response, &dialer));
        }
        Ok(())
    }

    fn forward(
        &self,
        mut source: &TcpStream,
        mut target: &TcpStream,
        is_response: bool,
        dialer: &OnceLock<Option<BrokerNumber>>,
    ) {
        let mut buffer = [0; 65_536];
        loop {
            let rate = self.state.lock().unwrap().bytes_per_s[usize::from(is_response)];
            let mut piece_bytes = buffer.len();
            if let Some(rate) = rate {
                piece_bytes = piece_bytes.min(rate * PIECE_INTERVAL.as_millis() as usize / 1_000);
                super::poll::sleep(PIECE_INTERVAL);
            }
            let count = source.read(&mut buffer[..piece_bytes]).unwrap_or(0);
            self.state.lock().unwrap().is_saturated |= rate.is_some() && count == piece_bytes;
            self.state.lock().unwrap().response_bytes += if is_response { count } else { 0 };
            let dialer = dialer.get_or_init(|| parse_dialer(&buffer[..count]));
            drop(self.unblocked.wait_while(self.state.lock().unwrap(), |state| {
                state.is_blocked
                    || state.is_direction_blocked[usize::from(is_response)]
                    || dialer.is_some_and(|dialer| state.silenced_dialers.contains(&dialer))
            }));
            if count == 0 || target.write_all(&buffer[..count]).is_err() {
                let _ = target.shutdown(Shutdown::Write);
                return;
            }
        }
    }
}

/// Reads the number of the dialing broker from the first bytes of a peer handshake.
fn parse_dialer(request: &[u8]) -> Option<BrokerNumber> {
    let mut lines = str::from_utf8(request).ok()?.lines();
    lines.find_map(|line| line.strip_prefix("x-queen-member: "))?.parse().ok()
}
