//! The bytes of the spool that each tenant occupies, so that one tenant cannot fill it.
//!
//! The counts are derived from the files: `log` adds entries when it opens or appends them, and
//! subtracts them when it removes their file.

use super::format::{ENTRY_HEADER_BYTES, intact_entries};
use crate::types::SpoolEntry;
use queen_types::{TenantId, TenantLedger, fits_fair_share};

/// The tenant of an entry, and its size in the file.
pub(super) type EntrySize = (TenantId, usize);

#[derive(Debug, Default)]
pub(super) struct SpoolLedger {
    bytes: TenantLedger,
}

impl SpoolLedger {
    /// Returns the first tenant whose share is too small for its `entries`.
    pub(super) fn find_exceeded(
        &self,
        entries: &[EntrySize],
        used: u64,
        limit: u64,
    ) -> Option<TenantId> {
        let mut added = TenantLedger::default();
        for &(tenant, bytes) in entries {
            let held = self.bytes.held(Some(tenant)) + added.held(Some(tenant));
            if !fits_fair_share(held as u64, bytes as u64, used + added.total() as u64, limit) {
                return Some(tenant);
            }
            added.add(Some(tenant), bytes);
        }
        None
    }

    pub(super) fn add(&mut self, entries: impl IntoIterator<Item = EntrySize>) {
        for (tenant, bytes) in entries {
            self.bytes.add(Some(tenant), bytes);
        }
    }

    pub(super) fn subtract(&mut self, entries: impl IntoIterator<Item = EntrySize>) {
        for (tenant, bytes) in entries {
            // The file is read again, and may have entries that were never counted.
            self.bytes.subtract(Some(tenant), bytes.min(self.bytes.held(Some(tenant))));
        }
    }
}

/// The intact entries of a file whose first entry has the number `first`.
pub(super) fn entry_sizes(file: &[u8], first: u64) -> impl Iterator<Item = EntrySize> {
    intact_entries(file, first).filter_map(|entry| {
        let bytes = ENTRY_HEADER_BYTES + entry.message.len();
        Some((SpoolEntry::read_tenant(entry.message)?, bytes))
    })
}
