//! Binds the listening sockets and runs the per-core accept loop.

use std::io;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::unix::net::UnixStream;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant};

use socket2::{Domain, Protocol, SockRef, Socket, TcpKeepalive, Type};

use super::HttpService;
use super::balancer::{Admitted, Assignment, Balancer};
use super::port_holder::{self, PortHolder};
use super::registry::Connections;
use super::staged_close::close_in_stages;
use queen_http::{ParseError, ResponseStyle};
use queen_runtime::{self as runtime, Listener, Stream, WakeReceiver};
use queen_tls::ServerTls;
use queen_types::limits;

/// How long startup waits for a port that is in use but has no visible owner.
const PORT_RELEASE_MS: u64 = 2_000;

/// Per-core limit on 503 responses in progress. Further excess connections are just closed.
const CONCURRENT_REJECTIONS_MAX: usize = 256;

/// Delay after accept(2) fails for lack of descriptors or memory.
const ACCEPT_BACKOFF_MS: u64 = 20;

/// Idle time before the first TCP keepalive probe.
const KEEPALIVE_TIME: Duration = Duration::from_secs(15);

const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);

/// `TCP_USER_TIMEOUT`: how long data or keepalive probes may remain unacknowledged.
const USER_TIMEOUT: Duration = Duration::from_secs(30);

const TOO_MANY_CONNECTIONS: ParseError = ParseError {
    status: 503,
    code: "too_many_connections",
    text: "connection limit reached; retry later",
};

/// Failure to bind or listen.
#[derive(Debug, thiserror::Error)]
pub enum ListenError {
    #[error("{address} is in use{}", holder_suffix(.holder))]
    InUse {
        address: SocketAddr,
        /// The listening process, if visible in /proc.
        holder: Option<PortHolder>,
    },
    /// For example, missing privileges or a non-local address.
    #[error("cannot listen on {address}: {source}")]
    Other { address: SocketAddr, source: io::Error },
}

fn holder_suffix(holder: &Option<PortHolder>) -> String {
    holder.as_ref().map_or_else(String::new, |holder| format!(" by {holder}"))
}

/// Checks that `address` is free.
///
/// Binds without `SO_REUSEPORT`, so that a second broker fails instead of sharing the port, and
/// with `SO_REUSEADDR`, so that TIME_WAIT connections are ignored. If the port is in use but has no
/// visible owner, retries for up to `PORT_RELEASE_MS`: the kernel tears down the io_uring of a
/// killed process, and with it the listening socket, asynchronously.
///
/// # Errors
/// The address is in use or cannot be bound.
pub fn probe(address: SocketAddr) -> Result<(), ListenError> {
    let deadline = Instant::now() + Duration::from_millis(PORT_RELEASE_MS);
    loop {
        let result = socket(address, false).and_then(|socket| socket.bind(&address.into()));
        match result.map_err(|source| listen_error(address, source)) {
            Err(ListenError::InUse { holder: None, .. }) if Instant::now() < deadline => {
                std::thread::sleep(Duration::from_millis(10));
            }
            result => return result,
        }
    }
}

/// Creates a non-blocking listener with `SO_REUSEPORT`, so that each core can have its own.
///
/// # Errors
/// The address is in use or cannot be bound.
pub fn bind(address: SocketAddr, backlog: u32) -> Result<TcpListener, ListenError> {
    let backlog = i32::try_from(backlog).unwrap_or(i32::MAX);
    let listen = || -> io::Result<TcpListener> {
        let socket = socket(address, true)?;
        socket.bind(&address.into())?;
        socket.listen(backlog)?;
        socket.set_nonblocking(true)?;
        Ok(socket.into())
    };
    listen().map_err(|source| listen_error(address, source))
}

fn socket(address: SocketAddr, share_port: bool) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    socket.set_reuse_address(true)?;
    if share_port {
        socket.set_reuse_port(true)?;
    }
    Ok(socket)
}

