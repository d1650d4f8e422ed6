//! The counts of open connections, and the state of the connection limit that all cores share.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};

use queen_types::MonoTime;

const WARNING_INTERVAL_MS: u64 = 10_000;

/// A number of open connections.
#[derive(Clone, Debug, Default)]
pub struct ConnectionCount(Arc<AtomicUsize>);

impl ConnectionCount {
    pub fn get(&self) -> usize {
        self.0.load(Relaxed)
    }

    /// Counts one more connection, or returns `None` if `maximum` are open.
    pub(super) fn acquire(&self, maximum: usize) -> Option<Counted> {
        let added =
            self.0.try_update(Relaxed, Relaxed, |open| (open < maximum).then_some(open + 1));
        added.ok().map(|_| Counted(self.clone()))
    }

    pub(super) fn add(&self) -> Counted {
        self.0.fetch_add(1, Relaxed);
        Counted(self.clone())
    }
}

/// Keeps a connection in a [`ConnectionCount`] until dropped.
#[derive(Debug)]
pub struct Counted(ConnectionCount);

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Relaxed);
    }
}

/// The state that all cores share.
#[derive(Debug)]
pub(super) struct SharedLimit {
    pub(super) admitted: ConnectionCount,
    pub(super) cores: Box<[CoreState]>,
    pub(super) eviction_warning: Throttle,
    pub(super) rejection_warning: Throttle,
}

#[derive(Debug)]
pub(super) struct CoreState {
    /// The start of the core's oldest anonymous connection.
    pub(super) oldest_us: AtomicU64,
    /// Asks the core to evict connections that started before this time. 0 if there is no request.
    pub(super) cutoff_us: AtomicU64,
}

impl SharedLimit {
    pub(super) fn new(cores: usize) -> SharedLimit {
        let core = |_| CoreState { oldest_us: MonoTime::NEVER.as_us().into(), cutoff_us: 0.into() };
        SharedLimit {
            admitted: ConnectionCount::default(),
            cores: (0..cores).map(core).collect(),
            eviction_warning: Throttle::default(),
            rejection_warning: Throttle::default(),
        }
    }
}

/// Limits the rate of a warning.
#[derive(Debug, Default)]
pub(super) struct Throttle {
    next_us: AtomicU64,
}

impl Throttle {
    pub(super) fn is_due(&self, now: MonoTime) -> bool {
        let next_us = now.after_ms(WARNING_INTERVAL_MS).as_us();
        let advance = |due_us| (due_us <= now.as_us()).then_some(next_us);
        self.next_us.try_update(Relaxed, Relaxed, advance).is_ok()
    }
}
