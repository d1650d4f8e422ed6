//! The hold of a higher layer on a queue, and the state that it keeps in the registry.

use std::any::Any;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};

use super::{DEAD, KEPT, SharedQueue};
use crate::types::Tier;
use queen_types::MonoTime;

const ATTACHED: u8 = 1;
const FORWARDS_PUSHES: u8 = 1 << 1;
const HAS_SUBSCRIBERS: u8 = 1 << 2;
const HAS_WORKERS: u8 = 1 << 3;

/// Follows a queue, and by itself changes nothing about it. A queue has at most one, on its home shard;
/// see [`Shard::attach`](crate::shard::Shard::attach).
#[derive(Debug, derive_more::Deref)]
pub struct Attachment(Arc<SharedQueue>);

impl Attachment {
    /// Returns `None` if the queue is dead.
    pub(crate) fn new(queue: &Arc<SharedQueue>) -> Option<Attachment> {
        queue.attachment.fetch_or(ATTACHED, Ordering::SeqCst);
        Some(Attachment(Arc::clone(queue))).filter(|queue| !queue.is_dead())
    }

    /// Keeps the queue from being collected as idle. Returns `false` if it is already dead.
    pub fn keep(&self) -> bool {
        self.state.fetch_or(KEPT, Ordering::AcqRel) & DEAD == 0
    }

    /// Ends [`Self::keep`], which restarts the idle time. Does nothing if the queue is not kept.
    pub fn release_keep(&self, now: MonoTime) {
        if self.state.load(Ordering::Acquire) & KEPT != 0 {
            self.touch(now);
            self.state.fetch_and(!KEPT, Ordering::AcqRel);
        }
    }

    /// Sets whether every later push, on any shard, causes a
    /// [`QueueEvent::Pushed`](crate::shard::QueueEvent::Pushed).
    pub fn set_forwards_pushes(&self, forwards: bool) {
        self.set_flag(FORWARDS_PUSHES, forwards);
    }

    /// Sets whether subscribers exempt the queue from `queueExpiresMs`. In an implicit queue, a
    /// forwarded push then counts as consumed, so that without a consumer group its messages only linger.
    pub fn set_has_subscribers(&self, has_subscribers: bool) {
        self.set_flag(HAS_SUBSCRIBERS, has_subscribers);
    }

    /// Sets whether workers exempt the queue from `queueExpiresMs`, and restarts that period.
    pub fn set_has_workers(&self, now: MonoTime, has_workers: bool) {
        self.set_flag(HAS_WORKERS, has_workers);
        self.renew(now);
    }

    fn set_flag(&self, flag: u8, is_set: bool) {
        if is_set {
            self.attachment.fetch_or(flag, Ordering::SeqCst);
        } else {
            self.attachment.fetch_and(!flag, Ordering::SeqCst);
        }
    }
}

impl Drop for Attachment {
    fn drop(&mut self) {
        self.attachment.store(0, Ordering::SeqCst);
        self.state.fetch_and(!KEPT, Ordering::AcqRel);
    }
}

/// One value that a higher layer stores with a queue or a tenant, where all cores can read it without
/// a lock. Every access to it must use the same type.
#[derive(Debug, Default)]
pub struct Extension(OnceLock<Box<dyn Any + Send + Sync>>);

impl Extension {
    pub fn get_or_init<T: Any + Send + Sync>(&self, init: impl FnOnce() -> T) -> &T {
        self.0.get_or_init(|| Box::new(init())).downcast_ref().expect("an extension has one type")
    }
}

impl SharedQueue {
    #[inline]
    pub fn extension(&self) -> &Extension {
        &self.cold().extension
    }

    /// Unlike [`Self::extension`], allocates nothing for a queue that has none.
    pub fn find_extension<T: Any>(&self) -> Option<&T> {
        self.cold.get()?.extension.0.get()?.downcast_ref()
    }

    #[inline]
    fn has_flag(&self, flags: u8) -> bool {
        self.attachment.load(Ordering::SeqCst) & flags != 0
    }

    /// See [`Attachment::set_forwards_pushes`].
    #[inline]
    pub fn forwards_pushes(&self) -> bool {
        self.has_flag(FORWARDS_PUSHES)
    }

    pub(crate) fn has_subscribers(&self) -> bool {
        self.has_flag(HAS_SUBSCRIBERS)
    }

    /// A declared queue keeps its pushes, because its consumers may not have popped since a restart.
    pub(crate) fn is_consumed_by_subscribers(&self) -> bool {
        self.has_subscribers() && self.configuration().tier != Tier::Declared
    }

    pub(crate) fn has_workers_or_subscribers(&self) -> bool {
        self.has_flag(HAS_WORKERS | HAS_SUBSCRIBERS)
    }

    pub(crate) fn is_attached(&self) -> bool {
        self.has_flag(ATTACHED)
    }

    /// Whether this is a placeholder that only observers use. For other clients, it does not exist.
    pub(crate) fn is_only_observed(&self) -> bool {
        self.is_placeholder() && self.state.load(Ordering::Acquire) & KEPT == 0
    }
}
