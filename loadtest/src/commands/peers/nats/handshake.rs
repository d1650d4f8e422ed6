//! NATS connection setup. Core NATS drops messages that have no subscriber, so publishes are
//! buffered until the server has confirmed every subscription.

use super::wire::{self, Frame};
use queen_loadtest::run::Step;

#[derive(Clone, Debug)]
pub(super) struct Handshake {
    /// Number of subscriber connections. Publishers have the indexes after them.
    subscribers: usize,
    /// Subscribers confirmed by a `PONG`.
    confirmed: usize,
    publishers: Vec<Publisher>,
}

#[derive(Clone, Debug)]
enum Publisher {
    Closed,
    /// Buffers publishes until all subscribers are confirmed.
    Waiting(Vec<u8>),
    Open,
}

/// The `PONG` for the final `PING` confirms that the server has processed the subscription.
fn open(out: &mut Vec<u8>, subscribe: impl FnOnce(&mut Vec<u8>)) {
    wire::connect(out);
    subscribe(out);
    wire::ping(out);
}

impl Handshake {
    pub(super) fn new(subscribers: usize, publishers: usize) -> Handshake {
        Handshake { subscribers, confirmed: 0, publishers: vec![Publisher::Closed; publishers] }
    }

    pub(super) fn connect_subscriber(out: &mut Vec<u8>, subscribe: impl FnOnce(&mut Vec<u8>)) {
        open(out, subscribe);
    }

    /// Sends or buffers a publish. The first call for a connection starts its handshake, in which
    /// `subscribe` may add a reply subscription.
    pub(super) fn send(
        &mut self,
        connection: usize,
        request: &[u8],
        out: &mut Vec<u8>,
        subscribe: impl FnOnce(&mut Vec<u8>),
    ) {
        let publisher = &mut self.publishers[connection - self.subscribers];
        match publisher {
            Publisher::Open => out.extend_from_slice(request),
            Publisher::Waiting(waiting) => waiting.extend_from_slice(request),
            Publisher::Closed => {
                open(out, subscribe);
                *publisher = Publisher::Waiting(request.to_vec());
            }
        }
    }

    /// Handles a control frame.
    pub(super) fn on_frame(
        &mut self,
        connection: usize,
        frame: &Frame<'_>,
        out: &mut Vec<u8>,
    ) -> Step {
        match frame {
            Frame::Ping => wire::pong(out),
            Frame::Pong => self.on_pong(connection, out),
            Frame::Info(_) | Frame::Ok => {}
            Frame::Error(_) | Frame::Message(_) => return Step::Fatal,
        }
        Step::Continued
    }

    fn on_pong(&mut self, connection: usize, out: &mut Vec<u8>) {
        let Some(publisher) = connection.checked_sub(self.subscribers) else {
            self.confirmed += 1;
            return;
        };
        if self.confirmed < self.subscribers {
            // Keep pinging until all subscribers are confirmed.
            return wire::ping(out);
        }
        let before = std::mem::replace(&mut self.publishers[publisher], Publisher::Open);
        if let Publisher::Waiting(waiting) = before {
            out.extend_from_slice(&waiting);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn publishes_wait_for_subscribers() {
        let mut handshake = Handshake::new(2, 1);
        let mut out = Vec::new();
        handshake.send(2, b"PUB a 0\r\n\r\n", &mut out, |_| {});
        assert!(out.starts_with(b"CONNECT ") && out.ends_with(b"PING\r\n"));
        out.clear();
        handshake.on_frame(0, &Frame::Pong, &mut out);
        handshake.on_frame(2, &Frame::Pong, &mut out);
        assert_eq!(out, b"PING\r\n");
        out.clear();
        handshake.send(2, b"PUB b 0\r\n\r\n", &mut out, |_| {});
        handshake.on_frame(1, &Frame::Pong, &mut out);
        assert!(out.is_empty());
        handshake.on_frame(2, &Frame::Pong, &mut out);
        assert_eq!(out, b"PUB a 0\r\n\r\nPUB b 0\r\n\r\n");
        handshake.send(2, b"PUB c 0\r\n\r\n", &mut out, |_| {});
        assert!(out.ends_with(b"PUB c 0\r\n\r\n"));
    }
}
