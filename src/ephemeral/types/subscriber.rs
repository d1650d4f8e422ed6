//! What the pop of a topic's subscriber says about its sender (docs/topics.md).

use std::fmt;
use std::num::NonZeroU64;

/// Marks the pop of a subscriber, which has a consumer group of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Subscriber {
    /// The position in the last reply that the subscriber has received.
    pub position: Position,
}

/// Says how far a subscriber has read. Its group has a position too, and if the two differ, a reply
/// was lost or the group has been created again. Clients see 32 hexadecimal digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Position {
    /// Distinguishes subscribers that have used the same name.
    pub(crate) holder: NonZeroU64,
    /// Advances with each delivery from a random start. It is 0 before the first reply.
    pub(crate) counter: u64,
}

impl Position {
    /// Returns the position of a subscriber that has not received a reply yet.
    pub fn opening() -> Position {
        Position { holder: Position::random_number(), counter: 0 }
    }

    pub(crate) fn is_opening(self) -> bool {
        self.counter == 0
    }

    pub(crate) fn parse(text: &str) -> Option<Position> {
        let number = u128::from_str_radix(text, 16).ok().filter(|_| text.len() == 32)?;
        Some(Position { holder: NonZeroU64::new((number >> 64) as u64)?, counter: number as u64 })
    }

    /// The result is below 2^63, so a counter that starts there never wraps.
    pub(crate) fn random_number() -> NonZeroU64 {
        let (high, low) = uuid::Uuid::new_v4().as_u64_pair();
        NonZeroU64::MIN | (high.rotate_left(32) ^ low) >> 1
    }
}

impl fmt::Display for Position {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:016x}{:016x}", self.holder, self.counter)
    }
}
