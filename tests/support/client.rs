//! A blocking HTTP/1.1 client on a raw socket. Supports pipelining, half-close and malformed input.

use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use queen_runtime::BlockingStream;
use serde_json::Value;

use super::event_stream::SUBSCRIBE_PATH;

/// Few enough requests that their responses fit in the socket buffers.
const PIPELINE_DEPTH: usize = 50;

/// Longer than any long poll that a test waits out.
const IO_TIMEOUT: Duration = Duration::from_secs(30);

/// Aborts a connection (RST) at once. Closing it would not, while a process that another test is
/// starting still has a copy of the descriptor.
pub fn reset(socket: &TcpStream) {
    rustix::net::connect_unspec(socket).expect("disconnect");
}

/// Percent-encodes everything that is not unreserved (RFC 3986 section 2.3).
pub fn encode(text: &str) -> String {
    let mut encoded = String::new();
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
            encoded.push(char::from(byte));
        } else {
            encoded.push_str(&format!("%{byte:02X}"));
        }
    }
    encoded
}

#[derive(Clone, Debug)]
pub struct Response {
    pub status: u16,
    /// Names in lower case.
    pub headers: Vec<(String, String)>,
    /// The body after chunked decoding.
    pub body: Vec<u8>,
}

impl Response {
    /// Returns the first header called `name`, which must be lower case.
    pub fn header(&self, name: &str) -> Option<&str> {
        let named = |(key, _): &&(String, String)| key == name;
        self.headers.iter().find(named).map(|(_, value)| &**value)
    }

    pub fn text(&self) -> String {
        String::from_utf8(self.body.clone()).expect("UTF-8")
    }

    #[track_caller]
    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.body)
            .unwrap_or_else(|err| panic!("{err} in {:?} of {self:?}", self.text()))
    }

    /// Asserts a JSON error response with this status and code and a non-empty message.
    #[track_caller]
    pub fn assert_error(&self, status: u16, code: &str) {
        assert_eq!(self.status, status, "{}", self.text());
        let body = self.json();
        assert_eq!(body["code"], code, "{body}");
        let text = body["error"].as_str().unwrap_or_default();
        assert!(!text.is_empty(), "{body}");
        assert_eq!(self.header("content-type"), Some("application/json"));
    }

    /// Asserts the status and returns the JSON body.
    #[track_caller]
    pub fn expect(&self, status: u16) -> Value {
        assert_eq!(self.status, status, "{}", self.text());
        self.json()
    }
}

/// A single connection. `request` reconnects after a `Connection: close` response.
#[derive(Debug)]
pub struct Client {
    address: Address,
    stream: BlockingStream,
    received: Vec<u8>,
    closing: bool,
    /// Header lines sent with every request.
    extra_headers: String,
}

impl Client {
    #[track_caller]
    pub fn connect(address: SocketAddr) -> Client {
        Client::try_connect(address).expect("the broker accepts connections")
    }

    pub fn try_connect(address: SocketAddr) -> io::Result<Client> {
        Client::open(Address::Tcp(address))
    }

    /// [`Self::stream`] then has the Unix socket's descriptor. Such a client cannot be reset.
    pub fn try_connect_unix(path: &Path) -> io::Result<Client> {
        Client::open(Address::Unix(path.to_owned()))
    }

    fn open(address: Address) -> io::Result<Client> {
        Ok(Client {
            stream: address.open()?,
            address,
            received: Vec::new(),
            closing: false,
            extra_headers: String::new(),
        })
    }

    /// Adds a header to all subsequent requests.
    pub fn with_header(mut self, name: &str, value: &str) -> Client {
        self.extra_headers.push_str(&format!("{name}: {value}\r\n"));
        self
    }

    pub fn stream(&self) -> &TcpStream {
        &self.stream.socket
    }

    pub fn set_read_timeout(&self, timeout: Duration) {
        self.stream().set_read_timeout(Some(timeout)).expect("set timeout");
    }

    pub fn request_bytes(&self, method: &str, target: &str, body: Option<&[u8]>) -> Vec<u8> {
        let mut bytes = format!(
            "{method} {target} HTTP/1.1\r\nhost: {}\r\n{}",
            self.address.host(),
            self.extra_headers
        );
        if let Some(body) = body {
            bytes.push_str(&format!(
                "content-type: application/json\r\ncontent-length: {}\r\n",
                body.len()
            ));
        }
        bytes.push_str("\r\n");
        let mut bytes = bytes.into_bytes();
        bytes.extend_from_slice(body.unwrap_or_default());
        bytes
    }

