//! Finds where a subscriber has missed messages of a ring (partition).
//!
//! A subscriber's cursor moves only when it takes something, and nothing is requeued for it. It has
//! therefore missed a message exactly if the one at its cursor is no longer stored, whether that was
//! evicted, has expired or was dropped by a reset. This is a *hole*, and is delivered as a gap.

use std::sync::Arc;

use super::{Group, Ring, TakeParams};
use crate::types::Delivered;

impl Ring {
    pub(super) fn has_hole(&self, group: &Group) -> bool {
        group.is_subscriber
            && group.cursor < self.slots.tail()
            && self.slots.get(group.cursor).is_none()
    }

    /// Whether [`Ring::take`] may add another message to the reply. Passes a hole if it can.
    #[inline]
    pub(super) fn may_take(&mut self, take: TakeParams, delivered: &mut Vec<Delivered>) -> bool {
        if self.groups[take.group].is_subscriber {
            return self.subscriber_may_take(take, delivered);
        }
        delivered.len() < take.batch
    }

    fn subscriber_may_take(&mut self, take: TakeParams, delivered: &mut Vec<Delivered>) -> bool {
        let count = Delivered::without_gap(delivered).len();
        if self.has_hole(&self.groups[take.group]) {
            // A gap precedes all messages of its reply, so this one is left for the next pop.
            if count > 0 {
                return false;
            }
            let cursor = &mut self.groups[take.group].cursor;
            *cursor = self.slots.next_stored(*cursor).unwrap_or(self.slots.tail());
            if delivered.is_empty() {
                delivered.push(Delivered::gap(Arc::clone(&self.partition)));
            }
        }
        count < take.batch
    }
}
