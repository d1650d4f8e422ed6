//! The routing key and the wait limit of a call.

use std::time::Duration;

use tokio::time::Instant;

use crate::{DURATION_MAX, Error};

#[derive(Default)]
pub(crate) struct CallOptions {
    routing_key: Option<String>,
    /// The end of the wait limit, which a retry does not extend.
    pub(crate) start_by: Option<Instant>,
}

impl CallOptions {
    pub(crate) fn new(
        routing_key: Option<String>,
        max_wait: Option<Duration>,
    ) -> Result<CallOptions, Error> {
        if routing_key.as_ref().is_some_and(|key| !(1..=u8::MAX.into()).contains(&key.len())) {
            return Err(Error::invalid("routing_key must have 1 to 255 bytes"));
        }
        if max_wait.is_some_and(|limit| limit.is_zero()) {
            return Err(Error::invalid("max_wait must be positive"));
        }
        let start_by = max_wait.map(|limit| Instant::now() + limit.min(DURATION_MAX));
        Ok(CallOptions { routing_key, start_by })
    }

    /// Returns the start of the frame's name for one attempt, which is empty without options. See
    /// "Options of a call" in docs/reference/sessions.md.
    pub(crate) fn encode(&self) -> Box<[u8]> {
        if self.routing_key.is_none() && self.start_by.is_none() {
            return Box::default();
        }
        let max_wait_ms = self.start_by.map_or(0, left_ms);
        let key = self.routing_key.as_deref().unwrap_or_default().as_bytes();
        [&max_wait_ms.to_le_bytes()[..], &[key.len() as u8], key].concat().into()
    }
}

/// Rounds up, so that the broker does not end a call early.
pub(crate) fn left_ms(end: Instant) -> u32 {
    ((end - Instant::now()).as_millis() + 1).min(DURATION_MAX.as_millis()) as u32
}
