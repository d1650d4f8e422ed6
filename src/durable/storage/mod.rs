//! The engine's access to PostgreSQL: bulk reads for the cache, and the commit of each batch.
//!
//! Every write checks the leader's *term*, a number that grows with each change of leader, so a
//! replaced leader cannot commit. See "The fence" in `docs/internals/architecture.md`. `postgres/schema/` has
//! the tables and functions.
//!
//! [`Storage`] is one connection. The engine commits a [`WriteSet`] on it, and workers use it
//! through the [`Store`] trait.

pub mod cipher;
mod cluster_key;
mod commit;
mod commit_timeout;
mod connection;
mod dead_letters;
mod expiry;
pub mod lease_id;
mod load;
mod reservations;
mod rows;
mod state;
mod store;
mod term;
mod vacuum;

pub(crate) use self::cluster_key::{ClusterKey, KeyRefusal};
pub(crate) use self::commit::replace_nul;
pub use self::commit_timeout::CommitTimeout;
pub use self::connection::Storage;
pub(crate) use self::connection::TASK_TIMEOUT_MS;
pub use self::dead_letters::StoredDeadLetter;
pub(crate) use self::dead_letters::{DeadLetterPage, matching_dead_letters};
pub(crate) use self::expiry::{
    CheckScan, CheckSubject, ExpiredOffsets, ExpiryCheck, PartitionExpiry, TenantChecks,
    count_from, expired_counts_of,
};
pub(crate) use self::load::last_if_lagging;
pub use self::reservations::Reservations;
pub(crate) use self::rows::{
    BacklogPage, DISCOVERY_PAGE_QUEUES, DiscoveryLoad, DiscoveryRow, LeasedCursor, NO_GROUP_ID,
    Segment, SegmentLoad, StreamKey, hash_of, like_patterns,
};
pub use self::rows::{
    BacklogScan, CursorRead, CursorState, HashRow, LeaseLookup, NewDeadLetter, NewGroup,
    NewPartition, NewSegment, OffsetRange, PartitionLookup, PartitionRow, QueueLoad, QueueName,
    QueuePosition, QueueRow, SegmentContent, SegmentRead, Selector, WriteSet,
};
pub use self::rows::{GroupOptions, MatchingGroup, NewDiscovery, QueueLabels};
pub use self::state::DueScan;
pub(crate) use self::state::{
    DuePage, SkippedPartition, StateKey, StateKind, StateRow, TenantUsage, Timer, kv_row_of,
};
pub use self::store::Store;
pub(crate) use self::store::{Params, READ_OFFSETS_MAX};
pub use self::term::{Term, TermStart};
