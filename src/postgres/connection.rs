//! Connects to PostgreSQL by trying each configured host in order, with or without TLS according to
//! `sslmode`.

use std::future::poll_fn;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Context;
use std::time::{Duration, Instant};

use rustls::AlertDescription;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::task::JoinHandle;
use tokio_postgres::config::SslMode as Encryption;
use tokio_postgres::{AsyncMessage, CancelToken, Client, Error, NoTls};
use tokio_postgres_rustls::MakeRustlsConnect;

use super::DbError;
use super::error::error_text;
use super::options::{ConnectOptions, Endpoint};
use super::tls::SslMode;
use queen_tls::SUPPORTED_KEYS;

/// Time limit for sending a cancel request, or for reading a closed connection's final error.
pub const CANCEL_TIMEOUT_MS: u64 = 300;

const PLAIN_TEXT_FALLBACK: &str = "TLS to PostgreSQL failed, so this connection is not encrypted; \
    correct the cause, or set sslmode to require or disable";

/// An authenticated connection.
pub struct Connection {
    pub client: Client,
    pub(super) endpoint: Endpoint,
    /// Drives the socket; its result is the reason the connection closed.
    pub(crate) io_task: JoinHandle<Result<(), Error>>,
    pub(super) events: Arc<Events>,
    /// The TLS connector, if any, which cancel requests must also use.
    pub(super) connector: Option<MakeRustlsConnect>,
}

/// The events that the I/O task of a connection has observed.
#[derive(Default)]
pub(super) struct Events {
    standby_wait_cancelled: AtomicBool,
    has_activity: AtomicBool,
}

impl Events {
    /// Whether the connection has sent or received data since the last call.
    pub(super) fn take_activity(&self) -> bool {
        self.has_activity.swap(false, Ordering::Relaxed)
    }
}

impl Connection {
    /// Sends a best-effort cancel request over a separate connection.
    pub async fn cancel(token: CancelToken, connector: Option<MakeRustlsConnect>) {
        let result = match connector {
            Some(connector) => token.cancel_query(connector).await,
            None => token.cancel_query(NoTls).await,
        };
        if let Err(err) = result {
            tracing::debug!(err = error_text(&err), "failed to send cancel request to PostgreSQL");
        }
    }

    /// Classifies a client-side error. For a closed connection it reports the I/O task's error,
    /// which is more specific.
    pub(crate) async fn classify_error(&mut self, error: &Error) -> DbError {
        if error.is_closed() || self.client.is_closed() {
            let limit = Duration::from_millis(CANCEL_TIMEOUT_MS);
            let ended = tokio::time::timeout(limit, &mut self.io_task).await;
            let reason = match ended {
                Ok(Ok(Err(last))) => error_text(&last),
                _ => error_text(error),
            };
            return DbError::connection(format!(
                "the connection to PostgreSQL was closed: {reason}"
            ));
        }
        DbError::from_driver(error)
    }

    /// Whether any commit's wait for a synchronous standby was cancelled. The flag is set before
    /// that commit returns.
    pub(crate) fn standby_wait_cancelled(&self) -> bool {
        self.events.standby_wait_cancelled.load(Ordering::Relaxed)
    }
}

/// The server function that warns of a cancelled standby wait; the commit still reports success.
/// Unlike the warning's text, this name does not depend on the locale.
const STANDBY_WAIT_ROUTINE: &str = "SyncRepWaitForLSN";

/// Drives the connection until it closes, and records its events.
async fn drive<S, T>(
    mut connection: tokio_postgres::Connection<S, T>,
    events: Arc<Events>,
) -> Result<(), Error>
where
    S: AsyncRead + AsyncWrite + Unpin,
    T: AsyncRead + AsyncWrite + Unpin,
{
    let mut poll_message = |context: &mut Context<'_>| {
        // The driver does not expose its socket. However, this task is woken only by a new request,
        // by input, or by free space in the send buffer.
        events.has_activity.store(true, Ordering::Relaxed);
        connection.poll_message(context)
    };
    while let Some(message) = poll_fn(&mut poll_message).await {
        if let AsyncMessage::Notice(notice) = message?
            && notice.routine() == Some(STANDBY_WAIT_ROUTINE)
        {
            events.standby_wait_cancelled.store(true, Ordering::Relaxed);
        }
    }
    Ok(())
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Transport {
    Plain,
    /// Falls back to plaintext on the same socket if the server does not support TLS.
    TlsOrPlain,
    Tls,
}

