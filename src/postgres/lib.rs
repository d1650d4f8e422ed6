//! PostgreSQL infrastructure: connections, the schema and the embedded server. Queries belong to
//! the feature modules.
//!
//! A [`Session`] is one connection, opened from [`ConnectOptions`]. Calls block, so they must not
//! run on a shard thread (an event loop that serves clients). Each has a client-side timeout that
//! applies even if the server hangs.

mod availability;
mod connect_limit;
mod connection;
mod connection_string;
mod database_kind;
mod embedded;
mod error;
mod options;
mod pooler;
mod schema;
mod session;
mod snapshot;
pub mod timeout;
mod tls;
mod unsupported;

pub use availability::{ActiveEndpoint, ConnectionHealth, ConnectionStatus};
pub use availability::{Backoff, EndpointState};
pub use connection::{CANCEL_TIMEOUT_MS, hide_quoted};
pub use database_kind::{DatabaseKind, check_spool_for_new_cluster};
pub use embedded::{
    Address, ClientTools, EmbeddedConfig, EmbeddedError, EmbeddedPostgres, Installation, Progress,
    Started, Stopped, Volume, VolumeSpace, address_in, default_data_dir, find_client_tools,
    find_installations, lacks_cluster, record_external_database, shared_buffers_mb, tool_command,
};
pub use error::DbError;
pub use options::ConnectOptions;
pub use queen_types::ConnectSettings;
pub use schema::{Migration, Schema};
pub use session::{ServerRules, Session};
pub use snapshot::{SnapshotReader, snapshot};
