//! Topics, from a queue to its subscribers.
//!
//! | Role | Modules |
//! |---|---|
//! | Home shard | `topic` |
//! | Any shard that sends messages | `dropped` |
//! | Subscriber's shard | `subscribers`, `fan_out`, `log`, `sizes`, `turns` |

pub(super) mod dropped;
pub(super) mod fan_out;
pub(super) mod log;
pub(super) mod move_gaps;
pub(crate) mod shared;
mod sizes;
pub(super) mod subscribers;
pub(super) mod topic;
mod turns;
