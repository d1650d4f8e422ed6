//! Records the use of cursors, and marks those that their consumers have left.
//!
//! A *review* of a ring (partition) marks its *abandoned* cursors (see `cursor_rules`). They keep their
//! messages until `reclaim` needs the room, and become *dormant*, so that they cost a push nothing.

use super::Store;
use super::cursor_rules::CursorRules;
use crate::registry::Hold;
use crate::shard::keys::{QueueId, RingId, RingSelector};
use crate::shard::partition::Abandoned;
use crate::types::{GroupId, Shortage};
use queen_types::MonoTime;

/// Each departed visitor causes a review, so reviews are one tick further apart for this many cursors.
const CURSORS_PER_TICK: usize = 32;

impl Store {
    /// Records a pop, or the end of one, on behalf of a group.
    #[inline]
    pub(crate) fn touch_group(&mut self, now: MonoTime, selector: RingSelector) {
        let RingSelector { queue, ring, group } = selector;
        self.queues[queue].groups[group].shared.touch(now, Hold::of(ring));
        if let Some(ring) = ring {
            let ring = &mut self.rings[ring];
            ring.touched = now;
            ring.cursors[group].named_at = now;
        }
    }

    /// Reports whether a group has leases or parked pops on a ring, and charges the leases.
    #[inline]
    pub(crate) fn report_use(&mut self, now: MonoTime, ring: RingId, group: GroupId) {
        let ring = &mut self.rings[ring];
        let local = &self.queues[ring.queue];
        let state = &mut ring.cursors[group];
        self.overhead.update_leases(&local.shared, state);
        let in_use = state.is_busy();
        if std::mem::replace(&mut state.in_use, in_use) != in_use {
            let shared = &local.groups[group].shared;
            if in_use {
                shared.begin_use();
            } else {
                shared.end_use(now);
                state.named_at = state.named_at.max(now);
            }
        }
    }

    /// Brings what is known about the use of all cursors up to date. The caller must arm the ring.
    pub(crate) fn report_ring_use(&mut self, now: MonoTime, ring: RingId) {
        for group in self.rings[ring].cursors.awake_ids() {
            self.report_use(now, ring, group);
        }
        if self.rings[ring].needs_review(now) {
            self.review_cursors(now, ring);
        }
    }

    pub(crate) fn cursor_rules(&mut self, now: MonoTime, queue: QueueId) -> CursorRules {
        let local = &mut self.queues[queue];
        local.cursor_expiry.update(now, local.options.group_expires_ms);
        CursorRules::new(now, &self.registry, local)
    }

    /// Marks the ring's abandoned cursors, and reports its backlog. The caller must arm the ring.
    pub(crate) fn review_cursors(&mut self, now: MonoTime, key: RingId) {
        self.wake_cursors(key);
        let rules = self.cursor_rules(now, self.rings[key].queue);
        let ring = &mut self.rings[key];
        let queue = &mut self.queues[ring.queue];
        let oldest_stored = ring.slots.oldest_stored().unwrap_or(u64::MAX);
        let mut may_have_changed = ring.review_at <= now;
        let mut review_at = if may_have_changed { MonoTime::NEVER } else { ring.review_at };
        let pause_ticks = 1 + (ring.cursors.len() / CURSORS_PER_TICK) as u64;
        let earliest_review_at = now.after_ms(pause_ticks * self.settings.ttl_tick_ms);
        let mut count = 0;
        for cursor in ring.cursors.iter_mut() {
            let group = &queue.groups[cursor.id];
            group.set_has_stored_deliveries(cursor, oldest_stored < cursor.position);
            let abandoned_at = rules.abandoned_at(group, cursor);
            let was_abandoned = std::mem::replace(&mut cursor.is_abandoned, abandoned_at <= now);
            may_have_changed |= cursor.is_abandoned != was_abandoned;
            count += u16::from(cursor.is_abandoned);
            // An abandoned cursor may be used, and then be abandoned again.
            let next = if cursor.is_abandoned {
                now.after_ms(self.registry.abandoned().idle_ms)
            } else {
                abandoned_at
            };
            let next = next.min(rules.expires_at(group, cursor));
            review_at = review_at.min(next.max(earliest_review_at));
        }

        if count == 0 {
            ring.abandoned = None;
        } else {
            let seen_shortage_at = queue.shared.shortage_at(Shortage::Payload);
            let new = || Box::new(Abandoned { seen_shortage_at, ..Abandoned::default() });
            let abandoned = ring.abandoned.get_or_insert_with(new);
            abandoned.cursors = count;
            let since = std::mem::replace(&mut abandoned.seen_shortage_at, seen_shortage_at);
            abandoned.shortage = abandoned.shortage.max(queue.shared.shortage_since(since));
            if may_have_changed {
                ring.restart_skipping();
            }
        }

        let is_left = ring.had_reader && usize::from(count) == ring.cursors.len();
        let oldest = ring.oldest_pushed().filter(|_| is_left);
        let unattended_at = oldest.map_or(MonoTime::NEVER, |pushed| rules.old_at(pushed));
        ring.is_unattended = unattended_at <= now;
        ring.review_at = if ring.is_unattended { review_at } else { review_at.min(unattended_at) };
        queue.index_by_age(key, ring);
        queue.report_backlog(now, self.settings.shard, ring);
        if ring.is_unattended {
            queue.shared.track_oldest(self.settings.shards);
            self.report_oldest(self.rings[key].queue);
        }
    }

    /// Makes the abandoned cursors dormant, except those whose redeliveries, ready list or window a
    /// push may have to update.
    #[cold]
    pub(crate) fn make_cursors_dormant(&mut self, now: MonoTime, key: RingId) {
        let rules = self.cursor_rules(now, self.rings[key].queue);
        let ring = &mut self.rings[key];
        let queue = &self.queues[ring.queue];
        ring.cursors.make_dormant(ring.slots.tail(), |cursor| {
            let group = &queue.groups[cursor.id];
            let is_dormant = cursor.is_abandoned
                && rules.abandoned_at(group, cursor) <= now
                && cursor.redeliveries.is_empty()
                && (!group.holds_all() || (cursor.ready && !queue.has_window()));
            if is_dormant {
                group.shared.losses.set_incomplete();
            }
            is_dormant
        });
    }

    pub(crate) fn wake_cursors(&mut self, key: RingId) {
        if self.rings[key].cursors.has_dormant() {
            self.rings[key].cursors.wake();
            self.report_losses(key);
        }
    }
}
