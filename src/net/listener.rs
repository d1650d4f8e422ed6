//! Binds the listening sockets and runs the per-core accept loop.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant};

use nix::sys::socket::{getsockopt, sockopt};
use socket2::{Domain, Protocol, SockAddr, Socket, TcpKeepalive, Type};

use super::HttpService;
use super::balancer::{Accepted, Assignment, Balancer};
use super::limit::{ConnectionLimit, RESERVED_CONNECTIONS};
use super::registry::Connections;
use super::unix_socket::UnixSocket;
use queen_runtime::{self as runtime, Listener, Notify, Stream, WakeReceiver};
use queen_tls::ServerTls;
use queen_types::ClientAddress;

/// How long startup waits for a port or a Unix socket that is in use.
const RELEASE_MS: u64 = 2_000;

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
    #[error(
        "cannot listen on {path}: it is in use; stop the process that `ss -lxp` shows, or change \
         QUEEN_SOCKET"
    )]
    SocketInUse { path: PathBuf },
    /// For example, a missing directory or another kind of file at the path.
    #[error("cannot listen on {path} (QUEEN_SOCKET): {source}")]
    Socket { path: PathBuf, source: io::Error },
}

/// Checks that `address` is free, without reserving it.
///
/// # Errors
/// The address is in use or cannot be bound.
pub fn probe(address: SocketAddr) -> Result<(), ListenError> {
    let attempt = || socket(address)?.bind(&address.into());
    retry_while_in_use(attempt).map_err(|source| listen_error(address, source))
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
    retry_while_in_use(|| {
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
    .map_err(|source| listen_error(address, source))
}

/// Repeats `attempt` for up to `RELEASE_MS` while the address is in use:
/// the kernel tears down the io_uring of a killed process, and with it the listening socket,
/// asynchronously.
pub(super) fn retry_while_in_use<T>(attempt: impl Fn() -> io::Result<T>) -> io::Result<T> {
    let deadline = Instant::now() + Duration::from_millis(RELEASE_MS);
    loop {
        match attempt() {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse && Instant::now() < deadline => {
                #[expect(clippy::disallowed_methods, reason = "polls for the address at startup")]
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

/// The listening sockets of one core.
#[derive(Debug)]
pub struct Listeners {
    pub tcp: TcpListener,
    /// Only one core has it. Unix sockets have no `SO_REUSEPORT`, so each connection would wake all
    /// the cores that listen.
    pub unix: Option<UnixSocket>,
}

/// Spawns the tasks that accept this core's connections and receive those from other cores. After
/// [`Connections::stop`] they empty their queues and exit. Call at most once per registry.
/// `tls` applies only to TCP connections.
///
/// # Errors
/// A socket cannot be registered with the runtime.
pub fn listen<S: HttpService>(
    Listeners { tcp, unix }: Listeners,
    connections: &Connections<S>,
    (balancer, inbox_socket): (Balancer, UnixStream),
    tls: Option<Arc<ServerTls>>,
) -> io::Result<()> {
    let listener = Listener::new(tcp.into())?;
    let inbox_signal = WakeReceiver::new(inbox_socket)?;
    let limit = ConnectionLimit::new(balancer, connections.settings().max_connections);
    let unix_stop_signal = Notify::new();
    let acceptor =
        Rc::new(Acceptor { connections: connections.clone(), limit, tls, unix_stop_signal });
    if let Some(socket) = unix {
        listen_on_unix_socket(socket, Rc::clone(&acceptor))?;
    }
    let receiver = Rc::clone(&acceptor);
    connections.core.add_aux_tasks(2);
    runtime::spawn(async move {
        acceptor.accept_until_stop(&listener, &acceptor.connections.core.stop_signal).await;
        acceptor.unix_stop_signal.notify();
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

/// This has a task of its own, so that a flood of TCP connections cannot starve it.
fn listen_on_unix_socket<S: HttpService>(
    socket: UnixSocket,
    acceptor: Rc<Acceptor<S>>,
) -> io::Result<()> {
    let listener = Listener::new(socket.try_clone()?)?;
    acceptor.connections.core.add_aux_tasks(1);
    runtime::spawn(async move {
        acceptor.accept_until_stop(&listener, &acceptor.unix_stop_signal).await;
        // Removes the file first, so that no connection is queued after the last accept.
        drop(socket);
        let _ = acceptor.accept_queued(&listener).await;
        listener.close();
        acceptor.connections.core.add_aux_tasks(-1);
    });
    Ok(())
}

struct Acceptor<S: HttpService> {
    connections: Connections<S>,
    limit: Rc<ConnectionLimit>,
    tls: Option<Arc<ServerTls>>,
    /// Repeats the registry's stop signal, which can have only one waiter.
    unix_stop_signal: Notify,
}

impl<S: HttpService> Acceptor<S> {
    async fn accept_until_stop(&self, listener: &Listener, stop_signal: &Notify) {
        let mut failing = false;
        while self.connections.core.is_listening.get() {
            let readable = {
                let readable = pin!(listener.readable());
                stop_signal.unless_notified(readable).await.unwrap_or(Ok(()))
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
                Ok(Some((socket, address))) => {
                    let peer = client_address(&socket, &address)?;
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
    async fn assign(&self, mut socket: Socket, peer: ClientAddress) -> bool {
        let settings = self.connections.settings();
        // Fails only if the connection is already dead, which the first read reports.
        let _ = match peer {
            ClientAddress::Tcp(_) => set_tcp_options(&socket, settings.socket_buffer_bytes),
            ClientAddress::Unix { .. } => set_unix_options(&socket, settings.socket_buffer_bytes),
        };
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
        if let Ok(stream) = self.stream(socket, socket_charge.peer) {
            self.connections.serve(stream, socket_charge, Rc::clone(&self.limit));
        }
    }

    fn stream(&self, socket: Socket, peer: ClientAddress) -> io::Result<Stream> {
        let stream = Stream::from_std(socket.into())?;
        Ok(match (&self.tls, peer) {
            (Some(tls), ClientAddress::Tcp(_)) => stream.with_tls(tls.session()?.into()),
            _ => stream,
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

fn client_address(socket: &Socket, address: &SockAddr) -> io::Result<ClientAddress> {
    if let Some(address) = address.as_socket() {
        return Ok(address.into());
    }
    let process = getsockopt(socket, sockopt::PeerCredentials)?;
    Ok(ClientAddress::Unix { pid: process.pid(), uid: process.uid() })
}

/// No keepalive is needed, because the kernel reports the end of a local client. Unread input counts
/// towards the client's own send buffer.
fn set_unix_options(socket: &Socket, buffer_bytes: Option<u32>) -> io::Result<()> {
    if let Some(bytes) = buffer_bytes {
        // The kernel doubles this.
        socket.set_send_buffer_size(bytes as usize / 2)?;
    }
    // See `bind`. A Unix connection does not inherit this from its listener.
    socket.set_out_of_band_inline(true)
}

fn set_tcp_options(socket: &Socket, buffer_bytes: Option<u32>) -> io::Result<()> {
    socket.set_tcp_nodelay(true)?;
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
    use std::net::TcpStream;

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
