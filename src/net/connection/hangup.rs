//! Handles a client that closes its connection, or only its sending side, while requests are
//! pending. A connection that backpressure keeps from reading would not see the EOF, and its long
//! polls would take messages for a client that has left. The core's [`HangupWatcher`] reports it.

use std::io;
use std::rc::Rc;

use super::{ConnectionTask, Disconnected};
use crate::HttpService;
use crate::deadline::ConnectionKey;
use crate::handle::Hangup;
use crate::registry::Shared;
use queen_runtime::{self as runtime, HangupWatcher};

impl<S: HttpService> ConnectionTask<S> {
    /// Called before each wait during which the socket is not read. After a hangup, the unread
    /// requests are still served, because the client may only have closed its sending side.
    ///
    /// Returns whether it has passed requests to the service, which may have completed them.
    pub(super) fn check_hangup(&mut self) -> Result<bool, Disconnected> {
        match self.handle.hangup.get() {
            Hangup::Unwatched => match self.watch() {
                Ok(()) => self.handle.hangup.set(Hangup::Watched),
                Err(error) => tracing::debug!(%error, "cannot watch a connection for a hangup"),
            },
            Hangup::Watched => {}
            Hangup::Received if self.handle.outbox.borrow().has_parked() => {
                return Err(Disconnected);
            }
            Hangup::Received => return Ok(self.end_long_polls()),
        }
        Ok(false)
    }

    /// Asks the service, once per request, to finish the pending requests without long-polling.
    /// Returns whether there were any new ones.
    pub(super) fn end_long_polls(&mut self) -> bool {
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
