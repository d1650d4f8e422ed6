//! Broker configuration, read once at startup from flags and environment variables.
//!
//! `settings` defines and documents each setting, `parse` reads their values, and `load` checks
//! them against each other and the host to produce a [`Config`]. Errors are reported together,
//! except that a malformed command line is reported alone.

mod allow_lists;
mod cgroup;
mod cpu_division;
mod database;
mod help;
mod host;
mod jwt;
mod load;
mod memory;
mod open_files;
mod parse;
mod pinning;
mod secret;
mod settings;
mod topology;
#[cfg(test)]
mod topology_test;
mod unit;
mod variables;
#[cfg(test)]
mod worst_case_test;

pub use cgroup::CgroupLimits;
pub use cpu_division::CpuDivision;
pub use database::{DatabaseChoice, DurableConfig};
pub use help::{COMMON_SETTINGS, settings_help};
pub use host::Host;
pub use jwt::{IMPLICIT_JWT_HINT, JwtConfig, JwtKeys};
pub use load::ConfigError;
pub use memory::MemoryTotal;
pub use open_files::raise_open_files_limit;
pub use secret::{EncryptionKey, OldKey, Secret, padding_warning};
pub use topology::{ReadFile, Topology, read_system_file};
pub use unit::{Unit, parse_duration};

use std::net::IpAddr;
use std::path::PathBuf;

use queen_tls::CertificateFiles;
use queen_types::IoChoice;

/// The validated, immutable configuration. See `docs/reference/configuration.md` for each setting.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    pub server: ServerConfig,
    pub memory: MemoryTotal,
    pub ephemeral: EphemeralConfig,
    pub tenancy: TenancyConfig,
    /// `None` if authentication is disabled.
    pub jwt: Option<JwtConfig>,
    /// `JWT_ENABLED`, if it is set.
    pub jwt_switch: Option<bool>,
    pub user_limits: queen_types::UserLimits,
    pub durable: DurableConfig,
    /// A `tracing` filter directive.
    pub log_filter: String,
    pub log_json: bool,
    /// Valid but suspicious settings, to report once logging is initialized.
    pub warnings: Vec<String>,
}

/// Listener, connection and thread settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerConfig {
    pub port: u16,
    pub bind_addr: IpAddr,
    /// The absolute path of the Unix socket.
    pub socket: Option<PathBuf>,
    pub ready_file: Option<PathBuf>,
    /// The `host:port` at which other brokers reach this one.
    pub advertise_addr: Option<String>,
    pub tls: Option<CertificateFiles>,
    pub cors_origins: Vec<String>,
    /// `None` if the `Host` header is not checked.
    pub allowed_hosts: Option<Vec<String>>,
    pub io: IoChoice,
    /// Number of shard threads, the event loops that serve connections and ephemeral queues.
    pub shards: u16,
    /// The CPU of each shard, or `None` if it is not pinned.
    pub pins: Vec<Option<usize>>,
    /// CPUs for the engine (the thread that runs durable queues) and embedded PostgreSQL,
    /// ascending. Empty means unrestricted.
    pub engine_cpus: Vec<usize>,
    /// Explanation of the CPU assignment, for the startup log.
    pub pinning: String,
    pub spin: Spin,
    /// Maximum size of a request body, excluding chunked-encoding framing.
    pub max_body_bytes: usize,
    pub request_buffer_bytes: usize,
    pub response_buffer_bytes: usize,
    /// Total for all shards.
    pub connection_buffer_bytes: usize,
    pub min_transfer_bytes_per_s: u64,
    /// Limits the time to receive the headers, and each pause within a body.
    pub head_timeout_ms: u64,
    pub idle_timeout_ms: u64,
    /// How long shutdown waits for calls.
    pub drain_timeout_ms: u64,
    /// Total for all shards.
    pub max_connections: usize,
}

/// When a shard without work busy-polls instead of sleeping.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Spin {
    /// For at most `limit_us` after an event, depending on traffic and on contention for the CPU.
    Adaptive {
        limit_us: u64,
    },
    Always,
}

impl Spin {
    const NEVER: Spin = Spin::Adaptive { limit_us: 0 };
}

/// Limits and defaults for ephemeral queues.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EphemeralConfig {
    /// Limit on the total payload size of all queues; at least 1.
    pub max_bytes: u64,
    pub queue_max_bytes: u64,
    pub messaging_max_bytes: u64,
    pub queue_max_length: u64,
    pub lease_ms: u64,
    pub retry_limit: u32,
    /// Idle time before an empty queue that was never explicitly configured is deleted; `None`
    /// means never.
    pub implicit_idle_ms: Option<u64>,
    /// How long an idle partition keeps fully consumed messages; `None` drops them immediately.
    pub linger_ms: Option<u64>,
    /// Interval between checks for expired messages.
    pub ttl_tick_ms: u64,
    pub max_ttl_ms: Option<u64>,
    /// Default time after which an unused consumer group is deleted; `None` means never.
    pub group_expires_ms: Option<u64>,
    /// Messages that each tenant may push per second; `None` means unlimited.
    pub rate_per_s: Option<u64>,
    /// Token bucket size for `rate_per_s`.
    pub burst: u64,
    /// Whether to reject tenants that have no grant (a permission with quotas).
    pub require_grant: bool,
    pub pop_default_timeout_ms: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TenancyConfig {
    /// Whether requests must carry the `x-queen-tenant` header.
    pub header: bool,
    pub max_tenants: usize,
}
