//! The hold of a higher layer on a queue, and the state that it keeps in the registry.

use std::any::Any;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};

use super::{ATTACHED, DEAD, FORWARDS_PUSHES, HELD_IN_USE, SharedQueue};
use queen_types::MonoTime;

/// Keeps a queue from being collected as idle. A queue has at most one, on its home shard; see
/// [`Shard::attach`](crate::shard::Shard::attach).
#[derive(Debug, derive_more::Deref)]
pub struct Attachment(Arc<SharedQueue>);

impl Attachment {
    /// Returns `None` if the queue is dead.
    pub(crate) fn new(queue: &Arc<SharedQueue>) -> Option<Attachment> {
        let is_alive = queue.state.fetch_or(ATTACHED, Ordering::AcqRel) & DEAD == 0;
        is_alive.then(|| Attachment(Arc::clone(queue)))
    }

    /// Sets whether every later push, on any shard, causes a
    /// [`QueueEvent::Pushed`](crate::shard::QueueEvent::Pushed). Without a consumer group, its
    /// messages then only linger. The flag also exempts the queue from `queueExpiresMs`, and its
    /// partitions from early collection.
    pub fn set_forwards_pushes(&self, forwards: bool) {
        self.set_flag(FORWARDS_PUSHES, forwards);
    }

    /// Sets whether the queue is exempt from `queueExpiresMs`, and restarts that period.
    pub fn set_in_use(&self, now: MonoTime, is_in_use: bool) {
        self.set_flag(HELD_IN_USE, is_in_use);
        self.renew(now);
    }

    fn set_flag(&self, flag: u64, is_set: bool) {
        if is_set {
            self.state.fetch_or(flag, Ordering::SeqCst);
        } else {
            self.state.fetch_and(!flag, Ordering::SeqCst);
        }
    }
}

impl Drop for Attachment {
    fn drop(&mut self) {
        self.set_flag(ATTACHED | FORWARDS_PUSHES | HELD_IN_USE, false);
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

    /// See [`Attachment::set_forwards_pushes`].
    #[inline]
    pub fn forwards_pushes(&self) -> bool {
        self.state.load(Ordering::SeqCst) & FORWARDS_PUSHES != 0
    }

    pub(crate) fn is_attached(&self) -> bool {
        self.state.load(Ordering::Acquire) & ATTACHED != 0
    }

    pub(crate) fn is_held_in_use(&self) -> bool {
        self.state.load(Ordering::Acquire) & HELD_IN_USE != 0
    }
}