    #[track_caller]
    pub fn send_raw(&mut self, bytes: &[u8]) {
        self.try_send_raw(bytes).expect("send request");
    }

    pub fn try_send_raw(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.stream.write_all(bytes)
    }

    /// Sends a request without reading the response.
    pub fn send(&mut self, method: &str, target: &str, body: Option<&[u8]>) {
        let bytes = self.request_bytes(method, target, body);
        self.send_raw(&bytes);
    }

    /// The response to a subscription has no end, so its body is only the first chunk.
    #[track_caller]
    pub fn request(&mut self, method: &str, target: &str, body: Option<&[u8]>) -> Response {
        if self.closing {
            self.stream = self.address.open().expect("the broker accepts connections");
            self.received.clear();
            self.closing = false;
        }
        self.send(method, target, body);
        let is_endless = method == "GET" && target.starts_with(SUBSCRIBE_PATH);
        let response = if is_endless { self.read_start() } else { self.read_for(method) };
        response.unwrap_or_else(|err| panic!("{method} {target}: {err}"))
    }

    /// Like [`Self::try_read`], but returns after the first chunk of a chunked body.
    pub fn read_start(&mut self) -> io::Result<Response> {
        let mut response = self.read_head()?;
        self.closing = response.header("connection") == Some("close");
        let length = match response.header("content-length") {
            Some(length) => length.parse(),
            None => usize::from_str_radix(&self.take_line()?, 16),
        };
        response.body = self.take(length.expect("valid length"))?;
        Ok(response)
    }

    #[track_caller]
    pub fn get(&mut self, target: &str) -> Response {
        self.request("GET", target, None)
    }

    #[track_caller]
    pub fn delete(&mut self, target: &str) -> Response {
        self.request("DELETE", target, None)
    }

    #[track_caller]
    pub fn post(&mut self, target: &str, body: &Value) -> Response {
        self.post_raw(target, body.to_string().as_bytes())
    }

    #[track_caller]
    pub fn post_raw(&mut self, target: &str, body: &[u8]) -> Response {
        self.request("POST", target, Some(body))
    }

    /// Pipelines an ephemeral push for each body, and returns the responses.
    #[track_caller]
    pub fn try_push_all(&mut self, bodies: &[Value]) -> Vec<Response> {
        let mut responses = Vec::new();
        for bodies in bodies.chunks(PIPELINE_DEPTH) {
            let requests = bodies.iter().flat_map(|body| {
                let body = body.to_string();
                self.request_bytes("POST", "/api/v1/ephemeral/push", Some(body.as_bytes()))
            });
            self.send_raw(&Vec::from_iter(requests));
            responses.extend(bodies.iter().map(|_| self.read()));
        }
        responses
    }

    /// Like [`Self::try_push_all`], but every push must succeed.
    #[track_caller]
    pub fn push_all(&mut self, bodies: &[Value]) {
        for response in self.try_push_all(bodies) {
            assert_eq!(response.status, 201, "{}", response.text());
        }
    }

    #[track_caller]
    pub fn read(&mut self) -> Response {
        self.read_for("GET").expect("read response")
    }

    pub fn try_read(&mut self) -> io::Result<Response> {
        self.read_for("GET")
    }

    /// Blocks until a response starts to arrive, without reading it.
    pub fn wait_for_response(&self) {
        assert_eq!(uninterrupted(|| self.stream().peek(&mut [0])).expect("response"), 1);
    }

    /// Blocks for input and returns whether it is EOF with no unread data.
    pub fn is_closed(&mut self) -> bool {
        self.received.is_empty() && matches!(self.fill(), Ok(false))
    }

    /// Whether the connection is open and has no unread data.
    pub fn is_reusable(&self) -> bool {
        let peek = || {
            self.stream().set_nonblocking(true)?;
            let peeked = self.stream().peek(&mut [0]);
            self.stream().set_nonblocking(false)?;
            peeked
        };
        let open = matches!(peek(), Err(err) if err.kind() == io::ErrorKind::WouldBlock);
        open && !self.closing && self.received.is_empty()
    }

    /// Half-closes the connection (FIN).
    pub fn shutdown_write(&self) {
        self.stream().shutdown(Shutdown::Write).expect("configure socket");
    }

    /// Aborts the connection (RST).
    pub fn reset(self) {
        reset(self.stream());
    }

    /// Returns the connection and the bytes that follow the last response.
    pub fn into_parts(self) -> (BlockingStream, Vec<u8>) {
        (self.stream, self.received)
    }

