//! Evicts from a full `dropOldest` queue, in push order across all partitions.
//!
//! Each shard reports the stamp of its oldest message. A push evicts for itself while the oldest
//! of all is local. Otherwise it is stored beyond the queue's limits, and only its reply waits, in the
//! queue's [`Overdraft`]. It is never retried. A batch that is larger than the queue always takes this
//! path, and its own oldest messages are evicted last.
//!
//! One eviction serves all waiting pushes. Its *turn* passes to the shard with the oldest message,
//! which evicts until another shard has an older one, and sends the replies that are due. That costs
//! at most about one frame per evicted push, whatever the number of shards and producers.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::capacity::EXTRA_REMOVAL_STEPS;
use crate::shard::event::{Event, SLICE_INTERVAL_MS};
use crate::shard::keys::QueueId;
use crate::shard::store::deadlines::{DeadlineKind, Deadlines};
use crate::shard::store::rings::RingOutcome;
use crate::shard::{Shard, lookup};
use crate::types::{
    Amount, EvictionTurn, Overdraft, Policy, PushStamp, Reply, ShardMessage, StoredPush,
};
use queen_types::MonoTime;
use queen_types::limits::SHARD_STALL_MS;

/// The evictions that a shard has to continue, or to check for a stall, by queue generation.
#[derive(Debug, Default)]
pub(crate) struct EvictionTimers(BTreeMap<u64, Timer>);

#[derive(Debug)]
struct Timer {
    at: MonoTime,
    action: TimerAction,
}

#[derive(Debug)]
enum TimerAction {
    Continue(EvictionTurn),
    Watch(Arc<Overdraft>),
}

impl EvictionTimers {
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn due_at(&self, generation: u64) -> Option<MonoTime> {
        self.0.get(&generation).map(|timer| timer.at)
    }

    fn set(&mut self, deadlines: &mut Deadlines, at: MonoTime, action: TimerAction) {
        let (TimerAction::Continue(EvictionTurn { overdraft, .. }) | TimerAction::Watch(overdraft)) =
            &action;
        deadlines.insert(at, DeadlineKind::Eviction(overdraft.queue.generation));
        self.0.insert(overdraft.queue.generation, Timer { at, action });
    }

    /// Ensures that this shard notices if the one that has the turn stalls.
    fn watch(&mut self, deadlines: &mut Deadlines, now: MonoTime, overdraft: &Arc<Overdraft>) {
        if !self.0.contains_key(&overdraft.queue.generation) {
            self.set(
                deadlines,
                now.after_ms(SHARD_STALL_MS),
                TimerAction::Watch(Arc::clone(overdraft)),
            );
        }
    }
}

fn reply(event: &mut Event<'_>, push: StoredPush) {
    event.reply(push.request_id, Reply::Pushed(push.pushed));
}

impl Shard {
    /// Defers the reply to a push that was stored beyond the queue's limits.
    pub(super) fn await_eviction(
        &mut self,
        event: &mut Event<'_>,
        queue: QueueId,
        push: StoredPush,
    ) {
        let local = &self.store.queues[queue];
        let overdraft = local.shared.overdraft_or_init(|| local.queue_ref());
        self.evictions.watch(&mut self.store.deadlines, event.now, overdraft);
        let limits = Amount { messages: local.options.max_length, bytes: local.options.max_bytes };
        if overdraft.add(event.now, push, limits) {
            let turn = EvictionTurn { overdraft: Arc::clone(overdraft), searched: 0 };
            self.take_eviction_turn(event, turn);
        }
    }

    pub(crate) fn take_eviction_turn(&mut self, event: &mut Event<'_>, mut turn: EvictionTurn) {
        let now = event.now;
        let queue = lookup::find_generation(&mut self.store, event, &turn.overdraft.queue);
        let Some(queue) = queue.filter(|&it| self.store.options(it).policy == Policy::DropOldest)
        else {
            turn.overdraft.end_turn(now, Amount::default, |push| reply(event, push));
            return;
        };
        let mut steps = self.push_steps.removals_left(now);
        let next_shard = self.remove_excess(event, queue, &mut turn, &mut steps);
        self.push_steps.extra_removals = EXTRA_REMOVAL_STEPS - steps;
        self.store.report_oldest(queue);
        let excess =
            || self.store.queues[queue].shared.excess(self.store.options(queue), Amount::default());
        if !turn.overdraft.end_turn(now, excess, |push| reply(event, push)) {
            return;
        }
        if let Some(shard) = next_shard.or_else(|| self.shard_with_older(queue)) {
            self.evictions.watch(&mut self.store.deadlines, now, &turn.overdraft);
            event.send(shard, ShardMessage::Evict(turn));
        } else {
            // With nothing to evict, a sweep or another shard's push has yet to finish.
            let can_evict = self.store.queues[queue].oldest().is_some();
            let at = if can_evict { now.next_us() } else { now.after_ms(SLICE_INTERVAL_MS) };
            self.evictions.set(&mut self.store.deadlines, at, TimerAction::Continue(turn));
        }
    }

