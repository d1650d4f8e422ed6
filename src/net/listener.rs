//! Binds the listening sockets and runs the per-core accept loop.

use std::io;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::unix::net::UnixStream;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant};

use socket2::{Domain, Protocol, SockAddr, SockRef, Socket, TcpKeepalive, Type};

use super::HttpService;
use super::balancer::{Accepted, Assignment, Balancer};
use super::limit::{ConnectionLimit, RESERVED_CONNECTIONS};
use super::registry::Connections;
use queen_runtime::{self as runtime, Listener, Stream, WakeReceiver};
use queen_tls::ServerTls;

/// How long startup waits for a port that is in use.
const PORT_RELEASE_MS: u64 = 2_000;

/// Interval between attempts to assign a connection while evictions are making room for it.
const ROOM_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Delay after accept(2) fails for lack of descriptors or memory.
const ACCEPT_BACKOFF_MS: u64 = 20;

/// Idle time before the first TCP keepalive probe.
const KEEPALIVE_TIME: Duration = Duration::from_secs(15);

const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);

/// `TCP_USER_TIMEOUT`: how long data or keepalive probes may remain unacknowledged.
const USER_TIMEOUT: Duration = Duration::from_secs(30);

/// Failure to bind or listen.
#[derive(Debug, thiserror::Error)]
pub enum ListenError {
    #[error(
        "cannot listen on {address}: it is in use; stop the process that `ss -ltnp` shows, or set \
         PORT or QUEEN_BIND_ADDR"
    )]
    InUse { address: SocketAddr },
    /// For example, missing privileges or a non-local address.
    #[error("cannot listen on {address}: {source}")]
    Other { address: SocketAddr, source: io::Error },
}

/// Checks that `address` is free, without reserving it.
///
/// # Errors
/// The address is in use or cannot be bound.
pub fn probe(address: SocketAddr) -> Result<(), ListenError> {
    wait_for_port(address, || socket(address)?.bind(&address.into()))
}

/// Creates `count` non-blocking listeners on one port, so that each core can have its own.
///
/// The first gets `SO_REUSEPORT` only once it listens. Its `listen` therefore fails if the port has
/// any other listener, so two brokers that start together cannot share the port.
///
/// # Errors
/// The address is in use or cannot be bound.
pub fn bind(
    address: SocketAddr,
    backlog: u32,
    count: u16,
) -> Result<Vec<TcpListener>, ListenError> {
    let backlog = i32::try_from(backlog).unwrap_or(i32::MAX);
    wait_for_port(address, || {
        let mut local = SockAddr::from(address);
        let mut listeners = Vec::new();
        for index in 0..count {
            let socket = socket(address)?;
            // Connections inherit this. Urgent data would otherwise end every empty read at once.
            socket.set_out_of_band_inline(true)?;
            socket.set_reuse_port(index > 0)?;
            socket.bind(&local)?;
            socket.listen(backlog)?;
            socket.set_reuse_port(true)?;
            socket.set_nonblocking(true)?;
            // With port 0, the other listeners must use the port assigned to the first.
            local = socket.local_addr()?;
            listeners.push(socket.into());
        }
        Ok(listeners)
    })
}

/// Repeats `attempt` for up to `PORT_RELEASE_MS` while the port is in use:
/// the kernel tears down the io_uring of a killed process, and with it the listening socket,
/// asynchronously.
fn wait_for_port<T>(
    address: SocketAddr,
    attempt: impl Fn() -> io::Result<T>,
) -> Result<T, ListenError> {
    let deadline = Instant::now() + Duration::from_millis(PORT_RELEASE_MS);
    loop {
        match attempt().map_err(|source| listen_error(address, source)) {
            Err(ListenError::InUse { .. }) if Instant::now() < deadline => {
                #[expect(clippy::disallowed_methods, reason = "polls for the port at startup")]
                std::thread::sleep(Duration::from_millis(10));
            }
            result => return result,
        }
    }
}

/// Sets `SO_REUSEADDR`, so that TIME_WAIT connections are ignored.
fn socket(address: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    socket.set_reuse_address(true)?;
    Ok(socket)
}

fn listen_error(address: SocketAddr, source: io::Error) -> ListenError {
    if source.kind() == io::ErrorKind::AddrInUse {
        return ListenError::InUse { address };
    }
    ListenError::Other { address, source }
}

/// Spawns the tasks that accept this core's connections and receive those from other cores. After
/// [`Connections::stop`] they empty their queues and exit. Call at most once per registry.
///
/// # Errors
/// A socket cannot be registered with the runtime.
pub fn listen<S: HttpService>(
    socket: TcpListener,
    connections: &Connections<S>,
    (balancer, inbox_socket): (Balancer, UnixStream),
    tls: Option<Arc<ServerTls>>,
) -> io::Result<()> {
    let listener = Listener::from_std(socket)?;
    let inbox_signal = WakeReceiver::new(inbox_socket)?;
    let limit = ConnectionLimit::new(balancer, connections.settings().max_connections);
    let acceptor = Rc::new(Acceptor { connections: connections.clone(), limit, tls });
    let receiver = Rc::clone(&acceptor);
    connections.core.add_aux_tasks(2);
    runtime::spawn(async move {
        acceptor.accept_until_stop(&listener).await;
        acceptor.limit.balancer.close_inbox();
        // An error ends the attempt to empty the accept queue.
        let _ = acceptor.accept_queued(&listener).await;
        listener.close();
        acceptor.connections.core.add_aux_tasks(-1);
    });
    runtime::spawn(async move {
        receiver.receive_until_stop(&inbox_signal).await;
        receiver.connections.core.add_aux_tasks(-1);
    });
    Ok(())
}

