//! Writes the output of a session as Server-Sent Events, instead of WebSocket frames.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use crate::request::event_stream::KEEP_ALIVE_INTERVAL;
use queen_http::ResponseStyle;
use queen_messaging::UnsentCall;
use queen_messaging::api::subscribe::{Encoder, Event};
use queen_net::websocket::{CloseReason, WebSocket};
use queen_runtime as runtime;
use queen_types::limits::UNBUDGETED_BYTES;
use queen_types::{MonoTime, RequestError};

pub(super) struct EventWriter {
    socket: Rc<WebSocket<UnsentCall>>,
    encoder: RefCell<Encoder>,
    last_output_at: Cell<MonoTime>,
    /// The unsent output at the last tick, or 0 if more has been queued since.
    stalled_bytes: Cell<usize>,
}

impl EventWriter {
    pub(super) fn new(socket: &Rc<WebSocket<UnsentCall>>, style: ResponseStyle) -> EventWriter {
        EventWriter {
            socket: Rc::clone(socket),
            encoder: RefCell::new(Encoder::new(style)),
            last_output_at: Cell::new(runtime::now()),
            stalled_bytes: Cell::new(0),
        }
    }

    /// Queues an event, and returns its size. The caller must flush it, and then call
    /// [`Self::record_output`].
    pub(super) fn queue(&self, event: Event<'_>) -> usize {
        let before = self.socket.unsent_bytes();
        let mut encoder = self.encoder.borrow_mut();
        match event {
            Event::Message(message) if message.payload.len() > UNBUDGETED_BYTES => {
                for part in encoder.split_message(message, |bytes| self.socket.charge_shared(bytes))
                {
                    self.socket.queue_shared(part);
                }
            }
            _ => self.socket.queue_unframed(|out| encoder.write(event, out)),
        }
        self.socket.unsent_bytes() - before
    }

    /// Postpones the next comment, and restarts the check for a stall.
    pub(super) fn record_output(&self, now: MonoTime) {
        self.last_output_at.set(now);
        self.stalled_bytes.set(0);
    }

    /// Queues an event for the writing task. An error is the last output.
    pub(super) fn send(&self, event: Event<'_>) {
        if self.socket.is_closing() {
            return;
        }
        self.queue(event);
        self.record_output(runtime::now());
        self.socket.output.notify();
        if let Event::Error(_) = event {
            self.socket.close_unframed();
        }
    }

    /// Ends the stream. Unless the client has left or has had an error, `reason` becomes one.
    pub(super) fn close(&self, reason: CloseReason) {
        if reason != CloseReason::NORMAL {
            self.send(Event::Error(&RequestError::Unavailable { text: reason.text }.into()));
        }
        self.socket.close_unframed();
    }

    /// Sends a comment if one is due, and resets a stalled stream if the response budget is short.
    /// See [`WebSocket::tick`] for the rest.
    pub(super) fn tick(&self) -> Result<(), CloseReason> {
        self.socket.tick_unframed()?;
        let held_bytes = self.socket.held_bytes();
        let is_stalled = self.stalled_bytes.replace(held_bytes) == held_bytes && held_bytes > 0;
        // The large messages of all other subscribers would wait until its write times out.
        if is_stalled && !self.socket.allows_deferrable(held_bytes) {
            self.socket.reset();
            return Err(CloseReason::UNRESPONSIVE);
        }
        let is_quiet = runtime::now().since(self.last_output_at.get()) >= KEEP_ALIVE_INTERVAL;
        if is_quiet && held_bytes == 0 {
            self.send(Event::Comment);
        }
        Ok(())
    }
}
