//! Limits on the memory of request bodies and of unsent responses, shared by all threads.
//!
//! Buffers fall into three sizes, so that larger ones cannot crowd out smaller ones:
//!
//! - Up to [`UNBUDGETED_BYTES`], a buffer is always allowed and is not counted.
//! - Up to [`MEDIUM_BUFFER_BYTES`], it may use the whole budget.
//! - Above that, it may use three quarters.
//!
//! A buffer is allowed as long as the part that it may use is not full, even if the buffer is
//! larger than the rest of that part. Large buffers therefore cannot starve, and each thread
//! exceeds the limit by at most one allowed buffer.

mod peer_shares;

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use super::RequestError;
use crate::limits::{MEDIUM_BUFFER_BYTES, UNBUDGETED_BYTES};

/// The request was not executed, because its response would not fit in the budget.
pub const RESPONSE_BUDGET_FULL: RequestError = RequestError::Overloaded {
    text: "too many large responses are waiting to be read (QUEEN_RESPONSE_BUFFER_BYTES); retry shortly",
};

/// A broker's memory budgets for request bodies and for unsent responses.
#[derive(Clone, Debug, Default)]
pub struct BufferBudgets {
    pub requests: BufferBudget,
    pub responses: BufferBudget,
}

/// A limit on the total size of buffers. Clones share the same budget. The default is unlimited.
#[derive(Clone, Debug)]
pub struct BufferBudget {
    /// The quarter reserved for buffers of up to [`MEDIUM_BUFFER_BYTES`].
    medium: Arc<Pool>,
    /// The other three quarters, for buffers of any size.
    general: Arc<Pool>,
    /// A smaller budget for the traffic of each other broker, indexed by `PeerSlot`.
    peer_shares: Arc<[BufferBudget]>,
}

#[derive(Debug)]
struct Pool {
    limit: usize,
    used: AtomicUsize,
}

impl Pool {
    fn has_room(&self) -> bool {
        self.used.load(Relaxed) < self.limit
    }
}

impl Default for BufferBudget {
    fn default() -> BufferBudget {
        BufferBudget::new(usize::MAX)
    }
}

impl BufferBudget {
    pub fn new(limit_bytes: usize) -> BufferBudget {
        BufferBudget::with_shares(limit_bytes, peer_shares::of(limit_bytes))
    }

    fn with_shares(limit_bytes: usize, peer_shares: Arc<[BufferBudget]>) -> BufferBudget {
        let pool = |limit| Arc::new(Pool { limit, used: 0.into() });
        BufferBudget {
            medium: pool(limit_bytes / 4),
            general: pool(limit_bytes / 4 * 3),
            peer_shares,
        }
    }

    pub fn used_bytes(&self) -> usize {
        self.medium.used.load(Relaxed) + self.general.used.load(Relaxed)
    }

    /// Whether more than twice the limit has been charged, by buffers that could not be refused.
    pub fn is_overdrawn(&self) -> bool {
        self.used_bytes() / 2 > self.medium.limit + self.general.limit
    }

    /// The largest buffer that is currently allowed.
    #[inline]
    pub fn allowed_bytes(&self) -> usize {
        if self.general.has_room() {
            usize::MAX
        } else if self.medium.has_room() && !self.is_overdrawn() {
            MEDIUM_BUFFER_BYTES
        } else {
            UNBUDGETED_BYTES
        }
    }

    #[inline]
    pub fn allows(&self, bytes: usize) -> bool {
        bytes <= UNBUDGETED_BYTES || bytes <= self.allowed_bytes()
    }

    /// Counts a buffer if it is allowed.
    pub fn try_charge(&self, bytes: usize) -> Option<Charge> {
        self.allows(bytes).then(|| self.charge(bytes))
    }

    /// Counts a buffer, even beyond the limit.
    #[inline]
    pub fn charge(&self, bytes: usize) -> Charge {
        if bytes <= UNBUDGETED_BYTES {
            return Charge::NONE;
        }
        let is_medium =
            bytes <= MEDIUM_BUFFER_BYTES && (self.medium.has_room() || !self.general.has_room());
        let pool = if is_medium { &self.medium } else { &self.general };
        pool.used.fetch_add(bytes, Relaxed);
        Charge {
            entry: Some(Box::new(Entry {
                pool: Arc::clone(pool),
                bytes,
                peer_share: Charge::NONE,
            })),
        }
    }
}

/// Bytes that count against a [`BufferBudget`] until this is dropped.
#[derive(Debug, Default)]
pub struct Charge {
    entry: Option<Box<Entry>>,
}

impl Charge {
    pub const NONE: Charge = Charge { entry: None };

    /// The size of the buffer, or 0 if it is too small to be counted.
    #[inline]
    pub fn bytes(&self) -> usize {
        self.entry.as_ref().map_or(0, |entry| entry.bytes)
    }
}

#[derive(Debug)]
struct Entry {
    pool: Arc<Pool>,
    bytes: usize,
    /// The same bytes, charged to another broker's share if the buffer is for that broker.
    peer_share: Charge,
}

impl Drop for Entry {
    fn drop(&mut self) {
        self.pool.used.fetch_sub(self.bytes, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn larger_buffers_leave_room_for_smaller_ones() {
        let budget = BufferBudget::new(8 << 20);
        let fill = |bytes| Vec::from_iter((0..100).map_while(|_| budget.try_charge(bytes)));
        let charges = [7 << 20, MEDIUM_BUFFER_BYTES, UNBUDGETED_BYTES].map(fill);
        assert_eq!(charges.each_ref().map(Vec::len), [1, 2, 100]);

        drop(charges);
        assert_eq!(budget.used_bytes(), 0);
        assert_eq!(fill(MEDIUM_BUFFER_BYTES).len(), 8);
    }
}
