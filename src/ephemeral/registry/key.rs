//! Keys for the registry's B-trees, ordered by tenant and then by queue name.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::sync::Arc;

use super::SharedQueue;
use queen_types::TenantId;

/// An owned key. The name is shared with the queue.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct QueueKey(pub(super) TenantId, pub(super) Arc<str>);

/// Common borrowed form of all keys, which allows lookup by `(TenantId, &str)` without allocating.
pub(super) trait Key {
    fn parts(&self) -> (TenantId, &str);
}

impl Key for QueueKey {
    fn parts(&self) -> (TenantId, &str) {
        (self.0, &self.1)
    }
}

/// Orders a queue by its own tenant and name, so that a set entry is a single pointer.
#[derive(Debug)]
pub(super) struct QueueByName(pub(super) Arc<SharedQueue>);

impl Key for QueueByName {
    fn parts(&self) -> (TenantId, &str) {
        (self.0.tenant().id(), self.0.name())
    }
}

impl PartialEq for QueueByName {
    fn eq(&self, other: &Self) -> bool {
        self.parts() == other.parts()
    }
}

impl Eq for QueueByName {}

impl PartialOrd for QueueByName {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for QueueByName {
    fn cmp(&self, other: &Self) -> Ordering {
        self.parts().cmp(&other.parts())
    }
}

impl<'a> Borrow<dyn Key + 'a> for QueueByName {
    fn borrow(&self) -> &(dyn Key + 'a) {
        self
    }
}

impl Key for (TenantId, &str) {
    fn parts(&self) -> (TenantId, &str) {
        (self.0, self.1)
    }
}

impl<'a> Borrow<dyn Key + 'a> for QueueKey {
    fn borrow(&self) -> &(dyn Key + 'a) {
        self
    }
}

impl PartialEq for dyn Key + '_ {
    fn eq(&self, other: &Self) -> bool {
        self.parts() == other.parts()
    }
}

impl Eq for dyn Key + '_ {}

impl PartialOrd for dyn Key + '_ {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for dyn Key + '_ {
    fn cmp(&self, other: &Self) -> Ordering {
        self.parts().cmp(&other.parts())
    }
}