    fn fill(&mut self) -> io::Result<bool> {
        let mut chunk = [0; 65_536];
        let count = uninterrupted(|| self.stream.read(&mut chunk))?;
        self.received.extend_from_slice(&chunk[..count]);
        Ok(count > 0)
    }

    fn fill_or_fail(&mut self) -> io::Result<()> {
        if self.fill()? {
            return Ok(());
        }
        let text = format!("closed after {:?}", String::from_utf8_lossy(&self.received));
        Err(io::Error::new(io::ErrorKind::UnexpectedEof, text))
    }

    fn read_for(&mut self, method: &str) -> io::Result<Response> {
        loop {
            let mut response = self.read_head()?;
            if response.status == 100 {
                continue;
            }
            let header_is = |name: &str, expected: &str| {
                response.header(name).is_some_and(|value| value.eq_ignore_ascii_case(expected))
            };
            self.closing = header_is("connection", "close");
            if method == "HEAD" || matches!(response.status, 101 | 204 | 304) {
                return Ok(response);
            }
            response.body = if header_is("transfer-encoding", "chunked") {
                self.read_chunks()?
            } else {
                let length = response.header("content-length").expect("Content-Length header");
                self.take(length.parse().expect("valid length"))?
            };
            return Ok(response);
        }
    }

    pub(crate) fn read_head(&mut self) -> io::Result<Response> {
        let line = self.take_line()?;
        let status = line
            .strip_prefix("HTTP/1.1 ")
            .or_else(|| line.strip_prefix("HTTP/1.0 "))
            .and_then(|rest| rest.get(..3)?.parse().ok())
            .unwrap_or_else(|| panic!("not a status line: {line:?}"));
        let mut headers = Vec::new();
        loop {
            let line = self.take_line()?;
            if line.is_empty() {
                break;
            }
            let (name, value) = line.split_once(':').expect("header line");
            // Whitespace around a value has no meaning (RFC 9110 section 5.5).
            headers.push((name.to_ascii_lowercase(), value.trim().to_owned()));
        }
        Ok(Response { status, headers, body: Vec::new() })
    }

    fn read_chunks(&mut self) -> io::Result<Vec<u8>> {
        let mut body = Vec::new();
        loop {
            let line = self.take_line()?;
            let size = usize::from_str_radix(&line, 16).expect("chunk size");
            let chunk = self.take(size)?;
            body.extend_from_slice(&chunk);
            assert_eq!(self.take_line()?, "", "a chunk ends with CRLF");
            if size == 0 {
                return Ok(body);
            }
        }
    }

    fn take_line(&mut self) -> io::Result<String> {
        loop {
            if let Some(end) = self.received.windows(2).position(|pair| pair == b"\r\n") {
                let line = String::from_utf8(self.received[..end].to_vec()).expect("UTF-8");
                self.received.drain(..end + 2);
                return Ok(line);
            }
            self.fill_or_fail()?;
        }
    }

    fn take(&mut self, count: usize) -> io::Result<Vec<u8>> {
        while self.received.len() < count {
            self.fill_or_fail()?;
        }
        let rest = self.received.split_off(count);
        Ok(std::mem::replace(&mut self.received, rest))
    }
}

/// Repeats a read that was interrupted. The kernel never restarts one on a socket with a timeout.
pub fn uninterrupted(mut read: impl FnMut() -> io::Result<usize>) -> io::Result<usize> {
    loop {
        match read() {
            Err(err) if err.kind() == io::ErrorKind::Interrupted => {}
            result => return result,
        }
    }
}

#[derive(Debug)]
enum Address {
    Tcp(SocketAddr),
    Unix(PathBuf),
}

impl Address {
    fn host(&self) -> String {
        match self {
            Address::Tcp(address) => address.to_string(),
            Address::Unix(_) => "localhost".to_owned(),
        }
    }

    fn open(&self) -> io::Result<BlockingStream> {
        let (socket, tls) = match self {
            Address::Tcp(address) => {
                let socket = TcpStream::connect(address)?;
                socket.set_nodelay(true)?;
                (socket, super::tls::session(*address))
            }
            Address::Unix(path) => (OwnedFd::from(UnixStream::connect(path)?).into(), None),
        };
        socket.set_read_timeout(Some(IO_TIMEOUT))?;
        socket.set_write_timeout(Some(IO_TIMEOUT))?;
        Ok(BlockingStream { socket, tls })
    }
}
