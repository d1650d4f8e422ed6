//! The pushes that a `dropOldest` queue has stored beyond its limits, and that wait for their replies.
//! `shard::push::eviction` evicts for them.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard};

use super::{Pushed, QueueRef};
use queen_types::limits::SHARD_STALL_MS;
use queen_types::{MonoTime, RequestId};

/// After a pause of the whole process, the shard that has the turn gets this long to resume.
const RESUME_MS: u64 = 200;

/// A number of messages, and their payload bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Amount {
    pub(crate) messages: u64,
    pub(crate) bytes: u64,
}

impl Amount {
    fn add(&mut self, push: StoredPush) {
        self.messages += push.reserved.messages;
        self.bytes += push.reserved.bytes;
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Phase {
    #[default]
    Idle,
    /// A shard has the turn to evict, or is about to receive it.
    Evicting,
    Overdue {
        stalls_at: MonoTime,
    },
    Stalled,
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct EvictionStatus {
    pub(crate) phase: Phase,
    /// The pushes since this time would fill the queue by themselves, so any shard may evict older
    /// messages. That keeps the queue within a few times its limits, however many pushes wait.
    pub(crate) superseded_before: MonoTime,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct StoredPush {
    pub(crate) request_id: RequestId,
    /// The response to each request.
    pub(crate) pushed: Pushed,
    /// Includes the followers.
    pub(crate) reserved: Amount,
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
    status: EvictionStatus,
    /// The start and the sum of the pushes that will next advance `superseded_before`.
    recent: Option<(MonoTime, Amount)>,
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
    pub(crate) fn add(&self, now: MonoTime, push: StoredPush, limits: Amount) -> bool {
        let mut state = self.lock();
        state.pushes.push_back(push);
        state.total.add(push);
        let (since, mut recent) = state.recent.take().unwrap_or((now, Amount::default()));
        recent.add(push);
        if recent.messages >= limits.messages || recent.bytes >= limits.bytes {
            state.status.superseded_before = since;
        } else {
            state.recent = Some((since, recent));
        }
        if state.status.phase != Phase::Idle {
            return false;
        }
        state.status.phase = Phase::Evicting;
        state.progress_at = now;
        true
    }

    /// Replies to each push once later pushes account for all of the excess.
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
                messages: state.total.messages - first.reserved.messages,
                bytes: state.total.bytes - first.reserved.bytes,
            };
            if excess.messages > later.messages || excess.bytes > later.bytes {
                break;
            }
            state.pushes.pop_front();
            state.total = later;
            reply(first);
        }
        state.status.phase = Phase::Evicting;
        if excess == Amount::default() {
            *state = State::default();
        }
        state.progress_at = now;
        state.status.phase == Phase::Evicting
    }

    /// Checks whether the shard that has the turn has stalled. If so, replies to all pushes, which are
    /// stored after all. Returns when to check again.
    pub(crate) fn check_progress(
        &self,
        now: MonoTime,
        reply: impl FnMut(StoredPush),
    ) -> Option<MonoTime> {
        let mut state = self.lock();
        let overdue_at = state.progress_at.after_ms(SHARD_STALL_MS);
        match state.status.phase {
            Phase::Idle => None,
            Phase::Evicting if now < overdue_at => Some(overdue_at),
            Phase::Evicting => {
                let stalls_at = now.after_ms(RESUME_MS);
                state.status.phase = Phase::Overdue { stalls_at };
                Some(stalls_at)
            }
            Phase::Overdue { stalls_at } if now < stalls_at => Some(stalls_at),
            Phase::Overdue { .. } | Phase::Stalled => {
                state.status.phase = Phase::Stalled;
                state.total = Amount::default();
                state.pushes.drain(..).for_each(reply);
                None
            }
        }
    }

    pub(crate) fn status(&self) -> EvictionStatus {
        self.lock().status
    }

    /// Whether an eviction has been in progress within the last `ms`, and has not stalled.
    pub(crate) fn was_evicting(&self, now: MonoTime, ms: u64) -> bool {
        let state = self.lock();
        match state.status.phase {
            Phase::Idle => now < state.progress_at.after_ms(ms),
            phase => phase != Phase::Stalled,
        }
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
            let reserved = Amount { messages: count.into(), bytes: 10 };
            overdraft.add(
                MonoTime::ZERO,
                StoredPush { request_id: RequestId::NONE, pushed, reserved },
                Amount::default(),
            )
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

    /// Returns an eviction that has started at time zero, for one push.
    fn evicting() -> Overdraft {
        let queue = QueueRef { tenant: TenantId::DEFAULT, name: "q".into(), generation: 1 };
        let overdraft = Overdraft::new(queue);
        let (pushed, reserved) = (Pushed::without_ttl(1), Amount { messages: 1, bytes: 1 });
        let push = StoredPush { request_id: RequestId::NONE, pushed, reserved };
        overdraft.add(MonoTime::ZERO, push, Amount::default());
        overdraft
    }

    fn at(ms: u64) -> MonoTime {
        MonoTime::ZERO.after_ms(ms)
    }

    #[test]
    fn pushes_are_answered_only_once_the_eviction_has_stalled() {
        let overdraft = evicting();
        let check = |ms| {
            let mut replies = 0;
            (overdraft.check_progress(at(ms), |_| replies += 1), replies)
        };
        let stall_ms = SHARD_STALL_MS + RESUME_MS;
        assert_eq!(check(1), (Some(at(SHARD_STALL_MS)), 0));
        assert_eq!(check(SHARD_STALL_MS), (Some(at(stall_ms)), 0));
        assert_eq!(check(stall_ms - 1), (Some(at(stall_ms)), 0));
        assert_eq!(check(stall_ms), (None, 1));
        assert!(!overdraft.was_evicting(at(stall_ms), 10));
    }

    #[test]
    fn eviction_is_recent_until_shortly_after_its_end() {
        let overdraft = evicting();
        assert!(overdraft.was_evicting(at(100), 10));
        overdraft.end_turn(at(100), Amount::default, drop);
        assert!(overdraft.was_evicting(at(109), 10));
        assert!(!overdraft.was_evicting(at(110), 10));
    }
}
