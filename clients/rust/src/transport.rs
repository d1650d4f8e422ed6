//! Connections to one broker, directly or through a proxy.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tungstenite::http::Uri;

use crate::Error;
use crate::endpoint::{Endpoint, Stream};
use crate::proxy::Proxy;

const SILENCE_LIMIT_S: u32 = 6;

pub(crate) struct Credentials {
    pub(crate) token: Option<String>,
    pub(crate) tenant: Option<String>,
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
