//! The calls of the requests in one ring (partition). They are kept beside the slots, so that
//! ordinary messages need no room for them.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::types::StoredCall;

/// The memory of a `StoredCall`, its `Call` with a typical id, and its entry in the table.
const CALL_BYTES: usize = 208;

#[derive(Debug, Default)]
pub(crate) struct Calls {
    /// One entry per stored request.
    by_sequence: BTreeMap<u64, Arc<StoredCall>>,
    /// Earlier requests have been delivered or wait for a responder, so they need no live consumer.
    checked_below: u64,
}

impl Calls {
    pub(super) fn insert(&mut self, sequence: u64, call: Arc<StoredCall>) {
        self.by_sequence.insert(sequence, call);
        self.check_again_from(sequence);
    }

    #[inline(never)]
    pub(super) fn remove(&mut self, sequence: u64) {
        self.by_sequence.remove(&sequence);
    }

    #[inline(never)]
    pub(super) fn get(&self, sequence: u64) -> Option<Arc<StoredCall>> {
        self.by_sequence.get(&sequence).cloned()
    }

    pub(super) fn len(&self) -> usize {
        self.by_sequence.len()
    }

    pub(super) fn overhead_bytes(&self) -> usize {
        self.len() * CALL_BYTES
    }

    /// Counts the requests from `sequence` on as unchecked.
    pub(super) fn check_again_from(&mut self, sequence: u64) {
        self.checked_below = self.checked_below.min(sequence);
    }

    pub(super) fn has_unchecked(&self) -> bool {
        self.by_sequence.last_key_value().is_some_and(|(&last, _)| last >= self.checked_below)
    }

    /// Returns the oldest unchecked request, and counts it as checked.
    pub(super) fn check_next(&mut self) -> Option<(u64, Arc<StoredCall>)> {
        let (&sequence, call) = self.by_sequence.range(self.checked_below..).next()?;
        self.checked_below = sequence + 1;
        Some((sequence, Arc::clone(call)))
    }

    pub(crate) fn into_values(self) -> impl Iterator<Item = Arc<StoredCall>> {
        self.by_sequence.into_values()
    }
}
