//! Commands, replies and options of ephemeral (in-memory) queues, and messages between shards.

mod call;
mod declaration;
mod group_id;
mod member;
mod message_id;
mod message_ttl;
mod options;
mod reply;
mod request;
mod shard_message;
mod subscriber;

pub use call::{Call, CallFailure, FailedCall, StoredCall};
pub use declaration::{Declaration, Grant};
pub use group_id::GroupId;
pub use member::{ListMembers, Member, MemberId, MemberKind, MemberPage, MemberRow};
pub use message_id::{GENERATIONS_PER_OWNERSHIP, Incarnation, MessageId};
pub use message_ttl::MessageTtl;
pub use options::{EffectiveOptions, Policy, QueueOptions, WindowBuffer};
pub use reply::{
    AckOutcome, Delivered, Depth, DropCounts, GroupDepth, PartitionDepth, Popped, Pushed,
    QueuePage, QueueRow, Reply, Tier,
};
pub use request::{Ack, AckItem, AckStatus, Command, Configure, ListQueues, Pop, Push};
pub use shard_message::{
    CrossShardPop, EvictRequest, Evictable, QueueRef, ShardMessage, ShardOp, ShardOpResult,
};
pub use subscriber::{Position, Subscriber};
