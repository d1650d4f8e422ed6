//! Limits the memory that the connections and sessions of one core have beyond
//! [`CONNECTION_BYTES`](queen_types::limits::CONNECTION_BYTES) each: pipelined requests, large heads
//! and large read buffers.
//!
//! A connection needs none of it to run one ordinary request at a time. A client that uses the
//! budget up therefore slows others down, but does not make their requests fail.

use std::cell::Cell;
use std::rc::Rc;

/// The budget of one core. Clones share it.
#[derive(Clone, Debug)]
pub struct ConnectionBudget(Rc<Usage>);

#[derive(Debug)]
struct Usage {
    quarter_bytes: usize,
    used_bytes: Cell<usize>,
}

impl ConnectionBudget {
    pub(super) fn new(limit_bytes: usize) -> ConnectionBudget {
        let usage = Usage { quarter_bytes: limit_bytes / 4, used_bytes: Cell::new(0) };
        ConnectionBudget(Rc::new(usage))
    }

    /// Whether buffers may be larger than necessary. Idle connections keep those, so they get only
    /// the first quarter.
    #[inline]
    pub(super) fn allows_large_buffers(&self) -> bool {
        self.0.used_bytes.get() < self.0.quarter_bytes
    }

    /// Whether a client may start a request before its earlier ones are complete.
    #[inline]
    pub fn allows_pipelining(&self) -> bool {
        self.0.used_bytes.get() < 3 * self.0.quarter_bytes
    }

    /// Whether even the last quarter is used, which is for requests that would otherwise fail.
    pub fn is_full(&self) -> bool {
        self.0.used_bytes.get() >= 4 * self.0.quarter_bytes
    }

    /// Counts `bytes`, even beyond the limit.
    pub fn charge(&self, bytes: usize) -> ConnectionCharge {
        let charge = ConnectionCharge { budget: self.clone(), bytes: Cell::new(0) };
        charge.set(bytes);
        charge
    }
}

/// Bytes that count against a [`ConnectionBudget`] until this is dropped.
#[derive(Debug)]
pub struct ConnectionCharge {
    budget: ConnectionBudget,
    bytes: Cell<usize>,
}

impl ConnectionCharge {
    #[inline]
    pub fn bytes(&self) -> usize {
        self.bytes.get()
    }

    #[inline]
    pub fn set(&self, bytes: usize) {
        let previous_bytes = self.bytes.replace(bytes);
        self.budget.0.used_bytes.update(|used| used - previous_bytes + bytes);
    }
}

impl Drop for ConnectionCharge {
    fn drop(&mut self) {
        self.set(0);
    }
}
