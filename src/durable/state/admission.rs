//! Rejects KV, lock and timer requests on arrival if an operator has paused the feature, or the
//! tenant has exceeded its rate limit.

use hashlink::LruCache;

use crate::status::Pauses;
use crate::types::{Command, KvOp, LockAction};
use queen_types::{Bucket, MonoTime, RateLimit, RequestError, StateLimits, TenantId};

/// Beyond this many buckets, the least recently used one is reset.
const BUCKETS_MAX: usize = 65_536;

pub(crate) struct StateLimiter {
    limits: StateLimits,
    /// Token buckets, keyed by tenant and by whether the bucket is for writes.
    buckets: LruCache<(TenantId, bool), Bucket>,
}

impl StateLimiter {
    pub(crate) fn new(limits: StateLimits) -> StateLimiter {
        StateLimiter { limits, buckets: LruCache::new(BUCKETS_MAX) }
    }

    /// A request costs one token, however many operations it has.
    pub(crate) fn admit(
        &mut self,
        tenant: TenantId,
        command: &Command,
        pauses: Pauses,
        now_us: i64,
    ) -> Result<(), RequestError> {
        let (kv, locks, timers) = command.state_ops();
        let uses_kv = !kv.is_empty() || !locks.is_empty();
        // The DELETE route always works, so that an unwanted timer can be stopped.
        if (!uses_kv && timers.is_empty())
            || matches!(command, Command::Timers { is_single: true, .. })
        {
            return Ok(());
        }
        let in_transaction = matches!(command, Command::Transaction(_));
        if pauses.kv && uses_kv {
            return Err(RequestError::StatePaused { code: "kv_disabled", in_transaction });
        }
        if pauses.timer_scheduling && timers.iter().any(|op| op.schedule().is_some()) {
            return Err(RequestError::StatePaused { code: "timers_disabled", in_transaction });
        }
        let is_write = !timers.is_empty()
            || kv.iter().any(KvOp::is_write)
            || locks.iter().any(|op| op.action != LockAction::Get);
        let (per_second, setting) = if is_write {
            (self.limits.writes_per_s, "QUEEN_KV_WRITE_RATE")
        } else {
            (self.limits.reads_per_s, "QUEEN_KV_READ_RATE")
        };
        if per_second == 0 {
            return Ok(());
        }
        let limit = RateLimit { per_second, burst: 2 * per_second };
        let bucket = self.buckets.entry((tenant, is_write)).or_insert_with(Bucket::default);
        bucket
            .charge(limit, 1, MonoTime::from_us(now_us as u64))
            .map_err(|_| RequestError::StateRateLimited { setting })
    }
}
