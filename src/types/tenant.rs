//! Tenant identifiers. Every queue belongs to exactly one tenant.

use uuid::Uuid;

/// A tenant's UUID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, derive_more::Display)]
#[display("{}", self.as_uuid())]
pub struct TenantId(u128);

impl TenantId {
    pub fn as_uuid(self) -> Uuid {
        Uuid::from_u128(self.0)
    }

    /// The tenant of every request when tenancy is disabled.
    pub const DEFAULT: TenantId = TenantId(1);

    /// Parses a UUID in simple, hyphenated, braced or URN form.
    pub fn parse(text: &str) -> Option<TenantId> {
        Uuid::try_parse(text).ok().map(|uuid| TenantId(uuid.as_u128()))
    }

    pub const fn from_u128(bits: u128) -> TenantId {
        TenantId(bits)
    }

    pub const fn as_u128(self) -> u128 {
        self.0
    }
}
