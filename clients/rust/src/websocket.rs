//! The client's side of a WebSocket (RFC 6455).
//!
//! tungstenite provides the handshake and the frame headers. Its own buffers would clear, copy and
//! move a large message several times, so messages are read and written in pieces here.

use std::io::{self, Cursor};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf};
use tungstenite::client::IntoClientRequest;
use tungstenite::handshake::client::{Response, generate_request};
use tungstenite::handshake::{derive_accept_key, machine::TryParse};
use tungstenite::protocol::frame::FrameHeader;
use tungstenite::protocol::frame::coding::{Control, Data, OpCode};

use crate::endpoint::Stream;
use crate::{Error, refusal};

const SILENCE_LIMIT_S: u32 = 6;
const READ_BYTES: usize = 64 * 1024;
/// Fewer bytes than this go through the read buffer, to share a system call with those that follow.
const DIRECT_READ_BYTES_MIN: usize = 16 * 1024;
/// Small enough to stay in the CPU's cache until it is written.
const WRITE_BYTES: usize = 256 * 1024;
const LONG_PART_BYTES_MIN: usize = 2048;
/// Twice the largest message that a broker can be configured to accept.
const FRAME_BYTES_MAX: u64 = 2 << 30;
const CONTROL_BYTES_MAX: usize = 125;

pub(crate) fn malformed() -> io::Error {
    io::Error::other("malformed message from the broker")
}

/// Performs the handshake. `on_ping` receives the payload of each ping, which a pong must repeat.
/// The inner error is that of a response that refuses the handshake.
pub(crate) async fn open(
    stream: Box<dyn Stream>,
    url: &str,
    tenant: Option<&str>,
    on_ping: impl Fn(Vec<u8>) + Send + 'static,
) -> io::Result<Result<(Reader, Writer), Error>> {
    let mut request = url.into_client_request().map_err(io::Error::other)?;
    // Send no `Authorization`: a broker that trusts `x-queen-tenant` could then reject `renew`.
    if let Some(tenant) = tenant.filter(|tenant| tenant.is_ascii()) {
        request.headers_mut().insert("x-queen-tenant", tenant.parse().map_err(io::Error::other)?);
    }
    let (request, key) = generate_request(request).map_err(io::Error::other)?;
    let (input, output) = tokio::io::split(stream);
    let mut writer = Writer { stream: output, buffer: request, masked: 0, mask: [0; 4] };
    writer.flush().await?;
    let mut reader = Reader {
        stream: input,
        seconds_left: Arc::new(AtomicU32::new(SILENCE_LIMIT_S)),
        buffer: Vec::with_capacity(READ_BYTES),
        start: 0,
        frame_bytes_left: 0,
        is_final: true,
        on_ping: Box::new(on_ping),
    };
    let response = loop {
        reader.fill().await?;
        if let Some((length, response)) =
            Response::try_parse(&reader.buffer).map_err(io::Error::other)?
        {
            reader.start = length;
            break response;
        }
    };
    let status = response.status();
    let accept = response.headers().get("sec-websocket-accept");
    if status != 101 || accept.is_none_or(|accept| *accept != derive_accept_key(key.as_bytes())) {
        return Ok(Err(reader.read_refusal(&response).await));
    }
    Ok(Ok((reader, writer)))
}

pub(crate) struct Reader {
    stream: ReadHalf<Box<dyn Stream>>,
    /// Reset when bytes arrive, and counted down by the session.
    pub(crate) seconds_left: Arc<AtomicU32>,
    buffer: Vec<u8>,
    /// The first unread byte of `buffer`.
    start: usize,
    frame_bytes_left: usize,
    /// Whether the current frame is the last of its message.
    is_final: bool,
    on_ping: Box<dyn Fn(Vec<u8>) + Send>,
}

impl Reader {
    async fn read_refusal(&mut self, response: &Response) -> Error {
        loop {
            if let Some(error) = refusal::decode(response, &self.buffer[self.start..]) {
                return error;
            }
            if self.fill().await.is_err() {
                return refusal::unexpected(response);
            }
        }
    }

    /// Starts the next message, once the previous one has been read. Returns whether it is text.
    pub(crate) async fn next_message(&mut self) -> io::Result<bool> {
        match self.next_frame().await? {
            Data::Text => Ok(true),
            Data::Binary => Ok(false),
            _ => Err(malformed()),
        }
    }

    /// Whether the current message has unread bytes.
    pub(crate) async fn has_more(&mut self) -> io::Result<bool> {
        while self.frame_bytes_left == 0 && !self.is_final {
            if self.next_frame().await? != Data::Continue {
                return Err(malformed());
            }
        }
        Ok(self.frame_bytes_left > 0)
    }

    /// Appends the next `count` bytes of the current message.
    pub(crate) async fn read(&mut self, mut count: usize, out: &mut Vec<u8>) -> io::Result<()> {
        while count > 0 {
            if self.frame_bytes_left == 0 && !self.has_more().await? {
                return Err(malformed());
            }
            let wanted = count.min(self.frame_bytes_left);
            out.reserve(wanted);
            let buffered = &self.buffer[self.start..];
            let copied = if !buffered.is_empty() {
                let copied = wanted.min(buffered.len());
                out.extend_from_slice(&buffered[..copied]);
                self.start += copied;
                copied
            } else if wanted >= DIRECT_READ_BYTES_MIN {
                let read_bytes = (&mut self.stream).take(wanted as u64).read_buf(out).await?;
                self.record_read(read_bytes)?
            } else {
                self.fill().await?;
                0
            };
            self.frame_bytes_left -= copied;
            count -= copied;
        }
        Ok(())
    }

