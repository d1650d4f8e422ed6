//! Addresses of queues and shards, for messages that travel between cores and brokers.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use queen_ephemeral::routing::{partition_hash, shard_of};
use queen_types::{PlacementKey, TenantId};

/// The name of a queue, with the hashes that select its broker and its home shard.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(from = "(u128, Arc<str>)", into = "(u128, Arc<str>)")]
pub struct QueueAddress {
    pub tenant: TenantId,
    pub name: Arc<str>,
    pub(crate) placement: PlacementKey,
    home_hash: u64,
}

impl QueueAddress {
    /// `name` must be a valid queue name.
    pub fn new(tenant: TenantId, name: impl Into<Arc<str>>) -> QueueAddress {
        let name = name.into();
        QueueAddress {
            tenant,
            placement: PlacementKey::new(tenant, &name),
            home_hash: partition_hash(tenant, &name, queen_types::DEFAULT_PARTITION),
            name,
        }
    }

    /// Is the same for all messages about the queue.
    pub(crate) fn order_key(&self) -> u32 {
        (self.home_hash >> 32) as u32
    }

    /// The queue's home shard on a broker with this many shards.
    #[inline]
    pub(crate) fn home(&self, shards: u16) -> u16 {
        shard_of(self.home_hash, shards)
    }
}

impl From<(u128, Arc<str>)> for QueueAddress {
    fn from((tenant, name): (u128, Arc<str>)) -> QueueAddress {
        QueueAddress::new(TenantId::from_u128(tenant), name)
    }
}

impl From<QueueAddress> for (u128, Arc<str>) {
    fn from(address: QueueAddress) -> (u128, Arc<str>) {
        (address.tenant.as_u128(), address.name)
    }
}

/// Identifies a peer link on its core. The number is not reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct LinkId(pub u32);

/// How the shards of this broker reach another shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum ShardRoute {
    /// It is on this broker.
    Core(u16),
    /// It is behind a peer link, which `core` has opened or accepted.
    Link { core: u16, link: LinkId },
}
