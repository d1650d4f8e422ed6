//! Embedded PostgreSQL: a server that the broker creates and supervises, reachable only through a
//! Unix socket. "Cluster" here has PostgreSQL's meaning: the directory that `initdb` creates.
//!
//! [`find_installations`] locates the binaries, [`EmbeddedPostgres::open`] locks the data
//! directory, and [`EmbeddedPostgres::start`] brings the server up, cleaning up after any crash.
//! All calls block. If the broker is killed, the server keeps running and the next broker adopts
//! it.

mod account;
mod create;
mod data_dir;
mod deadline;
mod error;
mod installation;
mod pid_file;
mod postmaster;
mod probe;
mod process;
mod progress;
mod restore;
mod server;
mod server_log;
mod settings;
mod socket_dir;
mod volume;
mod wal_size;

use std::time::Duration;

pub use data_dir::{default_data_dir, lacks_cluster, record_external_database};
pub use error::EmbeddedError;
pub use installation::{
    ClientTools, Installation, find_client_tools, find_installations, tool_command,
};
pub use postmaster::Stopped;
pub use progress::Progress;
pub use server::{Address, EmbeddedConfig, EmbeddedPostgres, Started, address_in};
pub use settings::shared_buffers_mb;
pub use volume::{Volume, VolumeSpace};

/// How long to wait for the processes of a previous server to exit and release its files.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(15);

/// Only part of the socket's file name; no TCP port is opened.
const PORT: u16 = 5432;

/// The superuser. It has no password; the socket directory's permissions control access.
const USER: &str = "queen";

const DATABASE: &str = "postgres";
