//! TCP and TLS connections to a broker or a proxy.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, lookup_host};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tungstenite::http::Uri;

use crate::Error;
use queen_dial::pem;
use queen_dial::trust::{TrustedCertificates, client_builder};

/// The time after which the next address is also tried (RFC 8305, section 5).
const ADDRESS_DELAY: Duration = Duration::from_millis(250);

pub(crate) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// The address of a broker or proxy.
pub(crate) struct Endpoint {
    /// An IPv6 address is in brackets.
    pub(crate) host: String,
    port: u16,
    pub(crate) tls: Option<TlsConnector>,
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

    pub(crate) async fn start_tls(
        &self,
        stream: impl Stream + 'static,
    ) -> io::Result<Box<dyn Stream>> {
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

fn tls_connector(ca_pem: Option<&[u8]>) -> Result<TlsConnector, Error> {
    let trusted = match ca_pem {
        Some(text) => TrustedCertificates::new(pem::sections(text).into_iter().flatten().collect())
            .ok_or_else(|| Error::invalid("`ca_pem` has no valid PEM certificate in UTF-8"))?,
        None => TrustedCertificates::system().map_err(Error::invalid)?,
    };
    Ok(Arc::new(client_builder(trusted).with_no_client_auth()).into())
}