    /// Returns the rest of the current message.
    pub(crate) async fn read_text(&mut self) -> io::Result<String> {
        let mut text = Vec::new();
        while self.has_more().await? {
            self.read(self.frame_bytes_left, &mut text).await?;
        }
        String::from_utf8(text).map_err(|_| malformed())
    }

    /// Reads the header of the next data frame, and handles the control frames before it.
    async fn next_frame(&mut self) -> io::Result<Data> {
        loop {
            let mut cursor = Cursor::new(&self.buffer[self.start..]);
            let Some((header, length)) =
                FrameHeader::parse(&mut cursor).map_err(|_| malformed())?
            else {
                self.fill().await?;
                continue;
            };
            self.start += cursor.position() as usize;
            if header.mask.is_some() || length > FRAME_BYTES_MAX {
                return Err(malformed());
            }
            match header.opcode {
                OpCode::Control(kind) => self.handle_control(kind, length as usize).await?,
                OpCode::Data(kind) => {
                    self.frame_bytes_left = length as usize;
                    self.is_final = header.is_final;
                    return Ok(kind);
                }
            }
        }
    }

    async fn handle_control(&mut self, kind: Control, length: usize) -> io::Result<()> {
        if length > CONTROL_BYTES_MAX {
            return Err(malformed());
        }
        while self.buffer.len() - self.start < length {
            self.fill().await?;
        }
        let payload = &self.buffer[self.start..][..length];
        self.start += length;
        match (kind, payload.split_first_chunk()) {
            (Control::Ping, _) => (self.on_ping)(payload.to_vec()),
            (Control::Close, Some((code, reason))) => {
                let (code, reason) = (u16::from_be_bytes(*code), String::from_utf8_lossy(reason));
                return Err(io::Error::other(format!("closed: {reason} ({code})")));
            }
            (Control::Close, None) => return Err(io::Error::other("closed")),
            _ => {}
        }
        Ok(())
    }

    async fn fill(&mut self) -> io::Result<()> {
        self.buffer.drain(..self.start);
        self.start = 0;
        if self.buffer.len() >= READ_BYTES {
            return Err(malformed());
        }
        let read_bytes = self.stream.read_buf(&mut self.buffer).await?;
        self.record_read(read_bytes).map(drop)
    }

    /// Records progress in bytes, so that a slow transfer is not mistaken for a frozen broker.
    fn record_read(&self, read_bytes: usize) -> io::Result<usize> {
        if read_bytes == 0 {
            return Err(io::Error::other("closed"));
        }
        self.seconds_left.store(SILENCE_LIMIT_S, Relaxed);
        Ok(read_bytes)
    }
}

pub(crate) struct Writer {
    stream: WriteHalf<Box<dyn Stream>>,
    buffer: Vec<u8>,
    /// The bytes of `buffer` that are ready to be written.
    masked: usize,
    /// Rotated so that its first byte applies to the first byte after those.
    mask: [u8; 4],
}

impl Writer {
    /// Starts a message. Exactly `length` bytes must follow.
    pub(crate) fn begin(&mut self, opcode: OpCode, length: usize) {
        self.apply_mask();
        self.mask = rand::random();
        let header = FrameHeader { opcode, mask: Some(self.mask), ..FrameHeader::default() };
        header.format(length as u64, &mut self.buffer).expect("a vector accepts all bytes");
        self.masked = self.buffer.len();
    }

    /// Adds a part of the message. Short parts are masked together later. A long one is masked
    /// while it is copied, which takes a third less time than two passes.
    pub(crate) fn append(&mut self, mut bytes: &[u8]) {
        if bytes.len() >= LONG_PART_BYTES_MIN {
            self.apply_mask();
            let (words, rest) = bytes.as_chunks();
            let mask = self.mask;
            self.buffer.extend(words.iter().flat_map(|word| xor(*word, mask)));
            self.masked = self.buffer.len();
            bytes = rest;
        }
        self.buffer.extend_from_slice(bytes);
    }

    /// Like [`Writer::append`], but writes the buffer whenever it is full.
    pub(crate) async fn write(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while self.buffer.len() + bytes.len() > WRITE_BYTES {
            let (first, rest) = bytes.split_at(WRITE_BYTES.saturating_sub(self.buffer.len()));
            self.append(first);
            self.flush().await?;
            bytes = rest;
        }
        self.append(bytes);
        Ok(())
    }

    pub(crate) async fn flush(&mut self) -> io::Result<()> {
        self.apply_mask();
        self.stream.write_all(&self.buffer).await?;
        self.buffer.clear();
        self.masked = 0;
        self.stream.flush().await
    }

    fn apply_mask(&mut self) {
        let mask = self.mask;
        let (words, rest) = self.buffer[self.masked..].as_chunks_mut();
        for word in words {
            *word = xor(*word, mask);
        }
        for (byte, mask) in rest.iter_mut().zip(mask) {
            *byte ^= mask;
        }
        self.mask.rotate_left(rest.len());
        self.masked = self.buffer.len();
    }
}

fn xor(word: [u8; 4], mask: [u8; 4]) -> [u8; 4] {
    (u32::from_ne_bytes(word) ^ u32::from_ne_bytes(mask)).to_ne_bytes()
}
