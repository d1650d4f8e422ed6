//! Minimal publish/subscribe clients for sessions, NATS and Redis. No other Rust code in bench/
//! writes session frames.
//!
//! They share the socket and buffer code, parse in place, and decode each payload once.

use std::collections::VecDeque;
use std::io::Write;

use serde::Deserialize;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::{Payload, Result};

const API: &str = "/api/v1/ephemeral";
/// A session's subscriber starts with twice this credit, and returns it in steps of this size.
const CREDIT_STEP: u32 = 256;
const WEBSOCKET_TEXT: u8 = 0x81;
const WEBSOCKET_BINARY: u8 = 0x82;
const WEBSOCKET_PING: u8 = 0x89;
const WEBSOCKET_PONG: u8 = 0x8a;
/// The data frames of docs/reference/sessions.md.
const HEADER_BYTES: usize = 24;
const REPLY: u8 = 2;
const CREDIT: u8 = 8;
const PUBLISH: u8 = 9;
const MESSAGE: u8 = 10;
const JSON_FLAG: u8 = 1;

#[derive(Clone, Copy)]
enum Protocol {
    Session,
    Nats,
    Redis,
}

pub(crate) enum Event {
    /// A command has succeeded.
    Completed,
    Message(Payload),
}

#[derive(Deserialize)]
struct ControlFrame {
    error: Option<String>,
}

pub(crate) struct Connection {
    protocol: Protocol,
    socket: TcpStream,
    input: Vec<u8>,
    output: Vec<u8>,
    events: VecDeque<Event>,
    used_credit: u32,
}

impl Connection {
    pub(crate) async fn open(url: &str) -> Result<Connection> {
        let (protocol, address) = match url.split_once("://") {
            Some(("ws", address)) => (Protocol::Session, address),
            Some(("nats", address)) => (Protocol::Nats, address),
            Some(("redis", address)) => (Protocol::Redis, address),
            _ => return Err(format!("unsupported URL {url}").into()),
        };
        let socket = TcpStream::connect(address).await?;
        socket.set_nodelay(true)?;
        let mut connection = Connection {
            protocol,
            socket,
            input: Vec::with_capacity(4096),
            output: Vec::new(),
            events: VecDeque::new(),
            used_credit: 0,
        };
        match protocol {
            Protocol::Session => connection.start_session().await?,
            Protocol::Nats => connection.output.extend(b"CONNECT {\"verbose\":false}\r\n"),
            Protocol::Redis => {}
        }
        Ok(connection)
    }

