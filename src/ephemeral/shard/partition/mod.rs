//! The state of a single partition: its messages, and each consumer group's progress through them.
//!
//! [`Ring`] is the entry point. Nothing here knows the shard, the queue or the registry: an
//! operation takes the time and the options as arguments, and reports its side effects in
//! [`Changes`].
//!
//! | Concern | Modules |
//! |---|---|
//! | Delivery, expiry and eviction | `ring`, `operation` |
//! | Message storage | `slots`, `chunks`, `segmented`, `ttl_index` |
//! | Consumer groups | `cursor`, `cursors`, `dormant`, `leases` |
//! | Removed messages | `dropped`, `garbage` |

mod chunks;
mod cursor;
mod cursors;
mod dormant;
mod dropped;
mod garbage;
mod leases;
mod operation;
mod ring;
mod segmented;
mod slots;
mod ttl_index;

pub(crate) use self::cursor::Cursor;
pub(crate) use self::garbage::Garbage;
pub(crate) use self::operation::{
    Changes, Progress, ResponseSize, RingOptions, TakeLimits, TakeParams,
};
pub(crate) use self::ring::{Abandoned, Ring, RingCheckpoint, Settlement};
pub(crate) use self::slots::LingerTotal;
