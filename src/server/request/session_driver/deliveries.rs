//! Writes the messages of subscribers to their sessions.
//!
//! One task per core does this for all sessions, so a delivery wakes no task of its own. A session
//! whose socket is full leaves the rest to its writing task, and gets no further turn until that
//! has caught up.

use std::cell::Cell;
use std::time::Duration;

use super::event_writer::EventWriter;
use super::{SessionDriver, Sessions};
use crate::request::handler::RequestHandler;
use queen_messaging::api::session::data::{self, Encoded};
use queen_messaging::api::subscribe::Event;
use queen_messaging::{Messaging, Published, Sink};
use queen_runtime as runtime;
use queen_types::MonoTime;
use queen_types::limits::UNBUDGETED_BYTES;

/// The output of one turn of a session, and while the response budget is short.
const TURN_BYTES: usize = 32 * 1024;
const SHORT_TURN_BYTES: usize = 2 * 1024;

/// The task yields after this much work. A write counts as [`WRITE_BYTES`], so a step has at most 12.
/// A call waits for part of a step each time that it reaches a shard, which is up to five times.
const STEP_BYTES: usize = 12 * WRITE_BYTES;
const WRITE_BYTES: usize = 8 * 1024;

/// The response budget is polled, because other cores can free space in it.
const BUDGET_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The part of a session's output that must be written before its turn ends.
#[derive(Default)]
pub(super) struct UnfinishedTurn(Cell<Option<usize>>);

impl UnfinishedTurn {
    /// Counts a write, which is empty if there was no output. Returns whether the turn has ended.
    pub(super) fn count(&self, written_bytes: usize) -> bool {
        let Some(bytes) = self.0.take() else {
            return false;
        };
        self.0.set(bytes.checked_sub(written_bytes).filter(|_| written_bytes > 0));
        self.0.get().is_none()
    }
}

/// Collects the frames of one turn in a session's socket.
struct Turn<'a> {
    driver: &'a SessionDriver,
    now: MonoTime,
    bytes: usize,
    messages: u32,
    /// The next message is large, and the response budget or an end user has no room for it.
    lacks_memory: bool,
}

impl<'a> Turn<'a> {
    fn new(driver: &'a SessionDriver, now: MonoTime) -> Turn<'a> {
        Turn { driver, now, bytes: 0, messages: 0, lacks_memory: false }
    }

    /// Counts a message, unless there is no room for it. `is_charged` is asked only for a large one.
    #[inline(always)]
    fn admit(&mut self, message: &Published, is_charged: impl FnOnce() -> bool) -> bool {
        let bytes = message.payload.len();
        if self.is_full() {
            return false;
        }
        if bytes > UNBUDGETED_BYTES
            && !is_charged()
            && !(self.driver.socket.allows_deferrable(bytes)
                && self.driver.socket.fits_user_share_or_overdraft(bytes)
                && self.driver.session.borrow_mut().count_output().is_ok())
        {
            self.lacks_memory |= !self.is_too_large(message);
            return false;
        }
        self.messages += 1;
        true
    }

    #[inline]
    fn send(&mut self, Encoded { header, name, body }: Encoded<'_>) {
        self.bytes += header.len() + name.len() + body.len();
        self.driver.socket.queue_binary(&header, name, body, None);
    }
}

impl Sink for Turn<'_> {
    #[inline]
    fn is_full(&self) -> bool {
        let socket = &self.driver.socket;
        let has_room =
            || socket.allows_deferrable(TURN_BYTES) && socket.fits_user_share(2 * TURN_BYTES);
        self.bytes >= TURN_BYTES || (self.bytes >= SHORT_TURN_BYTES && !has_room())
    }

    #[inline]
    fn send_message(&mut self, id: u32, message: &Published) -> bool {
        if !self.admit(message, || false) {
            return false;
        }
        let Published { subject, payload, expires_at, .. } = message;
        self.send(data::message(id, subject.as_deref(), payload, *expires_at, self.now));
        true
    }

    fn is_too_large(&self, message: &Published) -> bool {
        self.driver.socket.is_too_large_for_user(message.payload.len())
    }

    fn send_gap(&mut self, id: u32) {
        self.send(data::gap(id));
    }
}

/// A turn whose output is Server-Sent Events.
struct EventTurn<'a> {
    turn: Turn<'a>,
    events: &'a EventWriter,
}

impl<'a> EventTurn<'a> {
    /// Not inlined, to keep the loop that writes frames small.
    #[inline(never)]
    fn run(mut self, messaging: &mut Messaging, now: MonoTime, slot: u32) -> Turn<'a> {
        messaging.deliver(now, slot, &mut self);
        if self.turn.bytes > 0 {
            self.events.record_output(now);
            self.turn.driver.session.borrow().refill_stream(messaging, now, self.turn.messages);
        }
        self.turn
    }
}

impl Sink for EventTurn<'_> {
    fn is_full(&self) -> bool {
        self.turn.is_full()
    }

    fn send_message(&mut self, _id: u32, message: &Published) -> bool {
        if !self.turn.admit(message, || message.has_event_payload()) {
            return false;
        }
        self.turn.bytes += self.events.queue(Event::Message(message));
        true
    }

    fn is_too_large(&self, message: &Published) -> bool {
        self.turn.is_too_large(message)
    }

    fn send_gap(&mut self, _id: u32) {
        self.turn.bytes += self.events.queue(Event::Gap);
    }
}

impl Sessions {
    /// Runs for as long as the core.
    pub(crate) async fn deliver(&self, handler: &RequestHandler) {
        loop {
            self.has_turns.notified().await;
            self.take_turns(handler);
            // This notifies the task again if turns are left.
            handler.with_core(|_, _| ());
            runtime::yield_now().await;
        }
    }

    fn take_turns(&self, handler: &RequestHandler) {
        let mut core = handler.event_loop.core_mut();
        let messaging = core.messaging();
        let all = self.all.borrow();
        let now = runtime::now();
        let mut postponed = Vec::new();
        let mut work_bytes = 0;
        while work_bytes < STEP_BYTES
            && let Some(slot) = messaging.begin_turn(now)
        {
            let driver @ SessionDriver { socket, unfinished_turn, session, .. } =
                &*all[slot as usize];
            let mut turn = Turn::new(driver, now);
            match &driver.events {
                None => messaging.deliver(now, slot, &mut turn),
                Some(events) => turn = EventTurn { turn, events }.run(messaging, now, slot),
            }
            work_bytes += WRITE_BYTES + turn.bytes;
            let is_flushed = socket.try_flush();
            if socket.end_user().is_some() {
                let mut session = session.borrow_mut();
                session.count_deliveries(turn.messages);
                _ = session.count_output();
            }
            if !is_flushed {
                unfinished_turn.0.set(Some(socket.unsent_bytes()));
                socket.output.notify();
            } else if turn.lacks_memory {
                postponed.push(slot);
            } else {
                messaging.end_turn(now, slot);
            }
        }
        if !postponed.is_empty() {
            let connections = handler.connections.clone();
            runtime::spawn(async move {
                runtime::sleep(BUDGET_POLL_INTERVAL).await;
                connections.service().with_messaging(|messaging, now| {
                    postponed.into_iter().for_each(|slot| messaging.end_turn(now, slot));
                });
            });
        }
    }
}
