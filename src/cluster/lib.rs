//! Brokers that share a database: membership, leader election and request forwarding.
//!
//! The `heartbeat` thread maintains this broker's row in PostgreSQL (`store`), watches the other
//! rows (`detector`) and publishes a `view`: the current brokers and leaders. Each log group, a set
//! of tenants, has one leader for its durable requests. The election decides where requests go
//! and which broker may start a term. Safety comes from the durable engine, which checks its term
//! (a fencing token) in every write transaction.
//!
//! Each shard core has its own peer connections, so forwarding adds no thread hop:
//!
//! ```text
//! follower core                                     leader core
//! client -> leader_client -> outbound == link ==>   inbound -> engine
//! ```
//!
//! Ephemeral requests take the same path to the owner of their queue, through `owner_client`.
//! The same links carry the one-way `messages` of calls. When links fail, the `link_monitor`
//! moves ephemeral queues by the rule in `exclusion`.
//!
//! A `link` starts with a `handshake` on the peer's HTTP port and then carries `frame`s. Requests
//! and responses are opaque here; the [`Host`] encodes and executes them.
//!
//! All intervals and timeouts are in `timing`.

mod backlog;
mod blocking;
mod credits;
mod detector;
mod exclusion;
mod frame;
mod handshake;
mod heartbeat;
mod host;
mod inbound;
mod known_addresses;
mod leader_client;
mod link;
mod link_monitor;
mod messages;
mod outbound;
mod owner_client;
mod secret;
mod spool_reports;
mod store;
#[doc(hidden)]
pub mod testing;
mod timing;
mod view;

pub use exclusion::{Assessment, Exclusion, JoinState, LinkReport};
pub use frame::{PeerRequest, PeerResponse};
pub use handshake::{Handshake, PEER_PATH};
pub use heartbeat::{EngineHealth, HeartbeatConfig, HeartbeatThread, RoleChange};
pub use host::{Decoded, Host, LeaderError, Preparation};
pub use inbound::{DeliveryFailure, Inbound};
pub use leader_client::{LeaderClient, RequestKind};
pub use messages::{LinkEvent, MessageLink};
pub use outbound::RemoteDelivery;
pub use owner_client::{BrokerStatus, OwnerClient, OwnerError, OwnerHost, OwnerRequest, Target};
pub use view::{BrokenLink, Cluster, DepartedBroker};

const NO_LEADER: &str = "no broker is currently serving as leader";
