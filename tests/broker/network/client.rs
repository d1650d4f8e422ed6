//! A raw-socket HTTP client, for pipelining, half-closes and malformed input.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::time::Duration;

use super::server::TEST_TIMEOUT;

pub(crate) struct Client {
    pub(crate) socket: TcpStream,
    received: Vec<u8>,
}

#[derive(Debug)]
pub(crate) struct Response {
    pub(crate) status: u16,
    pub(crate) head: String,
    pub(crate) body: Vec<u8>,
}

pub(crate) fn get(target: &str) -> Vec<u8> {
    format!("GET {target} HTTP/1.1\r\nhost: test\r\n\r\n").into_bytes()
}

pub(crate) fn post(target: &str, body: &[u8]) -> Vec<u8> {
    let length = body.len();
    let head = format!("POST {target} HTTP/1.1\r\nhost: test\r\ncontent-length: {length}\r\n\r\n");
    [head.as_bytes(), body].concat()
}

/// Repeats a read that was interrupted. The kernel never restarts one on a socket with a timeout.
pub(crate) fn uninterrupted(mut read: impl FnMut() -> io::Result<usize>) -> io::Result<usize> {
    loop {
        match read() {
            Err(err) if err.kind() == ErrorKind::Interrupted => {}
            result => return result,
        }
    }
}

impl Client {
    pub(crate) fn connect(address: SocketAddr) -> Client {
        let socket = TcpStream::connect(address).unwrap();
        socket.set_nodelay(true).unwrap();
        socket.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
        Client { socket, received: Vec::new() }
    }

    pub(crate) fn send(&mut self, bytes: &[u8]) {
        self.socket.write_all(bytes).unwrap();
    }

    pub(crate) fn request(&mut self, bytes: &[u8]) -> Response {
        self.send(bytes);
        self.response()
    }

    /// Reads until `is_enough` accepts the buffered bytes. Panics at EOF.
    fn fill(&mut self, is_enough: impl Fn(&[u8]) -> bool) {
        let mut piece = vec![0; 64 * 1024];
        while !is_enough(&self.received) {
            let count = uninterrupted(|| self.socket.read(&mut piece)).unwrap();
            assert!(count > 0, "closed after {:?}", self.received.escape_ascii().to_string());
            self.received.extend_from_slice(&piece[..count]);
        }
    }

    /// Reads the next response head and returns it in lowercase.
    pub(crate) fn head(&mut self) -> String {
        let end = |bytes: &[u8]| bytes.windows(4).position(|window| window == b"\r\n\r\n");
        self.fill(|bytes| end(bytes).is_some());
        let length = end(&self.received).unwrap() + 4;
        let head: Vec<u8> = self.received.drain(..length).collect();
        String::from_utf8(head).unwrap().to_lowercase()
    }

    pub(crate) fn response(&mut self) -> Response {
        let head = self.head();
        let status = head[9..12].parse().unwrap();
        let length = head.lines().find_map(|line| line.strip_prefix("content-length:"));
        let length: usize = length.expect("a length").trim().parse().unwrap();
        self.fill(|bytes| bytes.len() >= length);
        let body = self.received.drain(..length).collect();
        Response { status, head, body }
    }

    pub(crate) fn read_to_end(&mut self) -> Vec<u8> {
        let mut rest = std::mem::take(&mut self.received);
        self.socket.read_to_end(&mut rest).unwrap();
        rest
    }

    /// Asserts that the connection ends, by FIN or RST, without further data.
    pub(crate) fn assert_closed(&mut self) {
        let mut rest = std::mem::take(&mut self.received);
        match self.socket.read_to_end(&mut rest) {
            Ok(_) => {}
            Err(error) => assert_eq!(error.kind(), ErrorKind::ConnectionReset),
        }
        assert_eq!(rest.escape_ascii().to_string(), "");
    }

    /// Asserts that no data arrives within 20 ms.
    pub(crate) fn assert_silent(&mut self) {
        self.socket.set_read_timeout(Some(Duration::from_millis(20))).unwrap();
        let error = uninterrupted(|| self.socket.read(&mut [0])).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::WouldBlock);
        self.socket.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
    }

    pub(crate) fn half_close(&self) {
        self.socket.shutdown(Shutdown::Write).unwrap();
    }

    /// Closes the connection with RST.
    pub(crate) fn reset(self) {
        crate::support::client::reset(&self.socket);
    }
}
