//! HTTP connections that fail over between brokers.

use std::io::{self, Write};
use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::task::{Context, Waker};
use std::time::Duration;

use http::Uri;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, pem::PemObject};
use tokio_rustls::rustls::{ClientConfig, RootCertStore, crypto};

use crate::wire::Part;
use crate::{Error, Options};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The limit on silence during a request. A broker needs up to 5 s to report a frozen peer.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(6);
/// A large request may still be in transit.
const LARGE_REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
const LARGE_REQUEST_BYTES: usize = 64 * 1024;
/// Retires idle connections before the broker's idle timeout can race with a request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);
const BUFFER_BYTES: usize = 64 * 1024;

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// The addresses and credentials that a client's connections share.
pub(crate) struct Brokers {
    urls: Vec<(Uri, Option<TlsConnector>)>,
    current: AtomicUsize,
    tenant: String,
    authorization: Mutex<String>,
}

fn header(prefix: &str, value: Option<&str>) -> Result<String, Error> {
    if value.is_some_and(|value| value.contains(char::is_control)) {
        return Err(Error::invalid("control character in the token or tenant"));
    }
    Ok(value.map_or_else(String::new, |value| format!("{prefix} {value}\r\n")))
}

fn tls_connector(ca_pem: Option<&[u8]>) -> Result<TlsConnector, Error> {
    let certificates = match ca_pem {
        Some(pem) => CertificateDer::pem_slice_iter(pem).flatten().collect(),
        None => rustls_native_certs::load_native_certs().certs,
    };
    let mut roots = RootCertStore::empty();
    if roots.add_parsable_certificates(certificates).0 == 0 {
        return Err(Error::invalid("no trusted certificates; check `ca_pem`"));
    }
    #[allow(deprecated, reason = "the other provider needs more build tools")]
    let builder = ClientConfig::builder_with_provider(crypto::ring::default_provider().into());
    let builder = builder.with_safe_default_protocol_versions();
    let builder = builder.map_err(Error::invalid)?;
    Ok(Arc::new(builder.with_root_certificates(roots).with_no_client_auth()).into())
}

impl Brokers {
    pub(crate) fn new(urls: &[impl AsRef<str>], options: &Options) -> Result<Brokers, Error> {
        let parse = |text: &str| match text.parse::<Uri>() {
            Ok(url) if url.scheme_str() == Some("http") => Ok((url, None)),
            Ok(url) if url.scheme_str() == Some("https") => {
                Ok((url, Some(tls_connector(options.ca_pem.as_deref())?)))
            }
            _ => Err(Error::Invalid(format!("not an http(s) URL: {text}"))),
        };
        Ok(Brokers {
            urls: Result::from_iter(urls.iter().map(|url| parse(url.as_ref())))?,
            current: AtomicUsize::new(0),
            tenant: header("x-queen-tenant:", options.tenant.as_deref())?,
            authorization: Mutex::default(),
        })
    }

    pub(crate) fn set_token(&self, token: Option<&str>) -> Result<(), Error> {
        *self.authorization.lock().expect("not poisoned") = header("authorization: Bearer", token)?;
        Ok(())
    }

    fn skip(&self, index: usize) {
        let next = (index + 1) % self.urls.len();
        let _ = self.current.compare_exchange(index, next, Relaxed, Relaxed);
    }

    /// Tries each broker once, starting with the last one that worked.
    pub(crate) async fn connect(&self) -> Result<Connection<'_>, Error> {
        let (first, mut reason) = (self.current.load(Relaxed), String::new());
        for index in (first..self.urls.len()).chain(0..first) {
            let result = timeout(CONNECT_TIMEOUT, self.connect_to(index)).await;
            match result.unwrap_or_else(|elapsed| Err(elapsed.into())) {
                Ok(connection) => return Ok(connection),
                Err(error) => reason = format!("cannot connect to {}: {error}", self.urls[index].0),
            }
            self.skip(index);
        }
        Err(Error::Unavailable(reason))
    }

    async fn connect_to(&self, index: usize) -> io::Result<Connection<'_>> {
        let (url, tls) = &self.urls[index];
        let host = url.host().unwrap_or_default().trim_matches(['[', ']']);
        let default_port = if tls.is_some() { 443 } else { 80 };
        let socket = TcpStream::connect((host, url.port_u16().unwrap_or(default_port))).await?;
        socket.set_nodelay(true)?;
        let mut stream: Box<dyn Stream> = Box::new(socket);
        if let Some(tls) = tls {
            let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
            stream = Box::new(tls.connect(name, stream).await?);
        }
        Ok(Connection {
            brokers: self,
            index,
            stream,
            buffer: Vec::with_capacity(BUFFER_BYTES),
            usable_until: Instant::now() + IDLE_TIMEOUT,
        })
    }
}

