//! Paces anonymous requests and those that have no cached token, if authentication is enabled.
//!
//! Anyone can make a core verify a signature or render the metrics, which costs as much as a
//! hundred requests. Such requests are therefore queued. Clients with a cached token share each
//! event-loop iteration with at most one verification and one anonymous request.
//!
//! A connection writes its output before it waits. An anonymous one therefore has only one small
//! response at a time, and uses none of the response budget.

use std::time::Duration;

use crate::routing::router::Router;
use queen_auth::TokenState;
use queen_http::Head;
use queen_net::Deferral;
use queen_runtime::{self as runtime, TurnQueue};

/// How long a token with an unknown key id waits for the key set to be reloaded.
const RELOAD_WAIT_MS: u64 = 3_000;
const RELOAD_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// First-in, first-out queues of one core's connections.
#[derive(Default)]
pub(crate) struct VerificationQueue {
    /// Requests whose token must be verified.
    turns: TurnQueue,
    /// Requests without a usable token. They are queued separately, so that they do not delay new tokens.
    anonymous_turns: TurnQueue,
}

impl VerificationQueue {
    /// Returns a future that completes when the request may run, or `None` if it can run at once.
    pub(crate) fn defer(
        &self,
        router: &Router,
        head: &Head<'_>,
        is_admitted: bool,
    ) -> Option<Deferral> {
        let authenticator = router.authenticator.as_ref()?;
        match authenticator.token_state(head) {
            // The cache also has expired tokens, and those of end users.
            TokenState::Cached
                if is_admitted || authenticator.trusted_principal(head).is_some() =>
            {
                None
            }
            TokenState::Missing if router.skips_authentication(head) => None,
            TokenState::Cached | TokenState::Missing => {
                let queue = self.anonymous_turns.clone();
                Some(Box::pin(async move { queue.take_turn().await }))
            }
            TokenState::Unverified(token) => self.defer_token(router, token),
        }
    }

    /// Like [`Self::defer`], for a token that is not in a header.
    pub(crate) fn defer_token(&self, router: &Router, token: &[u8]) -> Option<Deferral> {
        let authenticator = router.authenticator.as_ref().filter(|auth| !auth.is_cached(token))?;
        let reload = authenticator.reload_keys_for(token);
        let queue = self.turns.clone();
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
