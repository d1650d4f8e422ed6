//! A subscriber that reads Server-Sent Events.

use std::io::{self, BufRead, BufReader, Chain, Cursor, Read};
use std::net::TcpStream;

use queen_runtime::BlockingStream;
use serde_json::Value;

use super::{Client, Response};

pub const SUBSCRIBE_PATH: &str = "/api/v1/ephemeral/subscribe";

#[derive(Clone, Debug, PartialEq)]
pub enum Event {
    Gap,
    /// The data of an unnamed event.
    Message(Value),
    Error(Value),
    Comment,
}

pub struct EventStream {
    pub head: Response,
    input: BufReader<Chain<Cursor<Vec<u8>>, BlockingStream>>,
}

impl EventStream {
    /// Subscribes, and waits for the first gap.
    #[track_caller]
    pub fn open(mut client: Client, query: &str) -> EventStream {
        client.send("GET", &format!("{SUBSCRIBE_PATH}?{query}"), None);
        EventStream::start(client)
    }

    /// Like [`Self::open`], for a request that has been sent.
    #[track_caller]
    pub fn start(mut client: Client) -> EventStream {
        let head = client.read_head().expect("a response");
        assert_eq!((head.status, head.header("content-type")), (200, Some("text/event-stream")));
        let (socket, received) = client.into_parts();
        let mut stream =
            EventStream { head, input: BufReader::new(Cursor::new(received).chain(socket)) };
        assert_eq!(stream.event(), Event::Gap);
        stream
    }

    pub fn socket(&self) -> &TcpStream {
        &self.input.get_ref().get_ref().1.socket
    }

    /// Returns the text of the next event or comment, which is empty after the last chunk.
    pub fn read_text(&mut self) -> io::Result<String> {
        let mut text = String::new();
        if self.head.header("transfer-encoding").is_none() {
            while !text.ends_with("\n\n") && self.input.read_line(&mut text)? > 0 {}
            return Ok(text);
        }
        self.input.read_line(&mut text)?;
        let size = usize::from_str_radix(text.trim_end(), 16).map_err(io::Error::other)?;
        let mut chunk = vec![0; size + 2];
        self.input.read_exact(&mut chunk)?;
        assert_eq!(chunk.split_off(size), b"\r\n");
        Ok(String::from_utf8(chunk).expect("UTF-8"))
    }

    #[track_caller]
    pub fn event_or_comment(&mut self) -> Event {
        let text = self.read_text().expect("an event");
        let lines = Vec::from_iter(text.split(['\n', '\r']));
        let data = |line: &str| {
            serde_json::from_str(line.strip_prefix("data: ").expect("data")).expect("JSON")
        };
        match lines[..] {
            [": keep-alive", "", ""] => Event::Comment,
            ["event: gap", "data: {}", "", ""] => Event::Gap,
            ["event: error", line, "", ""] => Event::Error(data(line)),
            [line, "", ""] => Event::Message(data(line)),
            _ => panic!("not an event: {text:.300?}"),
        }
    }

    /// Skips comments, for up to a minute.
    #[track_caller]
    pub fn event(&mut self) -> Event {
        let mut events = (0..6).map(|_| self.event_or_comment());
        events.find(|event| *event != Event::Comment).expect("only comments have arrived")
    }

    /// Returns the payload of the next event, which must be a message.
    #[track_caller]
    pub fn payload(&mut self) -> Value {
        match self.event() {
            Event::Message(mut data) => data["payload"].take(),
            other => panic!("not a message: {other:?}"),
        }
    }

    /// Expects an error, after any gaps, and then the end of the body and of the connection.
    #[track_caller]
    pub fn expect_error(mut self, code: &str) -> Value {
        let last = std::iter::repeat_with(|| self.event()).find(|event| *event != Event::Gap);
        let Some(Event::Error(error)) = last else { panic!("not an error: {last:?}") };
        assert_eq!(error["code"], code, "{error}");
        assert_eq!(self.read_text().expect("the last chunk"), "");
        assert!(!self.input.read(&mut [0]).is_ok_and(|count| count > 0));
        error
    }
}