/// A keep-alive connection with at most one request in flight.
pub(crate) struct Connection<'a> {
    brokers: &'a Brokers,
    index: usize,
    stream: Box<dyn Stream>,
    buffer: Vec<u8>,
    usable_until: Instant,
}

impl Connection<'_> {
    /// Detects a closed connection before a request is written to it and its outcome is unknown.
    pub(crate) fn is_usable(&mut self) -> bool {
        let read = pin!(self.stream.read_u8()).poll(&mut Context::from_waker(Waker::noop()));
        let is_current = self.index == self.brokers.current.load(Relaxed);
        is_current && read.is_pending() && Instant::now() < self.usable_until
    }

    /// Moves this connection, and the client's others, to the next broker.
    pub(crate) fn fail_over(&mut self) {
        self.usable_until = Instant::now();
        self.brokers.skip(self.index);
    }

    /// Returns the body of a successful response.
    pub(crate) async fn request(
        &mut self,
        method: &str,
        path: &str,
        body: &[u8],
    ) -> Result<&[u8], Error> {
        let (brokers, url) = (self.brokers, &self.brokers.urls[self.index].0);
        self.buffer.clear();
        self.buffer.shrink_to(4 * BUFFER_BYTES);
        let _ = write!(
            self.buffer,
            "{method} {}/api/v1/ephemeral/{path} HTTP/1.1\r\nhost: {}\r\n{}{}\
             content-length: {}\r\n\r\n",
            url.path().trim_end_matches('/'),
            url.authority().map_or("", |authority| authority.as_str()),
            brokers.authorization.lock().expect("not poisoned"),
            brokers.tenant,
            body.len(),
        );
        self.buffer.extend_from_slice(body);
        self.usable_until = Instant::now() + IDLE_TIMEOUT;
        let result = self.round_trip().await;
        if matches!(result, Err(_) | Ok((500.., _))) {
            self.fail_over();
        }
        let lost = |error| Error::OutcomeUnknown(format!("no response from {url}: {error}"));
        let (status, body_start) = result.map_err(lost)?;
        let body = &self.buffer[body_start..];
        if status != 200 {
            let error: Part<()> = serde_json::from_slice(body).unwrap_or_default();
            Part { status, ..error }.check()?;
        }
        Ok(body)
    }

    /// Replaces the request in the buffer with its response. Returns the status and body offset.
    async fn round_trip(&mut self) -> io::Result<(u16, usize)> {
        let mut deadline = match self.buffer.len() {
            ..=LARGE_REQUEST_BYTES => Instant::now() + RESPONSE_TIMEOUT,
            _ => Instant::now() + LARGE_REQUEST_TIMEOUT,
        };
        timeout_at(deadline, self.stream.write_all(&self.buffer)).await??;
        timeout_at(deadline, self.stream.flush()).await??;
        self.buffer.clear();
        while timeout_at(deadline, self.stream.read_buf(&mut self.buffer)).await?? > 0 {
            deadline = Instant::now() + RESPONSE_TIMEOUT;
            let mut headers = [httparse::EMPTY_HEADER; 64];
            let mut head = httparse::Response::new(&mut headers);
            let parsed = head.parse(&self.buffer).map_err(io::Error::other)?;
            let httparse::Status::Complete(body_start) = parsed else {
                continue;
            };
            let value = |name: &str| {
                let mut headers = head.headers.iter();
                str::from_utf8(headers.find(|h| h.name.eq_ignore_ascii_case(name))?.value).ok()
            };
            if value("connection").is_some_and(|value| value.eq_ignore_ascii_case("close")) {
                self.usable_until = Instant::now();
            }
            let length = value("content-length").and_then(|text| text.parse().ok());
            let length: usize = length.ok_or_else(|| io::Error::other("no content-length"))?;
            if self.buffer.len() - body_start >= length {
                return Ok((head.code.unwrap_or_default(), body_start));
            }
        }
        Err(io::ErrorKind::UnexpectedEof.into())
    }
}
