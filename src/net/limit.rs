//! Enforces the connection limit.
//!
//! A connection is *anonymous* until the service *admits* it, normally for a valid token. The limit
//! applies to admitted connections. Anonymous ones may use what those leave free, and
//! [`RESERVED_CONNECTIONS`] more, so a full broker still serves probes and accepts peer links.
//!
//! When that is used up too, the oldest anonymous connections of all cores are evicted. None is
//! evicted during its grace period. New connections wait in the kernel's accept queue instead, in
//! order of arrival, so reconnecting quickly does not shorten the time that other clients have.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::sync::atomic::Ordering::{Relaxed, SeqCst};

use super::balancer::Balancer;
use super::shared_limit::{CoreState, Counted};
use queen_http::ParseError;
use queen_types::MonoTime;

/// Connections that may be open beyond the limit.
pub(super) const RESERVED_CONNECTIONS: usize = 64;

/// How long an anonymous connection is safe from eviction. It covers one round trip, restarts at a
/// WebSocket upgrade, and pauses while the first request waits for the broker. A longer period would
/// make the accept queue advance more slowly.
pub const EVICTION_GRACE_MS: u64 = 250;

/// A core evicts at most its anonymous connections divided by this at once.
const BATCH_DIVISOR: usize = 16;

pub const TOO_MANY_CONNECTIONS: ParseError = ParseError {
    status: 503,
    code: "too_many_connections",
    text: "connection limit reached; retry later",
};

/// An HTTP connection or a WebSocket.
pub(super) trait Evict {
    /// Closes the connection without a response.
    fn evict(&self);
}

/// The start of an anonymous connection, and a number that makes it unique.
type Key = (MonoTime, u64);

/// One core's part of the limit.
#[derive(Debug)]
pub(super) struct ConnectionLimit {
    pub(super) balancer: Balancer,
    max_connections: usize,
    anonymous: RefCell<BTreeMap<Key, Weak<dyn Evict>>>,
    next_number: Cell<u64>,
}

impl ConnectionLimit {
    pub(super) fn new(balancer: Balancer, max_connections: usize) -> Rc<ConnectionLimit> {
        let (anonymous, next_number) = Default::default();
        Rc::new(ConnectionLimit { balancer, max_connections, anonymous, next_number })
    }

    fn own(&self) -> &CoreState {
        &self.balancer.limit.cores[self.balancer.own]
    }

    /// Asks the cores that have the oldest anonymous connections to evict some.
    pub(super) fn request_evictions(&self, now: MonoTime) {
        let cores = &self.balancer.limit.cores;
        let oldest_us = cores.iter().map(|core| core.oldest_us.load(Relaxed)).min();
        // The midpoint protects the recent connections of a core that has no old ones.
        let midpoint_us = oldest_us.expect("there is a core").midpoint(now.as_us());
        let cutoff_us = midpoint_us.min(now.as_us().saturating_sub(EVICTION_GRACE_MS * 1_000));
        for (index, core) in cores.iter().enumerate() {
            if core.oldest_us.load(Relaxed) < cutoff_us
                && core.cutoff_us.swap(cutoff_us, SeqCst) == 0
            {
                self.balancer.wake(index);
            }
        }
    }

    /// Takes the request to this core: the cutoff for [`Self::evict_oldest`], and how often to call it.
    pub(super) fn take_request(&self) -> Option<(MonoTime, usize)> {
        let cutoff_us = self.own().cutoff_us.swap(0, SeqCst);
        let count = self.anonymous.borrow().len().div_ceil(BATCH_DIVISOR);
        (cutoff_us > 0).then_some((MonoTime::from_us(cutoff_us), count))
    }

    /// Evicts the core's oldest anonymous connection if it started before `cutoff`.
    pub(super) fn evict_oldest(&self, now: MonoTime, cutoff: MonoTime) -> bool {
        let oldest = self.update(|anonymous| {
            Some(anonymous.first_entry().filter(|entry| entry.key().0 < cutoff)?.remove())
        });
        let Some(connection) = oldest.and_then(|weak| weak.upgrade()) else {
            return false;
        };
        connection.evict();
        if self.balancer.limit.eviction_warning.is_due(now) {
            tracing::warn!(
                limit = self.max_connections,
                "connection limit reached; closing the oldest anonymous connections. \
                 Limit the connections of each address at the proxy or firewall"
            );
        }
        true
    }

    fn update<T>(&self, change: impl FnOnce(&mut BTreeMap<Key, Weak<dyn Evict>>) -> T) -> T {
        let mut anonymous = self.anonymous.borrow_mut();
        let result = change(&mut anonymous);
        let oldest = anonymous.first_key_value().map_or(MonoTime::NEVER, |(key, _)| key.0);
        self.own().oldest_us.store(oldest.as_us(), Relaxed);
        result
    }
}

/// Counts a connection as anonymous or as admitted, until dropped.
#[derive(Debug)]
pub(super) struct LimitEntry {
    limit: Rc<ConnectionLimit>,
    key: Cell<Option<Key>>,
    admitted: OnceCell<Counted>,
}

pub(super) struct PausedGrace {
    used_us: u64,
    connection: Weak<dyn Evict>,
}

impl LimitEntry {
    pub(super) fn new(limit: Rc<ConnectionLimit>) -> LimitEntry {
        LimitEntry { limit, key: Cell::new(None), admitted: OnceCell::new() }
    }