struct Acceptor<S: HttpService> {
    connections: Connections<S>,
    limit: Rc<ConnectionLimit>,
    tls: Option<Arc<ServerTls>>,
}

impl<S: HttpService> Acceptor<S> {
    async fn accept_until_stop(&self, listener: &Listener) {
        let mut failing = false;
        while self.connections.core.is_listening.get() {
            let readable = {
                let readable = pin!(listener.readable());
                self.connections.core.stop_signal.unless_notified(readable).await.unwrap_or(Ok(()))
            };
            let result = match readable {
                Ok(()) => self.accept_queued(listener).await,
                Err(error) => Err(error),
            };
            if let Err(error) = &result {
                if !failing {
                    tracing::warn!(%error, "accept failed; retrying");
                }
                back_off().await;
            } else if failing {
                tracing::info!("accepting connections again");
            }
            failing = result.is_err();
        }
    }

    async fn accept_queued(&self, listener: &Listener) -> io::Result<()> {
        loop {
            match listener.accept() {
                Ok(Some((socket, peer))) => {
                    if !self.assign(socket, peer).await {
                        return Ok(());
                    }
                }
                Ok(None) => return Ok(()),
                Err(error) if is_connection_error(&error) => {}
                Err(error) => return Err(error),
            }
            self.connections.take_socket_turn().await;
        }
    }

    async fn receive_until_stop(&self, inbox_signal: &WakeReceiver) {
        loop {
            self.evict_requested().await;
            match self.limit.balancer.receive() {
                Poll::Ready(Some(connection)) => {
                    self.serve(connection);
                    self.connections.take_socket_turn().await;
                }
                Poll::Ready(None) => return,
                Poll::Pending => _ = inbox_signal.wait().await.expect("inbox socket failed"),
            }
        }
    }

    async fn evict_requested(&self) {
        let Some((cutoff, count)) = self.limit.take_request() else {
            return;
        };
        // Otherwise a flood could evict connections faster than their handshakes get a turn.
        self.connections.core.handshakes.take_turn().await;
        for _ in 0..count {
            if !self.limit.evict_oldest(runtime::now(), cutoff) {
                return;
            }
            self.connections.take_socket_turn().await;
        }
    }

    /// Waits for room, and passes the connection to a core. Returns `false` if there is no room and
    /// the listener is closing.
    async fn assign(&self, mut socket: TcpStream, peer: SocketAddr) -> bool {
        let settings = self.connections.settings();
        // Fails only if the connection is already dead, which the first read reports.
        let _ = set_options(&socket, settings.socket_buffer_bytes);
        let open_max = settings.max_connections + RESERVED_CONNECTIONS;
        loop {
            socket = match self.limit.balancer.assign(socket, peer, open_max) {
                Assignment::Local(connection) => {
                    self.serve(connection);
                    return true;
                }
                Assignment::Remote => return true,
                Assignment::OverLimit(socket) => socket,
            };
            if !self.connections.core.is_listening.get() {
                return false;
            }
            self.limit.request_evictions(runtime::now());
            runtime::sleep(ROOM_POLL_INTERVAL).await;
        }
    }

    fn serve(&self, Accepted { socket, socket_charge }: Accepted) {
        if let Ok(stream) = self.stream(socket) {
            self.connections.serve(stream, socket_charge, Rc::clone(&self.limit));
        }
    }

    fn stream(&self, socket: TcpStream) -> io::Result<Stream> {
        let stream = Stream::from_std(socket)?;
        Ok(match &self.tls {
            Some(tls) => stream.with_tls(tls.session()?.into()),
            None => stream,
        })
    }
}

async fn back_off() {
    runtime::sleep(Duration::from_millis(ACCEPT_BACKOFF_MS)).await;
}

/// Whether an accept(2) error affects only one connection, unlike for example `EMFILE`.
fn is_connection_error(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::ConnectionAborted
            | io::ErrorKind::ConnectionReset
            | io::ErrorKind::Interrupted
    )
}

fn set_options(socket: &TcpStream, buffer_bytes: Option<u32>) -> io::Result<()> {
    socket.set_nodelay(true)?;
    let socket = SockRef::from(socket);
    if let Some(bytes) = buffer_bytes {
        socket.set_recv_buffer_size(bytes as usize)?;
        socket.set_tcp_notsent_lowat(bytes)?;
    }
    let keepalive = TcpKeepalive::new().with_time(KEEPALIVE_TIME).with_interval(KEEPALIVE_INTERVAL);
    socket.set_tcp_keepalive(&keepalive)?;
    socket.set_tcp_user_timeout(Some(USER_TIMEOUT))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn port_is_shared_only_by_the_listeners_of_one_call() {
        let listeners = bind("127.0.0.1:0".parse().unwrap(), 16, 2).unwrap();
        let address = listeners[0].local_addr().unwrap();
        assert_eq!(listeners[1].local_addr().unwrap(), address);
        for err in [probe(address).unwrap_err(), bind(address, 16, 2).unwrap_err()] {
            assert_matches!(err, ListenError::InUse { .. }, "{err}");
        }
    }

    #[test]
    fn every_listener_receives_connections() {
        let listeners = bind("127.0.0.1:0".parse().unwrap(), 128, 2).unwrap();
        let address = listeners[0].local_addr().unwrap();
        let _clients = [(); 64].map(|()| TcpStream::connect(address).unwrap());
        assert!(listeners.iter().all(|listener| listener.accept().is_ok()));
    }
}
