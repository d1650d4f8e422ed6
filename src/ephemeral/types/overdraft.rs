//! The pushes that a `dropOldest` queue has stored beyond its limits, and that wait for their replies.
//! `shard::push::eviction` evicts for them.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard};

use super::{Pushed, QueueRef};
use queen_types::limits::SHARD_STALL_MS;
use queen_types::{MonoTime, RequestId};

/// A number of messages, and their payload bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Amount {
    pub(crate) messages: u64,
    pub(crate) bytes: u64,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct StoredPush {
    pub(crate) request_id: RequestId,
    pub(crate) pushed: Pushed,
    pub(crate) bytes: u64,
}

/// The state of a queue's eviction, which all shards share. The lock is never held while messages are
/// stored or evicted.
#[derive(Debug)]
pub(crate) struct Overdraft {
    pub(crate) queue: QueueRef,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// In arrival order.
    pushes: VecDeque<StoredPush>,
    /// The sum of `pushes`.
    total: Amount,
    /// A shard has the turn to evict, or is about to receive it.
    is_evicting: bool,
    /// When the eviction started, or a shard last had a turn.
    progress_at: MonoTime,
}

impl Overdraft {
    pub(crate) fn new(queue: QueueRef) -> Overdraft {
        Overdraft { queue, state: Mutex::default() }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("a panic ends the process")
    }

    /// Returns `true` if no eviction was in progress, so that the caller has the first turn.
    pub(crate) fn add(&self, now: MonoTime, push: StoredPush) -> bool {
        let mut state = self.lock();
        state.pushes.push_back(push);
        state.total.messages += u64::from(push.pushed.count);
        state.total.bytes += push.bytes;
        if state.is_evicting {
            return false;
        }
        state.is_evicting = true;
        state.progress_at = now;
        true
    }

    /// Passes on each push after which the queue would be within its limits, but for later pushes.
    /// Returns whether the eviction must continue.
    ///
    /// `excess` is how far the queue is beyond its limits. It is read under the lock, so that it
    /// includes every push that relies on this eviction.
    pub(crate) fn end_turn(
        &self,
        now: MonoTime,
        excess: impl FnOnce() -> Amount,
        mut reply: impl FnMut(StoredPush),
    ) -> bool {
        let mut state = self.lock();
        let excess = excess();
        while let Some(&first) = state.pushes.front() {
            let later = Amount {
                messages: state.total.messages - u64::from(first.pushed.count),
                bytes: state.total.bytes - first.bytes,
            };
            if excess.messages > later.messages || excess.bytes > later.bytes {
                break;
            }
            state.pushes.pop_front();
            state.total = later;
            reply(first);
        }
        if excess == Amount::default() {
            *state = State::default();
        }
        state.progress_at = now;
        state.is_evicting
    }

    /// Takes all pushes, although the eviction has not finished.
    pub(crate) fn take_pushes(&self) -> VecDeque<StoredPush> {
        let mut state = self.lock();
        state.total = Amount::default();
        std::mem::take(&mut state.pushes)
    }

    /// When the shard that has the turn counts as stalled. `None` if no eviction is in progress.
    pub(crate) fn stalls_at(&self) -> Option<MonoTime> {
        let state = self.lock();
        state.is_evicting.then(|| state.progress_at.after_ms(SHARD_STALL_MS))
    }

    /// Whether an eviction has been in progress within the last `ms`, and has not stalled.
    pub(crate) fn was_evicting(&self, now: MonoTime, ms: u64) -> bool {
        let state = self.lock();
        now < state.progress_at.after_ms(if state.is_evicting { SHARD_STALL_MS } else { ms })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use queen_types::TenantId;

    #[test]
    fn push_does_not_wait_for_the_evictions_of_later_ones() {
        let queue = QueueRef { tenant: TenantId::DEFAULT, name: "q".into(), generation: 1 };
        let overdraft = Overdraft::new(queue);
        let add = |count| {
            let pushed = Pushed::without_ttl(count);
            overdraft
                .add(MonoTime::ZERO, StoredPush { request_id: RequestId::NONE, pushed, bytes: 10 })
        };
        let end_turn = |messages, bytes| {
            let mut counts = Vec::new();
            let reply = |push: StoredPush| counts.push(push.pushed.count);
            (overdraft.end_turn(MonoTime::ZERO, || Amount { messages, bytes }, reply), counts)
        };
        assert_eq!([1, 2, 3].map(add), [true, false, false]);
        assert_eq!(end_turn(6, 0), (true, vec![]));
        assert_eq!(end_turn(0, 21), (true, vec![]));
        assert_eq!(end_turn(5, 20), (true, vec![1]));
        assert_eq!(end_turn(0, 0), (false, vec![2, 3]));
        assert!(add(1));
    }
}
