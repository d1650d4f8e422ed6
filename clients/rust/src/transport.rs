//! TCP and TLS connections to one broker.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::task::{Context, Poll, ready};

use rustls::pki_types::{CertificateDer, ServerName, pem::PemObject};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tungstenite::http::Uri;

use crate::Error;
use crate::trust::{TrustedCertificates, client_builder};

pub(crate) const SILENCE_LIMIT_S: u32 = 6;
/// A ping may be waiting behind a large message in the network's buffers.
const SILENCE_LIMIT_AFTER_LARGE_WRITE_S: u32 = 15;
const LARGE_WRITE_BYTES: usize = 64 * 1024;

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

pub(crate) struct Credentials {
    pub(crate) token: Option<String>,
    pub(crate) tenant: Option<String>,
}

pub(crate) struct Broker {
    pub(crate) url: Uri,
    tls: Option<TlsConnector>,
}

impl Broker {
    pub(crate) fn new(text: &str, ca_pem: Option<&[u8]>) -> Result<Broker, Error> {
        let url: Uri = text.parse().unwrap_or_default();
        let tls = match url.scheme_str() {
            Some("http") => None,
            Some("https") => Some(tls_connector(ca_pem)?),
            _ => {
                let text = without_credentials(text);
                return Err(Error::Invalid(format!("not an http(s) URL: {text}")));
            }
        };
        Ok(Broker { url, tls })
    }

    async fn open_stream(&self) -> io::Result<Box<dyn Stream>> {
        let host = self.url.host().unwrap_or_default().trim_matches(['[', ']']);
        let port = self.url.port_u16().unwrap_or(if self.tls.is_some() { 443 } else { 80 });
        let socket = TcpStream::connect((host, port)).await?;
        socket.set_nodelay(true)?;
        let Some(tls) = &self.tls else {
            return Ok(Box::new(socket));
        };
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        Ok(Box::new(tls.connect(name, socket).await?))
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
    /// Raised when bytes are transferred, and counted down by the session.
    pub(crate) seconds_left: Arc<AtomicU32>,
}

impl AsyncRead for MonitoredStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;
        self.seconds_left.fetch_max(SILENCE_LIMIT_S, Relaxed);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for MonitoredStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.stream).poll_write(context, bytes));
        if bytes.len() > LARGE_WRITE_BYTES {
            self.seconds_left.store(SILENCE_LIMIT_AFTER_LARGE_WRITE_S, Relaxed);
        }
        Poll::Ready(written)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