    async fn start_session(&mut self) -> Result<()> {
        write!(
            &mut self.output,
            "GET {API}/session HTTP/1.1\r\nhost: localhost\r\nconnection: upgrade\r\n\
             upgrade: websocket\r\nsec-websocket-version: 13\r\n\
             sec-websocket-key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
        )?;
        let head_end = loop {
            match self.input.windows(4).position(|bytes| bytes == b"\r\n\r\n") {
                Some(position) => break position + 4,
                None => self.transfer().await?,
            }
        };
        if !self.input.starts_with(b"HTTP/1.1 101") {
            return Err(String::from_utf8_lossy(&self.input).into());
        }
        self.input.drain(..head_end);
        self.queue_websocket(WEBSOCKET_TEXT, br#"{"op":"connect","id":0,"version":2}"#);
        self.next().await.map(drop)
    }

    /// Opens a connection with one subscription.
    pub(crate) async fn subscribe(url: &str, topic: &str) -> Result<Connection> {
        let mut connection = Connection::open(url).await?;
        connection.add_subscription(1, topic).await?;
        Ok(connection)
    }

    /// Returns once the server has registered the subscriber. Only subscription 1 gets new credit.
    pub(crate) async fn add_subscription(&mut self, id: u32, topic: &str) -> Result<()> {
        match self.protocol {
            Protocol::Session => {
                let fields = format!(r#""id":{id},"queue":"{topic}","credit":{}"#, 2 * CREDIT_STEP);
                let frame = format!(r#"{{"op":"subscribe",{fields}}}"#);
                self.queue_websocket(WEBSOCKET_TEXT, frame.as_bytes());
            }
            Protocol::Nats => write!(&mut self.output, "SUB {topic} {id}\r\nPING\r\n")?,
            Protocol::Redis => self.queue_redis(&[b"SUBSCRIBE", topic.as_bytes()])?,
        }
        self.next().await.map(drop)
    }

    /// Returns once the server has accepted the message.
    pub(crate) async fn publish(&mut self, topic: &str, payload: &Payload) -> Result<()> {
        let json = String::from_utf8(payload.encode())?;
        match self.protocol {
            Protocol::Session => self.queue_data(PUBLISH, JSON_FLAG, [1, 0, 0], topic, &json),
            Protocol::Nats => {
                write!(&mut self.output, "PUB {topic} {}\r\n{json}\r\nPING\r\n", json.len())?;
            }
            Protocol::Redis => {
                self.queue_redis(&[b"PUBLISH", topic.as_bytes(), json.as_bytes()])?;
            }
        }
        self.next().await.map(drop)
    }

    pub(crate) async fn next(&mut self) -> Result<Event> {
        loop {
            if let Some(event) = self.events.pop_front() {
                return Ok(event);
            }
            let parsed_bytes = match self.protocol {
                Protocol::Session => self.parse_websocket()?,
                Protocol::Nats => self.parse_nats()?,
                Protocol::Redis => self.parse_redis()?,
            };
            match parsed_bytes {
                Some(length) => drop(self.input.drain(..length)),
                None => self.transfer().await?,
            }
        }
    }

    /// Writes the queued output, and reads once.
    async fn transfer(&mut self) -> Result<()> {
        self.socket.write_all(&self.output).await?;
        self.output.clear();
        if self.socket.read_buf(&mut self.input).await? == 0 {
            return Err("the server closed the connection".into());
        }
        Ok(())
    }

    fn queue_websocket(&mut self, kind: u8, body: &[u8]) {
        const MASK: [u8; 4] = [1, 2, 3, 4];
        if body.len() < 126 {
            self.output.extend([kind, 0x80 | body.len() as u8]);
        } else {
            self.output.extend([kind, 0x80 | 126]);
            self.output.extend((body.len() as u16).to_be_bytes());
        }
        self.output.extend(MASK);
        self.output.extend(body.iter().zip(MASK.iter().cycle()).map(|(byte, mask)| byte ^ mask));
    }

    /// `fields` are the frame's id, member and value.
    fn queue_data(&mut self, kind: u8, flags: u8, fields: [u32; 3], name: &str, payload: &str) {
        let mut frame = vec![kind, flags];
        frame.extend((name.len() as u16).to_le_bytes());
        let words = fields.into_iter().chain([0, payload.len() as u32]);
        frame.extend(words.flat_map(u32::to_le_bytes));
        frame.extend_from_slice(name.as_bytes());
        frame.extend_from_slice(payload.as_bytes());
        self.queue_websocket(WEBSOCKET_BINARY, &frame);
    }

    fn queue_redis(&mut self, arguments: &[&[u8]]) -> Result<()> {
        write!(&mut self.output, "*{}\r\n", arguments.len())?;
        for argument in arguments {
            write!(&mut self.output, "${}\r\n", argument.len())?;
            self.output.extend_from_slice(argument);
            self.output.extend_from_slice(b"\r\n");
        }
        Ok(())
    }

    /// Like the other parsers, returns the length of the first message, if it is complete.
    fn parse_websocket(&mut self) -> Result<Option<usize>> {
        let (kind, start, length) = match self.input[..] {
            [kind, length @ 0..=125, ..] => (kind, 2, usize::from(length)),
            [kind, 126, high, low, ..] => (kind, 4, usize::from(u16::from_be_bytes([high, low]))),
            [_, 127..=255, ..] => return Err("unexpected WebSocket frame length".into()),
            _ => return Ok(None),
        };
        let Some(mut body) = self.input.get(start..start + length) else { return Ok(None) };
        match kind {
            WEBSOCKET_TEXT => {
                for ControlFrame { error } in serde_json::from_slice::<Vec<_>>(body)? {
                    self.events.push_back(error.map_or(Ok(Event::Completed), Err)?);
                }
            }
            WEBSOCKET_BINARY => {
                while !body.is_empty() {
                    let event = take_data_frame(&mut body)?;
                    self.used_credit += u32::from(matches!(event, Event::Message(_)));
                    self.events.push_back(event);
                }
            }
            WEBSOCKET_PING => {
                let body = body.to_vec();
                self.queue_websocket(WEBSOCKET_PONG, &body);
            }
            _ => return Err(format!("unexpected WebSocket frame {kind:#x}").into()),
        }
        if self.used_credit >= CREDIT_STEP {
            let credit = std::mem::take(&mut self.used_credit);
            self.queue_data(CREDIT, 0, [0, 1, credit], "", "");
        }
        Ok(Some(start + length))
    }

    /// NATS confirms no command, so each is followed by a `PING`.
    fn parse_nats(&mut self) -> Result<Option<usize>> {
        let mut rest = &self.input[..];
        match take_line(&mut rest) {
            None => return Ok(None),
            Some([b'M', b'S', b'G', ..]) => {
                // The payloads contain no line break.
                let Some(json) = take_line(&mut rest) else { return Ok(None) };
                self.events.push_back(Event::Message(serde_json::from_slice(json)?));
            }
            Some(b"PONG") => self.events.push_back(Event::Completed),
            Some(b"PING") => self.output.extend(b"PONG\r\n"),
            Some([b'I', b'N', b'F', b'O', ..]) => {}
            Some(line) => return Err(String::from_utf8_lossy(line).into()),
        }
        Ok(Some(self.input.len() - rest.len()))
    }

    fn parse_redis(&mut self) -> Result<Option<usize>> {
        let mut rest = &self.input[..];
        let event = match take_line(&mut rest) {
            None => return Ok(None),
            Some([b':', ..]) => Event::Completed,
            Some(b"*3") => match [(); 3].map(|()| take_redis_value(&mut rest)) {
                [Some(b"message"), Some(_), Some(json)] => {
                    Event::Message(serde_json::from_slice(json)?)
                }
                [Some(_), Some(_), Some(_)] => Event::Completed,
                _ => return Ok(None),
            },
            Some(line) => return Err(String::from_utf8_lossy(line).into()),
        };
        self.events.push_back(event);
        Ok(Some(self.input.len() - rest.len()))
    }
}

/// Fails for a gap or a failure. The broker's other frames have no name and no headers here.
fn take_data_frame(input: &mut &[u8]) -> Result<Event> {
    let header = input.split_off(..HEADER_BYTES).ok_or("a frame is cut short")?;
    let payload_bytes = u32::from_le_bytes(header[20..].try_into()?) as usize;
    match header[0] {
        REPLY => Ok(Event::Completed),
        MESSAGE => {
            let json = input.split_off(..payload_bytes).ok_or("a frame is cut short")?;
            Ok(Event::Message(serde_json::from_slice(json)?))
        }
        kind => Err(format!("frame of type {kind}: {}", String::from_utf8_lossy(input)).into()),
    }
}

fn take_line<'a>(input: &mut &'a [u8]) -> Option<&'a [u8]> {
    let end = input.iter().position(|&byte| byte == b'\n')?;
    let line = &input[..end];
    *input = &input[end + 1..];
    line.strip_suffix(b"\r")
}

/// Takes a bulk string or an integer.
fn take_redis_value<'a>(input: &mut &'a [u8]) -> Option<&'a [u8]> {
    let line = take_line(input)?;
    let Some(digits) = line.strip_prefix(b"$") else { return Some(line) };
    let length: usize = str::from_utf8(digits).ok()?.parse().ok()?;
    let (value, rest) = input.split_at_checked(length + 2)?;
    *input = rest;
    Some(&value[..length])
}
