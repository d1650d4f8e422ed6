//! The limits on the WebSocket of an end user: the rate of its input, and its part of the budgets.

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::time::Duration;

use super::{CLOSE_TICKS, CloseReason, WebSocket};
use queen_runtime::{self as runtime, PeerState};
use queen_types::limits::UNBUDGETED_BYTES;
use queen_types::{UserAccount, UserCharge, UserResource};

/// Long enough that waiting sessions cost almost no CPU time.
pub(super) const PAUSE_INTERVAL: Duration = Duration::from_millis(250);

/// The output that a user may have beyond its share, on sockets that accept it without waiting.
const OVERDRAFT_BYTES: u64 = 128 * 1024;

#[derive(Debug)]
pub(super) struct EndUser {
    pub(super) account: Arc<UserAccount>,
    output: RefCell<UserCharge>,
    /// The output has grown beyond the limit of all end users.
    is_overdrawn: Cell<bool>,
}

impl<D> WebSocket<D> {
    /// Charges further input and output to an end user.
    pub fn set_end_user(&self, account: &Arc<UserAccount>) {
        self.end_user.get_or_init(|| {
            Box::new(EndUser {
                account: Arc::clone(account),
                output: RefCell::new(UserCharge::new(account, UserResource::Output)),
                is_overdrawn: Cell::new(false),
            })
        });
        self.outbox.borrow_mut().set_end_user();
        self.response_bytes_max.set(UNBUDGETED_BYTES);
    }

    #[inline]
    pub fn end_user(&self) -> Option<&Arc<UserAccount>> {
        self.end_user.get().map(|user| &user.account)
    }

    /// Whether this is an end user whose input must wait.
    #[inline]
    pub fn is_over_rate(&self) -> bool {
        self.end_user().is_some_and(|account| account.is_over_rate(runtime::now()))
    }

    /// Waits until [`Self::is_over_rate`] is false. Returns `false` if the connection ends first.
    ///
    /// A client's FIN is behind its unread input. But [`Self::tick`] sends pings meanwhile, to
    /// which a closed socket responds with a reset.
    pub async fn wait_for_rate(&self) -> bool {
        while self.is_over_rate() {
            if self.is_closing() || self.is_disconnected() {
                return false;
            }
            self.excuse_silence();
            runtime::sleep(PAUSE_INTERVAL).await;
        }
        true
    }

    /// Gives a client whose input is not being read the time to receive the close frame.
    pub(super) async fn wait_for_close(&self) {
        while self.closing_ticks.get().is_some_and(|ticks| ticks < CLOSE_TICKS)
            && !self.is_disconnected()
        {
            runtime::sleep(PAUSE_INTERVAL).await;
        }
    }

    fn is_disconnected(&self) -> bool {
        self.stream.peer_state() == PeerState::Disconnected
    }

    /// Charges an end user for `bytes` of decoded input that is about to wait.
    ///
    /// # Errors
    /// End users have no room for it.
    pub fn hold_user_input(&self, bytes: usize) -> Result<Option<UserCharge>, CloseReason> {
        let Some(account) = self.end_user().filter(|_| bytes > UNBUDGETED_BYTES) else {
            return Ok(None);
        };
        let mut charge = UserCharge::new(account, UserResource::Input);
        charge.try_add(bytes as u64).map_err(|_| CloseReason::BUDGET_FULL)?;
        Ok(Some(charge))
    }

    /// Whether `bytes` more fit an end user's share of the output. Always true for other clients.
    #[inline]
    pub fn fits_user_share(&self, bytes: usize) -> bool {
        self.end_user().is_none_or(|account| account.fits(UserResource::Output, bytes as u64))
    }

    /// Like [`Self::fits_user_share`], but a client that keeps up with its output may exceed that
    /// share. Users that do not read thus cannot keep small replies from those that do.
    #[inline]
    pub fn fits_user_share_or_overdraft(&self, bytes: usize) -> bool {
        self.end_user().is_none_or(|account| {
            self.fits_overdraft(account, bytes) || self.fits_user_share(bytes)
        })
    }

    #[cold]
    fn fits_overdraft(&self, account: &UserAccount, bytes: usize) -> bool {
        let outbox = self.outbox.borrow();
        let is_small = account.held(UserResource::Output) + bytes as u64 <= OVERDRAFT_BYTES;
        outbox.unsent_bytes() + bytes <= UNBUDGETED_BYTES || (is_small && !outbox.is_blocked())
    }

    /// Whether this is an end user that has no room for `bytes` even while no user has any output.
    pub fn is_too_large_for_user(&self, bytes: usize) -> bool {
        bytes as u64 > OVERDRAFT_BYTES
            && self
                .end_user()
                .is_some_and(|it| !it.can_ever_fit(UserResource::Output, bytes as u64))
    }

    /// Updates an end user's charge, after output has been queued or written.
    pub fn charge_user_output(&self) {
        let Some(user) = self.end_user.get() else {
            return;
        };
        let bytes = self.outbox.borrow().charged_bytes() as u64;
        let has_grown = bytes > user.output.borrow().amount();
        user.output.borrow_mut().set(bytes);
        let is_exhausted = bytes > 0 && user.account.is_exhausted(UserResource::Output);
        user.is_overdrawn.update(|was_overdrawn| is_exhausted && (was_overdrawn || has_grown));
        if self.outbox.borrow().is_blocked() {
            self.reset_if_overdrawn();
        }
    }

    /// Ends the connection of an end user whose output must wait, if there is no memory for that.
    /// A close frame would wait too.
    pub(super) fn reset_if_overdrawn(&self) {
        if self.end_user.get().is_some_and(|user| user.is_overdrawn.take()) {
            self.reset();
            self.discard_output();
        }
    }
}
