//! The connections to the HTTP server, and the detection of its outages.

use std::error::Error;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use hyper::body::Incoming;
use hyper::{Response, Uri, header};
use queen_rpc::{HandlerError, Payload, Request};
use queen_tls::{TrustedCertificates, client_builder};
use tokio::net::TcpStream;
use tokio::sync::{Notify, Semaphore};
use tokio::time::{Instant, sleep, timeout};
use tokio_rustls::TlsConnector;

use super::connection::{Connection, Slot};
use super::request;
use super::socket::Socket;
use crate::{CliError, CliResult};

/// A request fails if the server closes its idle connection at the same moment, and it cannot be
/// repeated, because it may have run. This limit is below those of servers, such as gunicorn's 2 s.
const IDLE_MAX: Duration = Duration::from_millis(800);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const PROBE_INTERVAL: Duration = Duration::from_millis(100);
/// Each of these probes costs the target a handshake.
const TLS_PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// Open connections report most outages by closing, and frequent probes would fill the backlog of
/// a busy server. But Node.js stops listening, and then serves its open connections for ever.
const BUSY_PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// A dying process, or a port forwarder without its server, accepts a connection and closes it.
const PROBE_DURATION: Duration = Duration::from_millis(50);
/// The longest that a call waits for the target to restart.
const RESTART_WAIT_MAX: Duration = Duration::from_secs(10);

pub(super) struct Target {
    url: Uri,
    tls: Option<TlsConnector>,
    slot_count: usize,
    /// Also counts the calls of a service that is still draining after an outage.
    slots: Arc<Semaphore>,
    /// The newest is last.
    idle: Mutex<Vec<IdleConnection>>,
    /// Notified when a connection has failed, or the target has closed an idle one.
    probe_needed: Notify,
}

struct IdleConnection {
    connection: Connection,
    since: Instant,
    /// The caller of its last request, unless that was a trusted program.
    end_user: Option<String>,
}

/// A request to the target. Dropping it before [`Exchange::finish`] cancels the request.
pub(super) struct Exchange {
    target: Arc<Target>,
    in_progress: Option<(Connection, Slot)>,
    end_user: Option<String>,
    /// Whether the connection may carry another request afterwards.
    pub is_reusable: bool,
}

impl Drop for Exchange {
    fn drop(&mut self) {
        if let Some((connection, slot)) = self.in_progress.take() {
            connection.cancel(slot);
        }
    }
}

impl Exchange {
    /// Call it once the whole response has been read.
    pub(super) fn finish(&mut self) {
        if let Some((connection, _slot)) = self.in_progress.take()
            && self.is_reusable
            && !connection.sender.is_closed()
        {
            let end_user = self.end_user.take();
            self.target.idle().push(IdleConnection { connection, since: Instant::now(), end_user });
        }
    }

    /// Records and describes a failure of the connection.
    pub(super) fn failure(&self, error: &hyper::Error) -> String {
        self.target.probe_needed.notify_one();
        let cause = error.source().map(|cause| format!(": {cause}")).unwrap_or_default();
        format!("no complete response from the target: {error}{cause}")
    }
}

impl Target {
    pub(super) fn new(url: Uri, slot_count: usize) -> CliResult<Target> {
        let mut tls = None;
        if url.scheme_str() == Some("https") {
            let trusted = TrustedCertificates::system().map_err(CliError::Usage)?;
            let config = client_builder(trusted).with_no_client_auth();
            tls = Some(Arc::new(config).into());
        }
        let slots = Arc::new(Semaphore::new(slot_count));
        let (idle, probe_needed) = Default::default();
        Ok(Target { url, tls, slot_count, slots, idle, probe_needed })
    }

