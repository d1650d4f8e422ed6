//! The bytes of the spool that each tenant occupies, so that one tenant cannot fill it.
//!
//! The counts are derived from the files: `log` adds entries when it opens or appends them, and
//! subtracts them when it removes their file.

use hashbrown::HashMap;

use super::format::{ENTRY_HEADER_BYTES, intact_entries};
use crate::types::SpoolEntry;
use queen_types::{TenantId, fits_fair_share};

/// The tenant of an entry, and its size in the file.
pub(super) type EntrySize = (TenantId, u64);

#[derive(Debug, Default)]
pub(super) struct TenantShares {
    bytes: HashMap<TenantId, u64>,
}

impl TenantShares {
    /// Returns the first tenant whose share is too small for its `entries`.
    pub(super) fn find_exceeded(
        &self,
        entries: &[EntrySize],
        mut used: u64,
        limit: u64,
    ) -> Option<TenantId> {
        let mut totals = HashMap::new();
        for &(tenant, bytes) in entries {
            let held = totals.entry(tenant).or_insert_with(|| self.held(tenant));
            if !fits_fair_share(*held, bytes, used, limit) {
                return Some(tenant);
            }
            *held += bytes;
            used += bytes;
        }
        None
    }

    fn held(&self, tenant: TenantId) -> u64 {
        self.bytes.get(&tenant).copied().unwrap_or(0)
    }

    pub(super) fn add(&mut self, entries: impl IntoIterator<Item = EntrySize>) {
        for (tenant, bytes) in entries {
            *self.bytes.entry(tenant).or_default() += bytes;
        }
    }

    pub(super) fn subtract(&mut self, entries: impl IntoIterator<Item = EntrySize>) {
        for (tenant, bytes) in entries {
            match self.held(tenant).saturating_sub(bytes) {
                0 => self.bytes.remove(&tenant),
                left => self.bytes.insert(tenant, left),
            };
        }
    }
}

/// The intact entries of a file whose first entry has the number `first`.
pub(super) fn entry_sizes(file: &[u8], first: u64) -> impl Iterator<Item = EntrySize> {
    intact_entries(file, first).filter_map(|entry| {
        let bytes = ENTRY_HEADER_BYTES + entry.message.len();
        Some((SpoolEntry::read_tenant(entry.message)?, bytes as u64))
    })
}
