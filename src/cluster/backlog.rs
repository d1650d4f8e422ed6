//! Limits the small frames that all links of a broker have yet to write. The request and response
//! budgets count only frames over [`UNBUDGETED_BYTES`](queen_types::limits::UNBUDGETED_BYTES).

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use queen_types::limits::LINK_BYTES;

/// One link's part of the total. Its first [`LINK_BYTES`] are exempt, so a link that keeps up is
/// not affected by slow ones, and does not write to the shared counter.
pub(super) struct LinkCharge {
    total_bytes: Arc<AtomicUsize>,
    total_bytes_max: usize,
    excess_bytes: Cell<usize>,
}

impl LinkCharge {
    pub(super) fn new(total_bytes: Arc<AtomicUsize>, total_bytes_max: usize) -> LinkCharge {
        LinkCharge { total_bytes, total_bytes_max, excess_bytes: Cell::new(0) }
    }

    pub(super) fn set(&self, bytes: usize) {
        let excess_bytes = bytes.saturating_sub(LINK_BYTES);
        let previous_bytes = self.excess_bytes.replace(excess_bytes);
        if excess_bytes != previous_bytes {
            // The addition wraps, so this also subtracts.
            self.total_bytes.fetch_add(excess_bytes.wrapping_sub(previous_bytes), Relaxed);
        }
    }

    /// The room for new requests, or `None` if the link is exempt. Half of the limit is kept for
    /// the responses to admitted requests, which cannot be rejected.
    pub(super) fn free_bytes(&self) -> Option<usize> {
        (self.excess_bytes.get() > 0)
            .then(|| (self.total_bytes_max / 2).saturating_sub(self.total_bytes.load(Relaxed)))
    }

    /// Whether the link must close.
    pub(super) fn is_overdrawn(&self) -> bool {
        self.excess_bytes.get() > 0 && self.total_bytes.load(Relaxed) > self.total_bytes_max
    }
}

impl Drop for LinkCharge {
    fn drop(&mut self) {
        self.set(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use queen_types::limits::LINKS_BYTES_MAX;

    #[test]
    fn slow_links_share_one_limit_that_spares_other_links() {
        let total_bytes = Arc::new(AtomicUsize::new(0));
        let [first, second, healthy] =
            [(); 3].map(|()| LinkCharge::new(Arc::clone(&total_bytes), LINKS_BYTES_MAX));
        healthy.set(LINK_BYTES);
        first.set(LINK_BYTES + LINKS_BYTES_MAX / 2);
        second.set(LINK_BYTES + 1);
        assert_eq!(second.free_bytes(), Some(0));
        assert!(!second.is_overdrawn());

        second.set(LINKS_BYTES_MAX);
        assert!(second.is_overdrawn());
        assert!(healthy.free_bytes().is_none() && !healthy.is_overdrawn());
        drop((first, second));
        assert_eq!(total_bytes.load(Relaxed), 0);
    }
}
