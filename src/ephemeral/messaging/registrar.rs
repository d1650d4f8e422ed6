//! Keeps the members of one shard's sessions registered with the owners of their queues.
//!
//! A registration ends when its queue moves or its link fails, and is then repeated. Each attempt
//! has a new serial number, so that late messages for an earlier one can be recognized.

use std::sync::Arc;

use super::message::{Departure, MemberAddress, Message, Registration, SessionMember, ToHome};
use super::router::Router;
use crate::types::{Member, QueueAddress, Route};
use queen_types::{MemberNumber, MonoTime};

const RETRY_MS_MIN: u64 = 5;
const RETRY_MS_MAX: u64 = 160;

/// What one member's shard knows about its registration.
#[derive(Debug)]
pub(super) struct Membership {
    pub(super) queue: Arc<QueueAddress>,
    pub(super) member: Arc<Member>,
    /// `None` while the member waits for its next attempt, and after it has ended.
    pub(super) current: Option<Attempt>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Attempt {
    pub(super) serial: u64,
    pub(super) home: Route,
    owner: Option<MemberNumber>,
}

impl Membership {
    pub(super) fn is_current(&self, serial: u64) -> bool {
        self.current.is_some_and(|attempt| attempt.serial == serial)
    }

    /// Whether the queue has another owner than the one of the current attempt.
    pub(super) fn has_moved(&self, router: &Router) -> bool {
        self.current.is_some_and(|attempt| attempt.owner != router.remote_owner(&self.queue))
    }

    /// Sends a message about the current attempt, if there is one.
    pub(super) fn tell_home(
        &self,
        router: &mut Router,
        message: impl FnOnce(Registration) -> ToHome,
    ) {
        if let Some(Attempt { serial, home, .. }) = self.current {
            let message = message(Registration { member: self.member.id, serial });
            router.send(home, Message::Home(Arc::clone(&self.queue), message));
        }
    }

    pub(super) fn unregister(&self, router: &mut Router, departure: Departure) {
        self.tell_home(router, |registration| ToHome::Unregister { registration, departure });
    }
}

/// Starts attempts, and schedules those that must wait.
#[derive(Debug)]
pub(super) struct Registrar {
    last_serial: u64,
    /// The members without an attempt. Some may have ended since.
    delayed: Vec<SessionMember>,
    pub(super) retry_at: MonoTime,
    last_retry: MonoTime,
    backoff_ms: u64,
}

impl Default for Registrar {
    fn default() -> Registrar {
        Registrar {
            last_serial: 0,
            delayed: Vec::new(),
            retry_at: MonoTime::NEVER,
            last_retry: MonoTime::ZERO,
            backoff_ms: RETRY_MS_MIN,
        }
    }
}

impl Registrar {
    /// Begins an attempt, for which the caller must send the registration. Returns `None`, and
    /// delays the member, if its queue's owner is unreachable.
    pub(super) fn begin(
        &mut self,
        router: &Router,
        now: MonoTime,
        member: SessionMember,
        membership: &mut Membership,
    ) -> Option<MemberAddress> {
        let owner = router.remote_owner(&membership.queue);
        let Ok(home) = router.to_home(&membership.queue, owner) else {
            self.delay(now, member, membership);
            return None;
        };
        self.last_serial += 1;
        membership.current = Some(Attempt { serial: self.last_serial, home, owner });
        Some(MemberAddress { member, serial: self.last_serial })
    }

    /// Ends the member's attempt, and schedules another. The delay doubles while attempts keep
    /// failing.
    pub(super) fn delay(
        &mut self,
        now: MonoTime,
        member: SessionMember,
        membership: &mut Membership,
    ) {
        membership.current = None;
        self.delayed.push(member);
        if self.retry_at == MonoTime::NEVER {
            let is_repeated = now < self.last_retry.after_ms(RETRY_MS_MAX);
            let doubled_ms = if is_repeated { 2 * self.backoff_ms } else { 0 };
            self.backoff_ms = doubled_ms.clamp(RETRY_MS_MIN, RETRY_MS_MAX);
            self.retry_at = now.after_ms(self.backoff_ms);
        }
    }

    /// Takes the delayed members, each of which needs [`Self::begin`] unless it has ended.
    pub(super) fn take_delayed(&mut self, now: MonoTime) -> Vec<SessionMember> {
        self.retry_at = MonoTime::NEVER;
        self.last_retry = now;
        std::mem::take(&mut self.delayed)
    }
}