fn listen_error(address: SocketAddr, source: io::Error) -> ListenError {
    if source.kind() == io::ErrorKind::AddrInUse {
        return ListenError::InUse { address, holder: port_holder::find(address.port()) };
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
    let acceptor = Rc::new(Acceptor { connections: connections.clone(), balancer, tls });
    let receiver = Rc::clone(&acceptor);
    connections.core.add_aux_tasks(2);
    runtime::spawn(async move {
        acceptor.accept_until_stop(&listener).await;
        acceptor.balancer.close_inbox();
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
    balancer: Balancer,
    tls: Option<Arc<ServerTls>>,
}

impl<S: HttpService> Acceptor<S> {
    async fn accept_until_stop(&self, listener: &Listener) {
        let mut failing = false;
        while self.connections.core.is_listening.get() {
            let readable = {
                let mut readable = pin!(listener.readable());
                std::future::poll_fn(|context| {
                    if self.connections.core.stop_signal.poll_notified(context).is_ready() {
                        return Poll::Ready(Ok(()));
                    }
                    readable.as_mut().poll(context)
                })
                .await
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
                Ok(Some(socket)) => self.admit(socket),
                Ok(None) => return Ok(()),
                Err(error) if is_connection_error(&error) => {}
                Err(error) => return Err(error),
            }
            self.connections.take_socket_turn().await;
        }
    }

    async fn receive_until_stop(&self, inbox_signal: &WakeReceiver) {
        loop {
            match self.balancer.receive() {
                Poll::Ready(Some(connection)) => {
                    self.serve(connection);
                    self.connections.take_socket_turn().await;
                }
                Poll::Ready(None) => return,
                Poll::Pending => _ = inbox_signal.wait().await.expect("inbox socket failed"),
            }
        }
    }

    fn admit(&self, socket: TcpStream) {
        let settings = self.connections.settings();
        // Fails only if the connection is already dead, which the first read reports.
        let _ = set_options(&socket, settings.socket_buffer_bytes);
        match self.balancer.assign(socket, settings.max_connections) {
            Assignment::Local(connection) => self.serve(connection),
            Assignment::Remote => {}
            Assignment::OverLimit(socket) => {
                if let Ok(stream) = self.stream(socket) {
                    self.reject_over_limit(stream);
                }
            }
        }
    }

    fn serve(&self, Admitted { socket, permit }: Admitted) {
        if let Ok(stream) = self.stream(socket) {
            self.connections.serve(stream, permit);
        }
    }

    fn stream(&self, socket: TcpStream) -> io::Result<Stream> {
        let stream = Stream::from_std(socket)?;
        Ok(match &self.tls {
            Some(tls) => stream.with_tls(tls.session()?.into()),
            None => stream,
        })
    }

    /// Responds with 503, or just closes the socket if too many rejections are in progress.
    fn reject_over_limit(&self, stream: Stream) {
        let core = &self.connections.core;
        if core.aux_tasks.get() > CONCURRENT_REJECTIONS_MAX {
            return;
        }
        core.add_aux_tasks(1);
        let connections = self.connections.clone();
        runtime::spawn(async move {
            let mut bytes = bytes::BytesMut::new();
            connections.service().write_error(
                &TOO_MANY_CONNECTIONS,
                ResponseStyle::CLOSING,
                &mut bytes,
            );
            let stream = Rc::new(stream);
            let weak = Rc::downgrade(&stream);
            runtime::spawn(async move {
                runtime::sleep(Duration::from_millis(limits::STAGED_CLOSE_MS)).await;
                if let Some(stream) = weak.upgrade() {
                    stream.shutdown_both();
                }
            });
            let is_established = match stream.tls() {
                Some(tls) => tls.accept(&connections.core.handshakes).await.is_ok(),
                None => true,
            };
            if is_established && stream.write_all(bytes).await.0.is_ok() {
                let started = runtime::now();
                let end = started.after_ms(limits::STAGED_CLOSE_MS);
                let buffer = connections.core.pool.take();
                let buffer = close_in_stages(&stream, buffer, || runtime::now() >= end).await;
                connections.core.pool.put(buffer);
            }
            connections.core.add_aux_tasks(-1);
        });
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
    use super::*;

    #[test]
    fn probe_names_the_port_holder() {
        let listener = bind("127.0.0.1:0".parse().unwrap(), 16).unwrap();
        let address = listener.local_addr().unwrap();
        let err = probe(address).unwrap_err();
        let text = err.to_string();
        assert!(text.contains(&format!("process {}", std::process::id())), "{text}");
        bind(address, 16).unwrap();
    }
}
