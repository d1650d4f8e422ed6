//! A handle to a long poll that is waiting in the broker.

use std::assert_matches;
use std::io;
use std::time::Duration;

use super::client::{Client, Response};
use super::poll::eventually;
use super::queue::{Message, Queue};

#[derive(Debug)]
pub struct ParkedPop {
    client: Client,
}

impl ParkedPop {
    #[track_caller]
    pub fn start(queue: &Queue, mut client: Client, query: &str) -> ParkedPop {
        let before = queue.waiting();
        let mut pairs = vec!["wait=true"];
        if !query.contains("timeout=") {
            pairs.push("timeout=20000");
        }
        if !query.is_empty() {
            pairs.push(query);
        }
        client.send("GET", &queue.pop_target(&pairs.join("&")), None);
        eventually("the pop is parked", || queue.waiting() > before);
        ParkedPop { client }
    }

    pub fn client(&mut self) -> &mut Client {
        &mut self.client
    }

    pub fn into_client(self) -> Client {
        self.client
    }

    #[track_caller]
    pub fn response(&mut self) -> Response {
        self.client.read()
    }

    #[track_caller]
    pub fn messages(&mut self) -> Vec<Message> {
        Message::all(&self.response())
    }

    /// Waits for exactly one message.
    #[track_caller]
    pub fn message(&mut self) -> Message {
        let mut messages = self.messages();
        assert_eq!(messages.len(), 1, "{messages:?}");
        messages.remove(0)
    }

    /// Asserts that no response arrives within the next 50 ms.
    #[track_caller]
    pub fn assert_waiting(&mut self) {
        self.client.set_read_timeout(Duration::from_millis(50));
        match self.client.try_read() {
            Ok(response) => panic!("unexpected response: {}", response.text()),
            Err(err) => assert_matches!(
                err.kind(),
                io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut,
                "{err}"
            ),
        }
        self.client.set_read_timeout(Duration::from_secs(30));
    }
}
