//! Keeps a leader without `QUEEN_ENCRYPTION_KEY` from storing plain text in a queue that has
//! `encryptionEnabled`. Requests are rejected. Timers, expiry and spool replays wait for the key.

use super::planner::Planner;
use super::push::ValidatedPush;
use crate::cache::QueueKey;
use queen_types::RequestError;

/// The interval at which expiry tries again to forward a message that needs the key.
const RETRY_US: i64 = 5_000_000;

pub(crate) fn describe(queue: &str) -> String {
    format!(
        "queue {queue:?} has encryptionEnabled, but the broker has no key; restart it with \
         QUEEN_ENCRYPTION_KEY, or turn the option off"
    )
}

pub(crate) fn error(queue: &str) -> RequestError {
    RequestError::DurableUnavailable { reason: describe(queue), outcome_unknown: false }
}

impl Planner<'_> {
    /// Fails if the queue's payloads must be encrypted and there is no key.
    pub(crate) fn check_key(&self, queue: QueueKey) -> Result<(), RequestError> {
        if !self.settings.cipher.has_key() && self.options(queue).encryption {
            return Err(error(&self.cache.queue(queue).name));
        }
        Ok(())
    }

    pub(crate) fn check_keys(&self, pushes: &[ValidatedPush]) -> Result<(), RequestError> {
        pushes.iter().try_for_each(|push| self.check_key(push.partition.queue))
    }

    /// When to try again after `Needs::lacks_key`. It is rounded, so that repeated checks of the same
    /// subject become one row.
    pub(crate) fn key_retry_us(&self) -> i64 {
        (self.now_us / RETRY_US + 1) * RETRY_US
    }
}
