//! TCP and TLS connections to one broker.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use rustls::pki_types::{CertificateDer, ServerName, pem::PemObject};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpStream, lookup_host};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tungstenite::http::Uri;

use crate::Error;
use crate::proxy::Proxy;
use queen_dial::trust::{TrustedCertificates, client_builder};

const SILENCE_LIMIT_S: u32 = 6;
/// The time after which the next address is also tried (RFC 8305, section 5).
const ADDRESS_DELAY: Duration = Duration::from_millis(250);

pub(crate) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

pub(crate) struct Credentials {
    pub(crate) token: Option<String>,
    pub(crate) tenant: Option<String>,
}

/// The address of a broker or proxy.
pub(crate) struct Endpoint {
    /// An IPv6 address is in brackets.
    host: String,
    port: u16,
    tls: Option<TlsConnector>,
}

impl Endpoint {
    /// Returns `None` unless the scheme is http or https. `http_port` is the default for the former.
    pub(crate) fn new(
        url: &Uri,
        http_port: u16,
        ca_pem: Option<&[u8]>,
    ) -> Result<Option<Endpoint>, Error> {
        let (tls, default_port) = match url.scheme_str() {
            Some("http") => (None, http_port),
            Some("https") => (Some(tls_connector(ca_pem)?), 443),
            _ => return Ok(None),
        };
        let host = url.host().unwrap_or_default().to_owned();
        Ok(Some(Endpoint { host, port: url.port_u16().unwrap_or(default_port), tls }))
    }

    pub(crate) fn authority(&self) -> String {
        format!("{}:{}", self.host, self.port)
    }

    pub(crate) async fn connect(&self) -> io::Result<Box<dyn Stream>> {
        let socket = connect_to_any(lookup_host(self.authority()).await?).await?;
        socket.set_nodelay(true)?;
        self.start_tls(socket).await
    }

    async fn start_tls(&self, stream: impl Stream + 'static) -> io::Result<Box<dyn Stream>> {
        let Some(tls) = &self.tls else {
            return Ok(Box::new(stream));
        };
        let host = self.host.trim_matches(['[', ']']).to_owned();
        let name = ServerName::try_from(host).map_err(io::Error::other)?;
        Ok(Box::new(tls.connect(name, stream).await?))
    }
}

/// Returns the first connection that succeeds. A slow attempt continues beside the next ones.
async fn connect_to_any(addresses: impl Iterator<Item = SocketAddr>) -> io::Result<TcpStream> {
    let mut attempts = JoinSet::new();
    let mut result = Err(io::ErrorKind::AddrNotAvailable.into());
    for address in addresses {
        attempts.spawn(TcpStream::connect(address));
        if let Ok(Some(ended)) = timeout(ADDRESS_DELAY, attempts.join_next()).await {
            result = ended?;
            if result.is_ok() {
                break;
            }
        }
    }
    while result.is_err()
        && let Some(ended) = attempts.join_next().await
    {
        result = ended?;
    }
    result
}

pub(crate) struct Broker {
    pub(crate) url: Uri,
    endpoint: Endpoint,
    pub(crate) proxy: Option<Proxy>,
}

impl Broker {
    pub(crate) fn new(text: &str, ca_pem: Option<&[u8]>) -> Result<Broker, Error> {
        let url: Uri = text.parse().unwrap_or_default();
        let invalid =
            || Error::Invalid(format!("not an http(s) URL: {}", without_credentials(text)));
        let endpoint = Endpoint::new(&url, 80, ca_pem)?.ok_or_else(invalid)?;
        let proxy = Proxy::from_environment(endpoint.tls.is_some(), &endpoint.host)?;
        Ok(Broker { url, endpoint, proxy })
    }

    async fn open_stream(&self) -> io::Result<Box<dyn Stream>> {
        let Some(proxy) = &self.proxy else {
            return self.endpoint.connect().await;
        };
        self.endpoint.start_tls(proxy.open_tunnel(&self.endpoint).await?).await
    }

    pub(crate) async fn connect(&self) -> io::Result<MonitoredStream> {
        let seconds_left = Arc::new(AtomicU32::new(SILENCE_LIMIT_S));
        Ok(MonitoredStream { stream: self.open_stream().await?, seconds_left })
    }

    pub(crate) fn session_url(&self) -> String {
        let authority = self.url.authority().map_or("", |authority| authority.as_str());
        let prefix = self.url.path().trim_end_matches('/');
        format!("ws://{authority}{prefix}/api/v1/ephemeral/session")
    }
}

fn tls_connector(ca_pem: Option<&[u8]>) -> Result<TlsConnector, Error> {
    let certificates = match ca_pem {
        Some(pem) => CertificateDer::pem_slice_iter(pem).flatten().collect(),
        None => rustls_native_certs::load_native_certs().certs,
    };
    let trusted = TrustedCertificates::new(certificates)
        .ok_or_else(|| Error::invalid("no trusted certificates; check `ca_pem`"))?;
    Ok(Arc::new(client_builder(trusted).with_no_client_auth()).into())
}

/// Removes any user name and password from a URL, for error messages.
pub(crate) fn without_credentials(url: &str) -> &str {
    url.rsplit_once('@').map_or(url, |(_, rest)| rest)
}

/// Records progress in bytes, so that a slow transfer is not mistaken for a frozen broker.
pub(crate) struct MonitoredStream {
    stream: Box<dyn Stream>,
    /// Reset when bytes arrive, and counted down by the session.
    pub(crate) seconds_left: Arc<AtomicU32>,
}

impl AsyncRead for MonitoredStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;
        self.seconds_left.store(SILENCE_LIMIT_S, Relaxed);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for MonitoredStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