    /// Removes local messages while the queue is beyond its limits. Expired ones go first, so if
    /// another shard may have some, this evicts nothing and returns that shard.
    fn remove_excess(
        &mut self,
        event: &mut Event<'_>,
        queue: QueueId,
        EvictionTurn { overdraft, searched }: &mut EvictionTurn,
        steps: &mut usize,
    ) -> Option<u16> {
        let shard = self.store.settings.shard;
        self.expire_until_fits(event, queue, Amount::default(), steps);
        if *steps > 0 {
            *searched |= 1 << shard;
        }
        let remote = self.store.queues[queue].shared.expired_elsewhere(shard, event.now);
        if remote.is_some_and(|remote| *searched & (1 << remote) == 0) {
            return remote;
        }
        let superseded_before = overdraft.status().superseded_before;
        while !self.store.fits_queue(queue, Amount::default())
            && self.evict_local(event.now, queue, Amount::default(), superseded_before, steps)
        {
            *searched = 0;
        }
        None
    }

    pub(crate) fn on_eviction_deadline(&mut self, event: &mut Event<'_>, generation: u64) {
        match self.evictions.0.remove(&generation).expect("the deadline is current").action {
            TimerAction::Continue(turn) => self.take_eviction_turn(event, turn),
            TimerAction::Watch(overdraft) => {
                if let Some(at) = overdraft.check_progress(event.now, |push| reply(event, push)) {
                    self.evictions.set(
                        &mut self.store.deadlines,
                        at,
                        TimerAction::Watch(overdraft),
                    );
                }
            }
        }
    }

    /// Evicts from the ring with the oldest local message until `needed` fits, while its messages are
    /// the oldest of the queue or superseded, and steps remain. Returns whether it evicted any.
    pub(super) fn evict_local(
        &mut self,
        now: MonoTime,
        queue: QueueId,
        needed: Amount,
        superseded_before: MonoTime,
        steps: &mut usize,
    ) -> bool {
        let local = &self.store.queues[queue];
        let Some((pushed_at, ring)) = local.oldest() else {
            return false;
        };
        let next_here = local.by_age.second_key();
        let elsewhere = local.shared.oldest_elsewhere(self.store.settings.shard).map(|(_, at)| at);
        let is_next = |at: PushStamp| {
            at <= next_here
                && (at.time() < superseded_before || elsewhere.is_none_or(|other| at <= other))
        };
        if *steps == 0 || !is_next(pushed_at) {
            return false;
        }
        let excess = local.shared.excess(&local.options, needed);
        // One operation writes the counters that all cores share only once.
        let RingOutcome { value: live, .. } = self.store.with_ring(ring, |ring, changes| {
            loop {
                *steps = steps.saturating_sub(ring.removal_steps());
                ring.evict_oldest(changes);
                let fits =
                    changes.released >= excess.messages && changes.released_bytes >= excess.bytes;
                if fits || *steps == 0 || !ring.oldest_pushed().is_some_and(is_next) {
                    return ring.slots.live();
                }
            }
        });
        if live == 0 {
            self.store.arm_shrinking(now, ring);
        }
        true
    }

    /// Returns the shard with the oldest message, if that is known to be another one.
    fn shard_with_older(&self, queue: QueueId) -> Option<u16> {
        let local = &self.store.queues[queue];
        let (shard, pushed_at) = local.shared.oldest_elsewhere(self.store.settings.shard)?;
        let is_older = local.oldest().is_none_or(|(oldest, _)| pushed_at < oldest);
        // A sweep may yet find older messages here, or free those that a reset has dropped.
        (is_older && local.is_indexed_by_age()).then_some(shard)
    }
}
