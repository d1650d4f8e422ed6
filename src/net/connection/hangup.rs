//! Handles a client that closes its connection, or only its sending side, while requests are
//! pending. A connection that backpressure keeps from reading would not see the EOF, and its long
//! polls would take messages for a client that has left. The core's [`HangupWatcher`] reports it.

use std::io;
use std::rc::Rc;

use super::{BlockedOn, ConnectionTask, Disconnected};
use crate::HttpService;
use crate::deadline::ConnectionKey;
use crate::handle::Hangup;
use crate::registry::Shared;
use queen_runtime::{self as runtime, HangupWatcher};
use queen_types::limits::UNBUDGETED_BYTES;

impl<S: HttpService> ConnectionTask<S> {
    /// Whether to read during a wait for a response. After EOF the socket stays readable, so polling
    /// it would spin.
    ///
    /// A little input is read behind a held request, because the watcher cannot see a `close_notify`.
    /// At shutdown that would let a client keep its pipeline from ever ending.
    pub(super) fn may_read(&self, blocked_on: BlockedOn) -> bool {
        match blocked_on {
            BlockedOn::Input => !self.half_closed,
            BlockedOn::Output => false,
            BlockedOn::Order => {
                self.handle.hangup.get() != Hangup::Received
                    && self.input.unread().len() < UNBUDGETED_BYTES
                    && !self.core.is_stopping()
            }
        }
    }

    /// Handles an EOF while requests are pending. If one is held, the EOF is read again after it.
    pub(super) fn handle_eof(&mut self, has_parked: bool) -> Result<(), Disconnected> {
        self.handle.hangup.set(Hangup::Received);
        if has_parked {
            return self.abandon_responses();
        }
        if !self.order.is_held() {
            self.half_closed = true;
            self.reject_if_malformed();
            self.handle.outbox.borrow_mut().seal();
        }
        self.end_long_polls();
        Ok(())
    }

    /// Gives up on responding, because a request gets no response. If a hangup is the cause, the
    /// writes that are held behind it still run. Otherwise the connection ends.
    pub(super) fn abandon_responses(&mut self) -> Result<(), Disconnected> {
        if !self.order.is_held() || self.handle.hangup.get() != Hangup::Received {
            return Err(Disconnected);
        }
        self.cancel_unfinished();
        self.handle.outbox.borrow_mut().reopen();
        self.order.mute();
        Ok(())
    }

    /// Ends the connection, unless the client has closed it behind held requests. Its writes then
    /// still run, as they would have without the wait.
    pub(super) fn handle_socket_error(&mut self, error: &io::Error) -> Result<(), Disconnected> {
        let has_closed =
            matches!(error.kind(), io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset);
        if !has_closed || !self.order.is_held() || self.handle.expired.get().is_some() {
            return Err(Disconnected);
        }
        self.handle.hangup.set(Hangup::Received);
        self.order.mute();
        Ok(())
    }

    /// Requeues the messages of unsent responses, and cancels the pending requests.
    pub(super) fn cancel_unfinished(&self) {
        let unfinished = self.handle.outbox.borrow_mut().tear_down();
        for delivery in unfinished.deliveries {
            self.core.service().requeue(delivery);
        }
        for request in unfinished.pending {
            self.core.cancel(self.handle.request_id(request));
        }
    }

    /// Called before each wait during which the socket is not read. After a hangup, the unread
    /// requests are still served, because the client may only have closed its sending side.
    ///
    /// Returns whether it may have ended requests.
    pub(super) fn check_hangup(&mut self) -> Result<bool, Disconnected> {
        match self.handle.hangup.get() {
            Hangup::Unwatched => match self.watch() {
                Ok(()) => self.handle.hangup.set(Hangup::Watched),
                Err(error) => tracing::debug!(%error, "cannot watch a connection for a hangup"),
            },
            Hangup::Watched => {}
            Hangup::Received if self.handle.outbox.borrow().has_parked() => {
                return self.abandon_responses().map(|()| true);
            }
            Hangup::Received => return Ok(self.end_long_polls()),
        }
        Ok(false)
    }

    /// Asks the service, once per request, to finish the pending requests without long-polling.
    /// Returns whether there were any new ones.
    fn end_long_polls(&mut self) -> bool {
        self.order.on_hangup();
        let outstanding = self.handle.outbox.borrow().outstanding();
        let requests = outstanding.start.max(self.half_closed_requests)..outstanding.end;
        self.half_closed_requests = outstanding.end;
        for request in requests.clone() {
            // The previous callback may have completed this request too.
            let is_pending = self.handle.outbox.borrow().is_pending(request);
            if is_pending {
                self.core.service().on_half_close(self.handle.request_id(request));
            }
        }
        !requests.is_empty()
    }

    fn watch(&self) -> io::Result<()> {
        let watcher = match self.core.hangups.get() {
            Some(watcher) => watcher,
            None => {
                let watcher = Rc::new(HangupWatcher::new()?);
                runtime::spawn(report_hangups(Rc::clone(&self.core), Rc::clone(&watcher)));
                self.core.hangups.get_or_init(|| watcher)
            }
        };
        watcher.watch(&self.handle.stream, token_of(self.handle.key))
    }
}

/// The slot in the low half, and the low bits of the generation in the high half.
fn token_of(key: ConnectionKey) -> u64 {
    (key.generation << 32) | u64::from(key.slot)
}

async fn report_hangups<S: HttpService>(core: Rc<Shared<S>>, watcher: Rc<HangupWatcher>) {
    loop {
        for token in watcher.next().await {
            if let Some(handle) = core.handles.borrow().get(token as u32 as usize)
                && token_of(handle.key) == token
            {
                handle.hangup.set(Hangup::Received);
                handle.wake.notify();
            }
        }
        runtime::yield_now().await;
    }
}
