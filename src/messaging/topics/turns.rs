//! The order in which the sessions of one shard receive the messages of their subscribers.
//!
//! Tenants take turns, and so do the sessions of a tenant and the subscribers of a session. Messages
//! stay in their logs until then, so a session that does not read holds no copies of them.

use std::collections::VecDeque;

use hashbrown::HashMap;

use queen_types::{FairQueue, MonoTime, TenantId};

/// A session that waits longer than this for its socket misses the messages that expire meanwhile.
const BLOCKED_AFTER_MS: u64 = 100;

/// The keys of a topic, and of a subscriber in it.
pub(crate) type SubscriberKey = (u32, u32);

#[derive(Debug, Default)]
pub(crate) struct Turns {
    /// By slot.
    sessions: Vec<Option<Box<SessionTurn>>>,
    /// Some of these may have ended.
    queue: FairQueue<TenantId, u32>,
}

#[derive(Debug)]
pub(crate) struct SessionTurn {
    tenant: TenantId,
    /// By the id that the client has chosen.
    pub(crate) subscribers: HashMap<u32, SubscriberKey>,
    /// Some of these may have been removed.
    pub(crate) ready: VecDeque<SubscriberKey>,
    pub(crate) blocked_until: MonoTime,
    turn: Turn,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Turn {
    None,
    Queued,
    /// Its turn began at this time, and its frames have not been written yet.
    Since(MonoTime),
}

impl Turns {
    #[inline]
    pub(crate) fn get(&self, slot: u32) -> Option<&SessionTurn> {
        self.sessions.get(slot as usize)?.as_deref()
    }

    #[inline]
    pub(crate) fn get_mut(&mut self, slot: u32) -> Option<&mut SessionTurn> {
        self.sessions.get_mut(slot as usize)?.as_deref_mut()
    }

    pub(crate) fn get_or_add(&mut self, slot: u32, tenant: TenantId) -> &mut SessionTurn {
        if self.sessions.len() <= slot as usize {
            self.sessions.resize_with(slot as usize + 1, || None);
        }
        self.sessions[slot as usize].get_or_insert_with(|| {
            Box::new(SessionTurn {
                tenant,
                subscribers: HashMap::new(),
                ready: VecDeque::new(),
                blocked_until: MonoTime::ZERO,
                turn: Turn::None,
            })
        })
    }

    pub(crate) fn remove(&mut self, slot: u32) {
        self.sessions.get_mut(slot as usize).map(Option::take);
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// Lists a subscriber for the next turn of its session.
    #[inline]
    pub(crate) fn wake(&mut self, slot: u32, subscriber: SubscriberKey) {
        let session = self.sessions[slot as usize].as_mut().expect("it has a subscriber");
        session.ready.push_back(subscriber);
        if session.turn == Turn::None {
            session.turn = Turn::Queued;
            self.queue.push(session.tenant, slot);
        }
    }

    /// Begins the turn of the next session. It gets no other before [`Self::end`].
    #[inline]
    pub(crate) fn begin(&mut self, now: MonoTime) -> Option<u32> {
        loop {
            let (tenant, _) = self.queue.front()?;
            let slot = self.queue.take_turn(tenant)?;
            if let Some(session) = self.get_mut(slot).filter(|it| it.turn == Turn::Queued) {
                session.turn = Turn::Since(now);
                return Some(slot);
            }
        }
    }

    #[inline]
    pub(crate) fn end(&mut self, now: MonoTime, slot: u32) {
        let Some(Some(session)) = self.sessions.get_mut(slot as usize) else {
            return;
        };
        let Turn::Since(start) = session.turn else {
            return;
        };
        if start.after_ms(BLOCKED_AFTER_MS) < now {
            session.blocked_until = now;
        }
        session.turn = Turn::None;
        if !session.ready.is_empty() {
            session.turn = Turn::Queued;
            self.queue.push(session.tenant, slot);
        }
    }
}