/// Returns the transports to try, in order.
fn transports(mode: SslMode, endpoint: &Endpoint) -> &'static [Transport] {
    // As in libpq, Unix sockets never use TLS.
    if endpoint.is_socket() {
        return &[Transport::Plain];
    }
    match mode {
        SslMode::Disable => &[Transport::Plain],
        SslMode::Allow => &[Transport::Plain, Transport::Tls],
        SslMode::Prefer => &[Transport::TlsOrPlain, Transport::Plain],
        SslMode::Require | SslMode::VerifyCa | SslMode::VerifyFull => &[Transport::Tls],
    }
}

struct AttemptError {
    message: String,
    cause: Cause,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Cause {
    /// The server rejected the attempt, or the TLS handshake broke off. Another transport may work.
    Rejection,
    /// The server does not support TLS, or its certificate is not trusted.
    UnusableTls,
    /// The server accepts none of the broker's algorithms, whether or not it is verified.
    UnsupportedAlgorithm,
    Timeout,
    Other,
}

/// Connects to the first endpoint that works. The error lists the failure at each endpoint. Clients
/// and `/health` show it, so it contains no address.
///
/// # Errors
/// [`DbError::Incompatible`] if no host meets the default TLS mode, so that a broker whose settings
/// need a change does not start. Otherwise [`DbError::Connection`].
pub(crate) async fn connect(options: &ConnectOptions) -> Result<Connection, DbError> {
    let limit = options.limit.current();
    let mut errors = Vec::new();
    let mut have_all_timed_out = true;
    let mut has_tls_failed = false;
    let mut unverified_hosts = 0;
    for endpoint in &options.endpoints {
        let start = Instant::now();
        let AttemptError { message, cause } = match connect_to(options, endpoint, limit).await {
            Ok(connection) => {
                options.limit.on_connected(start.elapsed());
                return Ok(connection);
            }
            Err(error) => error,
        };
        have_all_timed_out &= cause == Cause::Timeout;
        has_tls_failed |= cause == Cause::UnusableTls;
        if matches!(cause, Cause::UnusableTls | Cause::UnsupportedAlgorithm)
            && options.is_verified_by_default(endpoint)
        {
            unverified_hosts += 1;
        }
        errors.push(match options.endpoints.len() {
            1 => message,
            _ => format!("host {}: {message}", endpoint.number),
        });
    }
    // While a standby responds, a longer wait for the failed primary would only delay the failover.
    if have_all_timed_out {
        options.limit.on_timeout(limit);
    }
    errors.extend(options.tls_remedy().filter(|_| has_tls_failed));
    let reason = format!("cannot connect to PostgreSQL: {}", errors.join("; "));
    if unverified_hosts == options.endpoints.len() {
        return Err(DbError::incompatible(reason));
    }
    Err(DbError::connection(reason))
}

async fn connect_to(
    options: &ConnectOptions,
    endpoint: &Endpoint,
    limit: Duration,
) -> Result<Connection, AttemptError> {
    let mut errors: Vec<String> = Vec::new();
    let mut cause = Cause::Other;
    for &transport in transports(options.tls_for(endpoint).mode, endpoint) {
        match try_connect(options, endpoint, transport, limit).await {
            Ok(connection) => {
                if let (Transport::Plain, Some(reason)) = (transport, errors.first()) {
                    tracing::warn!(reason, "{PLAIN_TEXT_FALLBACK}");
                }
                return Ok(connection);
            }
            Err(failure) => {
                errors.push(failure.message);
                cause = failure.cause;
                if matches!(cause, Cause::Timeout | Cause::Other) {
                    break;
                }
            }
        }
    }
    errors.dedup();
    Err(AttemptError { message: errors.join("; with the fallback TLS mode: "), cause })
}

async fn try_connect(
    options: &ConnectOptions,
    endpoint: &Endpoint,
    transport: Transport,
    limit: Duration,
) -> Result<Connection, AttemptError> {
    let mut config = options.driver_config(endpoint);
    config.connect_timeout(options.limit.per_address(limit));
    let connector = match transport {
        Transport::Plain => None,
        Transport::Tls | Transport::TlsOrPlain => Some(
            options
                .tls_for(endpoint)
                .connector()
                .map_err(|message| AttemptError { message, cause: Cause::Other })?,
        ),
    };
    config.ssl_mode(match transport {
        Transport::Plain => Encryption::Disable,
        Transport::TlsOrPlain => Encryption::Prefer,
        Transport::Tls => Encryption::Require,
    });
    let events = Arc::new(Events::default());
    let connected = tokio::time::timeout(limit, async {
        match &connector {
            None => {
                let (client, connection) = config.connect(NoTls).await?;
                Ok((client, tokio::spawn(drive(connection, Arc::clone(&events)))))
            }
            Some(connector) => {
                let (client, connection) = config.connect(connector.clone()).await?;
                Ok((client, tokio::spawn(drive(connection, Arc::clone(&events)))))
            }
        }
    });
    match connected.await {
        Ok(Ok((client, io_task))) => {
            Ok(Connection { client, endpoint: endpoint.clone(), io_task, events, connector })
        }
        Ok(Err(err)) if is_handshake_failure(&err) => Err(AttemptError {
            message: format!(
                "the server accepts none of the broker's TLS algorithms (HandshakeFailure), as \
                 with a P-521 key or ssl_ecdh_curve; give it a key that is {SUPPORTED_KEYS}, and \
                 its default curves and ciphers"
            ),
            cause: Cause::UnsupportedAlgorithm,
        }),
        Ok(Err(err)) => {
            Err(AttemptError { cause: cause_of(&err), message: login_error_text(&err) })
        }
        Err(_) => Err(AttemptError {
            message: format!("no response within {} ms", limit.as_millis()),
            cause: Cause::Timeout,
        }),
    }
}

fn is_handshake_failure(err: &Error) -> bool {
    let source = std::error::Error::source(err).and_then(|source| source.downcast_ref());
    let tls_error = source.and_then(io::Error::get_ref).and_then(|inner| inner.downcast_ref());
    matches!(tls_error, Some(rustls::Error::AlertReceived(AlertDescription::HandshakeFailure)))
}

/// The driver reveals a TLS error only by its wording, which `ssl_modes_match_libpq` tests.
fn cause_of(err: &Error) -> Cause {
    let source = std::error::Error::source(err).and_then(|source| source.downcast_ref());
    let kind = source.map(io::Error::kind);
    let is_tls = err.as_db_error().is_none() && err.to_string().contains("TLS");
    if kind == Some(io::ErrorKind::TimedOut) {
        Cause::Timeout
    } else if is_tls && kind.is_none_or(|kind| kind == io::ErrorKind::InvalidData) {
        Cause::UnusableTls
    } else if is_tls || err.as_db_error().is_some() {
        Cause::Rejection
    } else {
        Cause::Other
    }
}

/// Like [`error_text`], without the addresses, users and databases that the server quotes when it
/// rejects a login. Its own log has them.
fn login_error_text(err: &Error) -> String {
    let text = error_text(err);
    // Authorization, an unknown database, a connection limit, and no CONNECT privilege.
    let has_names =
        |code: &str| ["28", "3D", "53300", "42501"].iter().any(|start| code.starts_with(start));
    if !err.code().is_some_and(|state| has_names(state.code())) {
        return text;
    }
    hide_quoted(&text)
}

/// Replaces each quoted name in an error, because a mistyped `DATABASE_URL` can put its password there.
pub fn hide_quoted(text: &str) -> String {
    // Translated messages use other quotation marks.
    let unquoted = text.split(['"', '«', '»', '„', '“', '”']).step_by(2);
    Vec::from_iter(unquoted).join("\"...\"")
}