    /// Also closes the connections that have expired.
    fn idle(&self) -> MutexGuard<'_, Vec<IdleConnection>> {
        let mut idle = self.idle.lock().expect("not poisoned");
        let now = Instant::now();
        let expired = idle.partition_point(|it| now - it.since >= IDLE_MAX);
        idle.drain(..expired);
        idle
    }

    /// End users share no connection, because a server may take a body that it has not read for the
    /// start of the next request, and quote it in an error.
    fn take_idle(&self, end_user: &Option<String>) -> Option<Connection> {
        let mut idle = self.idle();
        let is_usable =
            |it: &IdleConnection| it.end_user == *end_user && it.connection.sender.is_ready();
        if let Some(index) = idle.iter().rposition(is_usable) {
            return Some(idle.remove(index).connection);
        }
        // The new connection replaces one, because an idle connection may occupy a thread of the server.
        if !idle.is_empty() {
            idle.remove(0);
        }
        None
    }

    /// Sends `call` at most once, and returns when the head of the response has arrived.
    pub(super) async fn send(
        self: &Arc<Self>,
        call: Request<Payload>,
    ) -> Result<(Response<Incoming>, Exchange), HandlerError> {
        let (deadline, guard) = (call.deadline, call.hold_slot());
        let end_user = call.subject.as_deref().filter(|_| call.is_end_user).map(str::to_owned);
        let mut request = request::from_call(call, &self.url)?;
        let is_reusable = !request.headers().contains_key(header::CONNECTION);
        loop {
            let permit = Arc::clone(&self.slots).acquire_owned().await?;
            let slot = Slot { _at_target: permit, _at_broker: guard.clone() };
            let reusable = self.take_idle(&end_user);
            let is_reused = reusable.is_some();
            let mut connection = match reusable {
                Some(connection) => connection,
                None => self.connect_for_call(deadline).await?,
            };
            let left_ms = (deadline - Instant::now()).as_millis().max(1) as u64;
            request.headers_mut().insert("queen-timeout-ms", left_ms.into());
            let response = connection.sender.try_send_request(request);
            let in_progress = Some((connection, slot));
            let exchange = Exchange {
                target: Arc::clone(self),
                in_progress,
                end_user: end_user.clone(),
                is_reusable,
            };
            let mut error = match response.await {
                Ok(response) => return Ok((response, exchange)),
                Err(error) => error,
            };
            // The request is returned only if none of it was written.
            let unsent = error.take_message().filter(|_| is_reused);
            let failure = exchange.failure(&error.into_error());
            request = unsent.ok_or(failure)?;
        }
    }

    /// A worker cannot return a call to the broker, so one that arrives just as the target stops
    /// waits for a restart. It keeps half of its time, to run or to be retried by its caller.
    async fn connect_for_call(self: &Arc<Self>, deadline: Instant) -> Result<Connection, String> {
        let start = Instant::now();
        let limit = RESTART_WAIT_MAX.min((deadline - start) / 2);
        loop {
            let error = match self.connect().await {
                Ok(connection) => return Ok(connection),
                Err(error) => error,
            };
            self.probe_needed.notify_one();
            if start.elapsed() + PROBE_INTERVAL > limit {
                return Err(format!("the target is down, and did not get the call: {error}"));
            }
            sleep(PROBE_INTERVAL).await;
        }
    }

    async fn connect(self: &Arc<Self>) -> io::Result<Connection> {
        let host = self.url.host().unwrap_or_default().trim_matches(['[', ']']);
        let port = self.url.port_u16().unwrap_or(if self.tls.is_some() { 443 } else { 80 });
        let target = Arc::clone(self);
        let on_closed = move || target.remove_closed();
        let connecting = async {
            let socket = TcpStream::connect((host, port)).await?;
            // Repeated attempts on an unused local port eventually connect a socket to itself.
            if socket.local_addr()? == socket.peer_addr()? {
                return Err(io::ErrorKind::ConnectionRefused.into());
            }
            socket.set_nodelay(true)?;
            let socket = Socket::new(socket);
            let Some(tls) = &self.tls else { return Connection::start(socket, on_closed).await };
            let name = host.to_owned().try_into().map_err(io::Error::other)?;
            Connection::start(tls.connect(name, socket).await?, on_closed).await
        };
        timeout(CONNECT_TIMEOUT, connecting).await?
    }

    fn remove_closed(&self) {
        if self.idle().extract_if(.., |it| it.connection.sender.is_closed()).count() > 0 {
            self.probe_needed.notify_one();
        }
    }

    /// Checks that the target accepts a connection and keeps it open. Sends no request.
    pub(super) async fn probe(self: &Arc<Self>) -> io::Result<()> {
        let mut connection = self.connect().await?;
        match timeout(PROBE_DURATION, &mut connection.task).await {
            Ok(_) => Err(io::Error::other("it closed a new connection")),
            Err(_) => Ok(()),
        }
    }

    fn probe_interval(&self) -> Duration {
        if self.tls.is_some() { TLS_PROBE_INTERVAL } else { PROBE_INTERVAL }
    }

    pub(super) async fn wait_until_up(self: &Arc<Self>) {
        while self.probe().await.is_err() {
            // A stopping server may be waiting for them to close.
            self.idle().clear();
            sleep(self.probe_interval()).await;
        }
    }

    /// Keeps no connection open just to watch the target, because that would block a server that
    /// handles one connection at a time.
    pub(super) async fn wait_until_down(self: &Arc<Self>) -> io::Error {
        let mut probed_at = Instant::now();
        loop {
            let result = match timeout(self.probe_interval(), self.probe_needed.notified()).await {
                Ok(()) => self.probe().await,
                Err(_) if self.is_unused() => self.connect().await.map(drop),
                Err(_) if probed_at.elapsed() < BUSY_PROBE_INTERVAL => continue,
                // A busy server may be slow to accept.
                Err(_) => match timeout(self.probe_interval(), self.connect()).await {
                    Ok(Err(error)) => Err(error),
                    _ => Ok(()),
                },
            };
            if let Err(error) = result {
                return error;
            }
            probed_at = Instant::now();
        }
    }

    fn is_unused(&self) -> bool {
        self.idle().is_empty() && self.slots.available_permits() == self.slot_count
    }
}
