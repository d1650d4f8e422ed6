//! The broker's limits and defaults, which turn a queue's requested options into effective ones.

use crate::types::{EffectiveOptions, QueueOptions};
use queen_types::{RateLimit, limits};

/// Limits and defaults of ephemeral queues, fixed at startup.
#[derive(Clone, Copy, Debug)]
pub struct RegistryConfig {
    /// Maximum payload bytes across all queues. Also limits their `Overhead`.
    pub broker_bytes: u64,
    /// Default and maximum of a queue's `maxBytes`.
    pub queue_bytes: u64,
    /// Default and maximum of a queue's `maxLength`.
    pub queue_length: u64,
    /// Default lease duration.
    pub lease_ms: u64,
    /// Default number of delivery attempts.
    pub retry_limit: u32,
    /// Upper bound on TTLs. It does not give a TTL to messages that have none.
    pub max_ttl_ms: Option<u64>,
    /// Default of a queue's `groupExpiresMs`.
    pub group_expires_ms: Option<u64>,
    /// Default push rate limit per tenant; `None` means unlimited.
    pub rate: Option<RateLimit>,
    /// Whether tenants without a grant are rejected.
    pub require_grant: bool,
    /// Maximum number of tenants.
    pub tenants: usize,
    /// Number of shards.
    pub shards: u16,
}

impl RegistryConfig {
    /// Limits a TTL to [`Self::max_ttl_ms`].
    pub fn clamp_ttl(&self, ttl_ms: Option<u64>) -> Option<u64> {
        ttl_ms.map(|ms| ms.min(self.max_ttl_ms.unwrap_or(limits::TTL_MS_MAX)))
    }

    /// Fills in defaults and clamps the options to their limits. See `docs/reference/queues.md#ephemeral-options`.
    pub fn effective(&self, requested: &QueueOptions) -> EffectiveOptions {
        let clamp = |requested: Option<u64>, default: u64, ceiling: u64| match requested {
            None | Some(0) => default,
            Some(value) => value.clamp(1, ceiling),
        };
        let mut window_buffer = requested.window_buffer;
        window_buffer.ms = window_buffer.ms.min(limits::WINDOW_MS_MAX);
        window_buffer.count = window_buffer.count.min(limits::WINDOW_COUNT_MAX);
        EffectiveOptions {
            max_bytes: clamp(requested.max_bytes, self.queue_bytes, self.queue_bytes),
            max_length: clamp(requested.max_length, self.queue_length, self.queue_length),
            policy: requested.policy,
            ttl_ms: self.clamp_ttl(requested.ttl_ms),
            queue_expires_ms: requested.queue_expires_ms,
            group_expires_ms: requested.group_expires_ms.or(self.group_expires_ms),
            lease_ms: clamp(requested.lease_ms, self.lease_ms, limits::LEASE_MS_MAX),
            retry_limit: requested
                .retry_limit
                .map_or(self.retry_limit, |limit| limit.min(limits::RETRY_LIMIT_MAX) as u32),
            window_buffer,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::registry::tests::config;

    #[test]
    fn options_are_clamped_and_zero_means_default() {
        let config = config();
        let requested = QueueOptions {
            max_bytes: Some(1_000_000),
            max_length: Some(0),
            retry_limit: Some(0),
            ttl_ms: Some(0),
            lease_ms: Some(u64::MAX),
            ..QueueOptions::default()
        };
        let effective = config.effective(&requested);
        assert_eq!((effective.max_bytes, effective.max_length), (100, 10));
        assert_eq!((effective.retry_limit, effective.ttl_ms), (0, Some(0)));
        assert_eq!(effective.lease_ms, limits::LEASE_MS_MAX);
    }
}
