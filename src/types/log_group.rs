//! Log groups divide the durable data by tenant. Each tenant hashes to one group, and each group
//! has its own leader: the only broker that writes the group's data.

use std::ops::Range;

use xxhash_rust::xxh3::xxh3_64;

use super::TenantId;

/// The number of a log group, from 0.
pub type LogGroup = usize;

/// How many log groups a database has. It is fixed when the database is created.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogGroups(pub usize);

impl LogGroups {
    /// The largest number of groups. With `ID_BITS`, it keeps every id below 2^53, and therefore
    /// exact as a JSON number.
    pub const MAX: u64 = 64;

    /// The group that stores a tenant's data. Stored rows depend on this mapping.
    pub fn of(self, tenant: TenantId) -> LogGroup {
        (xxh3_64(&tenant.as_u128().to_be_bytes()) % self.0 as u64) as usize
    }

    pub fn all(self) -> Range<LogGroup> {
        0..self.0
    }

    /// Returns a tenant of `group`, for addressing an internal request to its leader.
    pub fn any_tenant(self, group: LogGroup) -> TenantId {
        (0..u128::MAX)
            .map(TenantId::from_u128)
            .find(|&tenant| self.of(tenant) == group)
            .expect("the group exists")
    }
}

/// Each group allocates ids from its own range of 2^47 values; see `queen.init_log_groups`.
const ID_BITS: u32 = 47;

/// The ids that a group may allocate.
pub fn ids_of_log_group(group: LogGroup) -> Range<i64> {
    let start = (group as i64) << ID_BITS;
    start + 1..start + (1 << ID_BITS)
}

/// The group that allocated the id of a queue, partition or consumer group.
pub fn log_group_of_id(id: i64) -> LogGroup {
    (id >> ID_BITS) as usize
}

/// This broker's role for the durable requests of one log group.
///
/// The election only decides which broker tries to start a term; the fence in PostgreSQL decides
/// whose writes commit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Role {
    Leader,
    Follower,
    /// The broker has not joined the cluster yet.
    #[default]
    Unknown,
}
