//! Ephemeral metadata persisted in PostgreSQL: queue declarations and tenant grants.

use queen_types::TenantId;

/// The stored result of a `configure` request, from which a queue is recreated after a restart.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Declaration {
    pub tenant: TenantId,
    /// Not validated: the row may have been edited by hand.
    pub queue: String,
    /// A JSON object, exactly as the client sent it.
    pub options: String,
}

/// Per-tenant access and quotas, set by the operator. See `docs/operations/security.md#grants`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Grant {
    /// Whether the tenant may use ephemeral queues.
    pub enabled: bool,
    /// Maximum payload bytes across the tenant's queues; `None` means no tenant limit.
    pub max_bytes: Option<u64>,
    /// Maximum number of queues, declared and implicit; `None` means no tenant limit.
    pub max_queues: Option<u64>,
    /// Push rate limit; `None` selects the broker's default.
    pub messages_per_second: Option<u64>,
}
