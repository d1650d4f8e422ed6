//! Paces the verification of tokens that are not cached.
//!
//! Anyone can make a core verify a signature, which costs as much as a hundred requests. Connections
//! therefore take turns, one per event-loop iteration. However many tokens are forged, clients with
//! a cached token share each iteration with at most one of them.

use std::time::Duration;

use crate::auth::Authenticator;
use crate::http::Head;
use crate::net::Deferral;
use crate::runtime::{self, TurnQueue};

/// How long a token with an unknown key id waits for the key set to be reloaded.
const RELOAD_WAIT_MS: u64 = 3_000;
const RELOAD_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A first-in, first-out queue of one core's connections.
#[derive(Default)]
pub(super) struct VerificationQueue {
    turns: TurnQueue,
}

impl VerificationQueue {
    /// Returns the wait for the request's turn, or `None` if it has no token to verify.
    pub(super) fn defer(&self, authenticator: &Authenticator, head: &Head<'_>) -> Option<Deferral> {
        let token = authenticator.uncached_token(head)?;
        let (queue, reload) = (self.turns.clone(), authenticator.reload_keys_for(token));
        Some(Box::pin(async move {
            if let Some(is_finished) = reload {
                let deadline = runtime::now().after_ms(RELOAD_WAIT_MS);
                while !is_finished() && runtime::now() < deadline {
                    runtime::sleep(RELOAD_POLL_INTERVAL).await;
                }
            }
            queue.take_turn().await;
        }))
    }
}
