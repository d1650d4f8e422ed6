//! The engine's access to PostgreSQL: bulk reads for the cache, and the commit of each batch.
//!
//! Every write checks the leader's *term*, a number that grows with each change of leader, so a
//! replaced leader cannot commit. See "The fence" in `docs/architecture.md`. `postgres/schema/` has
//! the tables and functions.
//!
//! [`Storage`] is one connection. The engine commits a [`WriteSet`] on it, and workers use it
//! through the [`Store`] trait.

pub mod cipher;
mod commit;
mod commit_timeout;
mod connection;
mod dead_letters;
mod expiry;
pub mod lease_id;
mod load;
mod rows;
mod state;
mod store;
mod term;

pub(crate) use self::commit::replace_nul;
pub use self::commit_timeout::CommitTimeout;
pub use self::connection::Storage;
pub(crate) use self::connection::TASK_TIMEOUT_MS;
pub(crate) use self::dead_letters::matching_dead_letters;
pub use self::dead_letters::{DeadLetterPage, StoredDeadLetter};
pub(crate) use self::expiry::expired_counts_of;
pub use self::expiry::{
    CheckScan, CheckSubject, ExpiredOffsets, ExpiryCheck, PartitionExpiry, TenantChecks,
};
pub(crate) use self::load::last_if_lagging;
pub use self::rows::{
    BacklogPage, BacklogScan, CursorRead, CursorState, DiscoveryLoad, DiscoveryRow, HashRow,
    LeaseLookup, LeasedCursor, NewDeadLetter, NewGroup, NewPartition, NewSegment, OffsetRange,
    PartitionLookup, PartitionRow, QueueLoad, QueueName, QueuePosition, QueueRow, Segment,
    SegmentContent, SegmentLoad, SegmentRead, Selector, StreamKey, WriteSet,
};
pub(crate) use self::rows::{DISCOVERY_PAGE_QUEUES, NO_GROUP_ID, hash_of};
pub(crate) use self::state::kv_row_of;
pub use self::state::{
    DuePage, DueScan, StateKey, StateKind, StateRow, TenantUsage, Timer, TimerSummary,
};
pub use self::store::Store;
pub(crate) use self::store::{Params, READ_OFFSETS_MAX};
pub use self::term::{Term, TermStart};