    pub(super) fn is_admitted(&self) -> bool {
        self.admitted.get().is_some()
    }

    /// Makes `connection` evictable after a new grace period, unless it is admitted.
    pub(super) fn start_grace(&self, now: MonoTime, connection: Weak<dyn Evict>) {
        self.unlist();
        if !self.is_admitted() {
            let key = (now, self.limit.next_number.replace(self.limit.next_number.get() + 1));
            self.key.set(Some(key));
            self.limit.update(|anonymous| anonymous.insert(key, connection));
        }
    }

    /// Prevents eviction until [`Self::resume_grace`]. Returns `None` if the connection is not evictable.
    pub(super) fn pause_grace(&self, now: MonoTime) -> Option<PausedGrace> {
        let key = self.key.take()?;
        let connection = self.limit.update(|anonymous| anonymous.remove(&key))?;
        Some(PausedGrace { used_us: now.as_us().saturating_sub(key.0.as_us()), connection })
    }

    pub(super) fn resume_grace(&self, now: MonoTime, paused: PausedGrace) {
        self.start_grace(
            MonoTime::from_us(now.as_us().saturating_sub(paused.used_us)),
            paused.connection,
        );
    }

    /// Returns `false` at the limit.
    pub(super) fn try_admit(&self) -> bool {
        if !self.is_admitted()
            && let Some(counted) =
                self.limit.balancer.limit.admitted.acquire(self.limit.max_connections)
        {
            self.admitted.get_or_init(|| counted);
            self.unlist();
        }
        self.is_admitted()
    }

    /// Makes the connection anonymous again. It is not evicted before [`Self::start_grace`].
    pub(super) fn revoke_admission(&mut self) {
        self.admitted.take();
    }

    /// Reports that the client gets [`TOO_MANY_CONNECTIONS`].
    pub(super) fn log_rejection(&self, now: MonoTime) {
        if self.limit.balancer.limit.rejection_warning.is_due(now) {
            tracing::warn!(
                limit = self.limit.max_connections,
                "connection limit reached; rejecting new clients. \
                 Close unused connections, or raise QUEEN_MAX_CONNECTIONS"
            );
        }
    }

    fn unlist(&self) {
        if let Some(key) = self.key.take() {
            self.limit.update(|anonymous| anonymous.remove(&key));
        }
    }
}

impl Drop for LimitEntry {
    fn drop(&mut self) {
        self.unlist();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Connection {
        entry: LimitEntry,
        is_evicted: Cell<bool>,
    }

    impl Evict for Connection {
        fn evict(&self) {
            self.is_evicted.set(true);
        }
    }

    fn at(ms: u64) -> MonoTime {
        MonoTime::ZERO.after_ms(ms)
    }

    fn two_cores(max_connections: usize) -> [Rc<ConnectionLimit>; 2] {
        let mut pairs = Balancer::for_cores(2).unwrap().into_iter();
        [(); 2].map(|()| ConnectionLimit::new(pairs.next().unwrap().0, max_connections))
    }

    fn open(core: &Rc<ConnectionLimit>, ms: u64) -> Rc<Connection> {
        let entry = LimitEntry::new(Rc::clone(core));
        let connection = Rc::new(Connection { entry, is_evicted: Cell::new(false) });
        connection.entry.start_grace(at(ms), Rc::<Connection>::downgrade(&connection));
        connection
    }

    #[test]
    fn oldest_anonymous_connection_of_any_core_is_evicted_after_its_grace() {
        let cores = two_cores(9);
        let connections = [(1, 0), (1, 10), (1, 20), (0, 9_000)];
        let connections = connections.map(|(core, ms)| open(&cores[core], ms));
        assert!(connections[0].entry.try_admit());
        let evict = |ms| {
            cores[0].request_evictions(at(ms));
            for core in &cores {
                if let Some((cutoff, count)) = core.take_request() {
                    (0..count).for_each(|_| _ = core.evict_oldest(at(ms), cutoff));
                }
            }
            connections.each_ref().map(|connection| connection.is_evicted.get())
        };
        assert_eq!(evict(10 + EVICTION_GRACE_MS), [false; 4]);
        assert_eq!(evict(10_000), [false, true, false, false]);
        assert_eq!(evict(10_000), [false, true, true, false]);
        assert_eq!(evict(10_000), [false, true, true, true]);
        assert_eq!(evict(99_000), [false, true, true, true]);
    }

    #[test]
    fn waiting_for_the_broker_does_not_use_the_grace() {
        let [core, _] = two_cores(1);
        let connection = open(&core, 0);
        let paused = connection.entry.pause_grace(at(100)).unwrap();
        assert!(!core.evict_oldest(at(5_000), at(5_000)));
        connection.entry.resume_grace(at(5_000), paused);
        assert!(!core.evict_oldest(at(6_000), at(4_900)));
        assert!(core.evict_oldest(at(6_000), at(4_901)));
    }

    #[test]
    fn limit_covers_the_admitted_connections_of_all_cores() {
        let [first, second] = two_cores(1).map(|core| open(&core, 0));
        assert!(first.entry.try_admit() && first.entry.try_admit());
        assert!(!second.entry.try_admit());
        drop(first);
        assert!(second.entry.try_admit());
    }
}
