//! The catalog: configuration that all brokers share through PostgreSQL.
//!
//! It contains *declarations* (the stored options of ephemeral queues), *grants* (a tenant's access
//! to ephemeral queues and its quotas), *policies* (TTLs for queues whose names match a pattern)
//! and *pause switches* (which turn a feature off for all tenants).
//!
//! [`Catalog`] runs on its own thread and connection. It commits clients' changes before they take
//! effect (`write`), except that a pause switch applies first. It polls a revision counter for
//! changes by other brokers or by SQL (`sync`). Most statements are in `sql/`.

pub mod api;
mod changes;
mod columns;
mod connection;
mod event_loop;
mod grant;
mod policy;
mod queue;
mod shards;
mod status;
mod store;
mod sync;
mod write;

pub use self::changes::Changes;
pub use self::connection::CatalogStore;
pub use self::event_loop::{Catalog, CatalogConfig};
pub use self::grant::{DeletedGrant, GrantOp, GrantPage, GrantReply, StoredGrant};
pub use self::policy::{PolicyChange, PolicyOutcome, PolicyRow, Precondition};
pub use self::queue::{CatalogOp, CatalogRequest};
pub use self::shards::Shards;
pub use self::status::CatalogStatus;
pub use self::store::StoreItem;
