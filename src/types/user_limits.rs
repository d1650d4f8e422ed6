//! The limits of each end user on one broker (docs/operations/security.md#end-users).

use super::RateLimit;

/// The limits of one subject whose token has the role `end-user`. The others derive from these.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UserLimits {
    pub sessions: u64,
    /// The size of the headers and the payload of one call or publish.
    pub message_bytes: u64,
    pub operations_per_s: u64,
    /// The unread output above which replies are dropped.
    pub unsent_bytes: u64,
}

/// One of the limits of an end user.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UserLimit {
    Sessions,
    Subscriptions,
    /// Calls, publishes and requests for members that are in progress.
    Calls,
    UnsentBytes,
    MessageBytes,
    Rate,
}

impl UserLimits {
    pub fn get(&self, limit: UserLimit) -> u64 {
        match limit {
            UserLimit::Sessions => self.sessions,
            UserLimit::Subscriptions => 8 * self.sessions,
            UserLimit::Calls => 4 * self.sessions,
            UserLimit::UnsentBytes => self.unsent_bytes,
            UserLimit::MessageBytes => self.message_bytes,
            UserLimit::Rate => self.operations_per_s,
        }
    }

    /// The burst lets all tabs of a user subscribe again at once, after a reconnect.
    pub fn rate(&self) -> RateLimit {
        let burst = (4 * self.operations_per_s).max(self.get(UserLimit::Subscriptions));
        RateLimit { per_second: self.operations_per_s, burst }
    }

    /// The frames that are read, including those that are rejected. It has room for a cancel after
    /// each operation and for heartbeats, and a user somewhat above [`Self::rate`] gets its errors
    /// without a pause.
    pub fn frame_rate(&self) -> RateLimit {
        let RateLimit { per_second, burst } = self.rate();
        RateLimit { per_second: 2 * per_second + self.sessions, burst: 4 * burst }
    }

    /// The limit on a WebSocket message. It has room for a batch of frames, and for a frame that is
    /// somewhat too large, which then gets an error instead of ending the session.
    pub fn batch_bytes(&self) -> u64 {
        4 * self.message_bytes
    }
}

impl UserLimit {
    /// Completes the sentence "the user has reached the limit of N ...".
    pub(crate) fn text(self) -> &'static str {
        match self {
            UserLimit::Sessions => "sessions (QUEEN_USER_MAX_SESSIONS); close another one",
            UserLimit::Subscriptions => {
                "subscriptions (8 times QUEEN_USER_MAX_SESSIONS); end another one"
            }
            UserLimit::Calls => {
                "calls and publishes in progress (4 times QUEEN_USER_MAX_SESSIONS); wait for some \
                 to end"
            }
            UserLimit::UnsentBytes => {
                "unread bytes (128 times QUEEN_USER_MAX_MESSAGE_BYTES, or a third of \
                 QUEEN_RESPONSE_BUFFER_BYTES); read replies and messages promptly"
            }
            UserLimit::MessageBytes => {
                "bytes per message (QUEEN_USER_MAX_MESSAGE_BYTES); send a smaller one"
            }
            UserLimit::Rate => "operations per second (QUEEN_USER_RATE); retry shortly",
        }
    }
}
