//! Keeps each subscription registered with the owner of its queue, which counts it as a live
//! consumer even without credit.
//!
//! A *registration* is a pop that takes no messages and stays at the queue's home shard until it is
//! cancelled. Any response means that it has *lapsed*, for example because the queue has moved or a
//! link has failed. It is repeated at the session's next tick, well within the time for which the
//! owner waits for consumers.

use std::rc::Rc;

use hashbrown::HashMap;

use super::Session;
use super::operations::Started;
use queen_ephemeral::types::{Command, Pop};
use queen_net::Service;
use queen_runtime as runtime;
use queen_types::RequestId;

/// Set in the request number of a registration.
pub(super) const REGISTRATION_BIT: u64 = 1 << 62;

/// Registrations that are repeated before the task yields, so that they do not fill a channel.
const REPEATS_STEP_MAX: usize = 128;

#[derive(Default)]
pub(super) struct Registrations {
    /// The request number of each registered subscription. A number is never reused, so a late
    /// response cannot be mistaken for that of a newer registration.
    numbers: HashMap<u64, u64>,
    /// The inverse of `numbers`.
    subscriptions: HashMap<u64, u64>,
    lapsed: Vec<u64>,
    last_number: u64,
}

impl Registrations {
    /// Handles the response to a registration.
    pub(super) fn lapse(&mut self, number: u64) {
        if let Some(subscription) = self.subscriptions.remove(&number) {
            self.numbers.remove(&subscription);
            self.lapsed.push(subscription);
        }
    }

    fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        REGISTRATION_BIT | self.last_number
    }

    /// Returns the number of the new registration, or `None` if the subscription has one.
    fn insert(&mut self, subscription: u64) -> Option<u64> {
        let number = self.next_number();
        self.numbers.try_insert(subscription, number).ok()?;
        self.subscriptions.insert(number, subscription);
        Some(number)
    }

    fn remove(&mut self, subscription: u64) -> Option<u64> {
        let number = self.numbers.remove(&subscription)?;
        self.subscriptions.remove(&number);
        Some(number)
    }
}

impl Session {
    /// Registers a subscription if it is open, and otherwise cancels its registration.
    pub(super) fn update_registration(&self, subscription: u64) {
        let pop = self.subscriptions.borrow().open_pop(subscription);
        let Some(pop) = pop else {
            return self.cancel_registration(subscription);
        };
        let number = self.registrations.borrow_mut().insert(subscription);
        if let Some(number) = number
            && !self.start_notice(number, pop.borrowed().registration())
        {
            self.registrations.borrow_mut().lapse(number);
        }
    }

    pub(super) fn repeat_lapsed_registrations(self: &Rc<Self>) {
        let lapsed = std::mem::take(&mut self.registrations.borrow_mut().lapsed);
        if lapsed.is_empty() {
            return;
        }
        let session = Rc::clone(self);
        runtime::spawn(async move {
            for subscriptions in lapsed.chunks(REPEATS_STEP_MAX) {
                subscriptions.iter().for_each(|&id| session.update_registration(id));
                runtime::yield_now().await;
            }
        });
    }

    pub(super) fn cancel_registrations(&self) {
        let registered = Vec::from_iter(self.registrations.borrow().numbers.keys().copied());
        for subscription in registered {
            self.cancel_registration(subscription);
        }
    }

    fn cancel_registration(&self, subscription: u64) {
        let number = self.registrations.borrow_mut().remove(subscription);
        if let Some(request) = number {
            self.handler().cancel(RequestId { request, ..self.id });
        }
    }

    /// Starts a pop that takes no messages. Returns `false` if it has ended at once.
    fn start_notice(&self, number: u64, pop: Pop<'_>) -> bool {
        let tenant = self.identity.borrow().as_ref().map(|identity| identity.tenant);
        let request_id = RequestId { request: number, ..self.id };
        let started = tenant.map(|tenant| self.start(request_id, tenant, Command::Pop(pop)));
        matches!(started, Some(Started::Local | Started::Forwarded))
    }
}
