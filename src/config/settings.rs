//! The clap definition of every setting. The doc comments become `queen help settings` and
//! `docs/reference/configuration.md`.
//!
//! `hide = true` marks a secret, which is read only from the environment and never printed. A value
//! parser's error describes the accepted values and completes the sentence "NAME must be ...".

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use clap::builder::ValueParser;
use clap::{Args, Parser};
use tracing_subscriber::filter::{EnvFilter, LevelFilter};

use super::Spin;
use super::allow_lists::{host_names, origins};
use super::pinning::Pin;
use super::secret::{EncryptionKey, OldKey, Secret};
use super::unit::Unit;
use queen_types::limits;

/// Accepted values of `JWT_ALGORITHM`.
pub(super) const ALGORITHMS: [&str; 12] = [
    "hs256", "hs384", "hs512", "rs256", "rs384", "rs512", "ps256", "ps384", "ps512", "es256",
    "es384", "eddsa",
];

/// The smallest memory total that keeps the defaults within the valid ranges of their settings.
pub(super) const TOTAL_BYTES_MIN: u64 = 64 << 20;

/// Version 1 of control groups reports the absence of a limit as a number above this.
pub(super) const TOTAL_BYTES_MAX: u64 = 1 << 50;

/// Pairs of an environment variable and the alias that is read if it is unset.
pub(super) const ENV_ALIASES: &[(&str, &str)] = &[
    ("POP_DEFAULT_TIMEOUT_MS", "DEFAULT_TIMEOUT"),
    ("PG_DATABASE", "PG_DB"),
    ("PG_SSLMODE", "PGSSLMODE"),
    ("PG_SSLROOTCERT", "PG_SSL_ROOT_CERT"),
    ("PG_SSLROOTCERT", "PGSSLROOTCERT"),
    ("QUEEN_SPOOL_DIR", "FILE_BUFFER_DIR"),
    ("QUEEN_LOG_GROUPS", "QUEEN_RAFT_GROUPS"),
    ("QUEEN_TIMER_TICK_MS", "QUEEN_RAFT_TIMER_TICK_MS"),
    ("QUEEN_LOG", "LOG_LEVEL"),
];

const QUOTA_MAX: u64 = 1 << 50;
const SECONDS_MAX: u64 = limits::TTL_MS_MAX / 1_000;
const SSL_MODES: [&str; 6] = ["disable", "allow", "prefer", "require", "verify-ca", "verify-full"];

/// A boolean that takes a value. clap would turn a plain `bool` into a flag without one.
type Switch = bool;
/// One comma-separated value. clap would turn a plain `Vec` into a repeatable flag.
type List = Vec<String>;
type OldKeys = Vec<OldKey>;

#[derive(Parser)]
pub(super) struct Settings {
    #[command(flatten, next_help_heading = "Server")]
    pub server: ServerArgs,
    #[command(flatten, next_help_heading = "CPU and I/O")]
    pub cpu: CpuArgs,
    #[command(flatten, next_help_heading = "Ephemeral queues")]
    pub ephemeral: EphemeralArgs,
    #[command(flatten, next_help_heading = "Durable queues")]
    pub durable: DurableArgs,
    #[command(flatten, next_help_heading = "KV and timers")]
    pub state: StateArgs,
    #[command(flatten, next_help_heading = "External PostgreSQL")]
    pub postgres: PostgresArgs,
    #[command(flatten, next_help_heading = "Tenancy")]
    pub tenancy: TenancyArgs,
    #[command(flatten, next_help_heading = "Authentication")]
    pub jwt: JwtArgs,
    #[command(flatten, next_help_heading = "Logging")]
    pub logging: LoggingArgs,
}

#[derive(Args)]
pub(super) struct ServerArgs {
    /// TCP port to listen on; 0 picks a free port.
    #[arg(long, env = "PORT", default_value = "6632")]
    #[arg(value_parser = integer(0, 65_535))]
    pub port: u64,
    /// Address to listen on; `0.0.0.0` or `::` listens on all interfaces. Any but a loopback address
    /// needs authentication, or `JWT_ENABLED=off`.
    #[arg(long, env = "QUEEN_BIND_ADDR", default_value = "127.0.0.1")]
    #[arg(value_parser = ip_address)]
    pub bind_addr: IpAddr,
    /// Unix socket to listen on beside the port, without TLS. Only the broker's user and group may
    /// connect to it.
    #[arg(long, env = "QUEEN_SOCKET", value_parser = socket_path)]
    pub socket: Option<PathBuf>,
    /// File to which the broker writes its URL once it accepts connections.
    #[arg(long, env = "QUEEN_READY_FILE")]
    pub ready_file: Option<PathBuf>,
    /// The host:port at which other brokers reach this one. Defaults to the bind address or, for a
    /// wildcard, the local address that routes to the database.
    #[arg(long, env = "QUEEN_ADVERTISE_ADDR", value_parser = host_and_port)]
    pub advertise_addr: Option<String>,
    /// PEM file with the certificate chain. If set, the port accepts only TLS. Reloaded when it changes.
    #[arg(long, env = "QUEEN_TLS_CERT")]
    pub tls_cert: Option<PathBuf>,
    /// PEM file with the certificate's private key.
    #[arg(long, env = "QUEEN_TLS_KEY")]
    pub tls_key: Option<PathBuf>,
    /// Web origins that may call the broker from a browser, besides its own.
    #[arg(long, env = "QUEEN_CORS_ORIGINS", value_parser = origins)]
    pub cors_origins: Option<List>,
    /// Names accepted in the `Host` header, besides IP addresses and local names. `.example.com` covers
    /// that domain and all names in it. If unset, the header is checked only without authentication.
    #[arg(long, env = "QUEEN_ALLOWED_HOSTS", value_parser = host_names)]
    pub allowed_hosts: Option<List>,
    /// Memory for the broker and embedded PostgreSQL together. Defaults to the cgroup's limit. Below
    /// 17 GiB, it lowers the defaults of the other memory and connection limits.
    #[arg(long, env = "QUEEN_MEMORY_BYTES")]
    #[arg(value_parser = quantity(Unit::Bytes, TOTAL_BYTES_MIN, TOTAL_BYTES_MAX))]
    pub memory_bytes: Option<u64>,
    /// Maximum request body size; larger requests receive 413.
    #[arg(long, env = "QUEEN_MAX_BODY_BYTES", default_value = "67108864")]
    #[arg(value_parser = quantity(Unit::Bytes, 1, 1 << 30))]
    pub max_body_bytes: u64,
    /// Memory for all request bodies over 16 KiB. Further ones wait, and receive 429 after
    /// `QUEEN_HEAD_TIMEOUT_MS`.
    #[arg(long, env = "QUEEN_REQUEST_BUFFER_BYTES", default_value = "268435456")]
    #[arg(value_parser = quantity(Unit::Bytes, 1 << 20, 1 << 42))]
    pub request_buffer_bytes: u64,
    /// Memory for all unsent responses over 16 KiB. When it is used up, pops return fewer messages and
    /// large reads receive 429.
    #[arg(long, env = "QUEEN_RESPONSE_BUFFER_BYTES", default_value = "268435456")]
    #[arg(value_parser = quantity(Unit::Bytes, 1 << 20, 1 << 42))]
    pub response_buffer_bytes: u64,
    /// Memory for pipelined requests and large read buffers, divided among the shards. When it is
    /// used up, each connection and session runs one request at a time.
    #[arg(long, env = "QUEEN_CONNECTION_BUFFER_BYTES", default_value = "536870912")]
    #[arg(value_parser = quantity(Unit::Bytes, 1 << 20, 1 << 42))]
    pub connection_buffer_bytes: u64,
    /// Lowest sustained rate at which a client may send a body or read a response.
    #[arg(long, env = "QUEEN_MIN_TRANSFER_BYTES_PER_S", default_value = "65536")]
    #[arg(value_parser = quantity(Unit::Bytes, 1, 1 << 30))]
    pub min_transfer_bytes_per_s: u64,
    /// Time limit for receiving the request headers, counted from their first byte, and for any
    /// pause within a body; slower requests receive 408.
    #[arg(long, env = "QUEEN_HEAD_TIMEOUT_MS", default_value = "10000")]
    #[arg(value_parser = quantity(Unit::Milliseconds, 1, 3_600_000))]
    pub head_timeout_ms: u64,
    /// Time after which an idle keep-alive connection is closed.
    #[arg(long, env = "QUEEN_IDLE_TIMEOUT_MS", default_value = "75000")]
    #[arg(value_parser = quantity(Unit::Milliseconds, 1, 86_400_000))]
    pub idle_timeout_ms: u64,
    /// How long a stopping broker waits for the calls in progress. Give it 10 s more to exit.
    #[arg(long, env = "QUEEN_DRAIN_TIMEOUT_MS", default_value = "70000")]
    #[arg(value_parser = quantity(Unit::Milliseconds, 1, 3_600_000))]
    pub drain_timeout_ms: u64,
    /// Maximum number of connections, lowered to fit the open-file limit; further connections
    /// receive 503. With TLS, the default is halved.
    #[arg(long, env = "QUEEN_MAX_CONNECTIONS", default_value = "65536")]
    #[arg(value_parser = integer(1, 4_194_304))]
    pub max_connections: u64,
    /// Long-poll timeout for pops that do not specify one.
    #[arg(long, env = "POP_DEFAULT_TIMEOUT_MS", default_value = "30000")]
    #[arg(value_parser = quantity(Unit::Milliseconds, 0, limits::POP_WAIT_MS_MAX))]
    pub pop_default_timeout_ms: u64,
}

#[derive(Args)]
pub(super) struct CpuArgs {
    /// I/O driver. `auto` uses io_uring if the kernel and container allow it, otherwise epoll.
    /// `glommio` requires a build with that feature.
    #[arg(long, env = "QUEEN_IO", default_value = "auto")]
    #[arg(value_parser = one_of(&["auto", "uring", "epoll", "glommio"]))]
    pub io: String,
    /// Number of shard threads. Defaults to the usable physical cores of one socket, minus those
    /// reserved for the engine, PostgreSQL and the system. A cgroup CPU quota or a small
    /// `QUEEN_MEMORY_BYTES` lowers the count, and so does a shorter list in `QUEEN_PIN`.
    #[arg(long, env = "QUEEN_SHARDS")]
    #[arg(value_parser = integer(1, limits::SHARDS_MAX.into()))]
    pub shards: Option<u64>,
    /// CPUs to pin the shards to, in order; the engine gets the rest. `auto` gives each shard a
    /// physical core, provided that a CPU is left for the engine or there is only one, and that no
    /// cgroup quota limits them.
    #[arg(long, env = "QUEEN_PIN", default_value = "auto", value_parser = pin)]
    pub pin: Pin,
    /// The longest time that a shard busy-polls after an event before it sleeps. The actual time
    /// adapts to the traffic. Defaults to 200 for pinned shards without a cgroup CPU quota,
    /// otherwise 0. With `always`, shards never sleep, and each uses a whole CPU.
    #[arg(long, env = "QUEEN_SPIN_US", value_parser = spin)]
    pub spin_us: Option<Spin>,
}

#[derive(Args)]
pub(super) struct EphemeralArgs {
    /// Limit on the payloads of all queues, and separately on their overhead; 0 means 1 byte.
    #[arg(long, env = "QUEEN_EPHEMERAL_MAX_BYTES", default_value = "268435456")]
    #[arg(value_parser = quantity(Unit::Bytes, 0, QUOTA_MAX))]
    pub ephemeral_max_bytes: u64,
    /// Limit on the memory of calls and topics: half for workers and subscribers, and a quarter each for waiting calls and undelivered messages.
    #[arg(long, env = "QUEEN_MESSAGING_MAX_BYTES", default_value = "268435456")]
    #[arg(value_parser = quantity(Unit::Bytes, 1 << 20, QUOTA_MAX))]
    pub messaging_max_bytes: u64,
    /// Default and maximum for the total payload size of one queue.
    #[arg(long, env = "QUEEN_EPHEMERAL_QUEUE_MAX_BYTES", default_value = "16777216")]
    #[arg(value_parser = quantity(Unit::Bytes, 1, QUOTA_MAX))]
    pub ephemeral_queue_max_bytes: u64,
    /// Default and maximum for the number of messages in one queue.
    #[arg(long, env = "QUEEN_EPHEMERAL_QUEUE_MAX_LENGTH", default_value = "10000")]
    #[arg(value_parser = integer(1, 1 << 32))]
    pub ephemeral_queue_max_length: u64,
    /// Default lease duration.
    #[arg(long, env = "QUEEN_EPHEMERAL_LEASE_S", default_value = "30")]
    #[arg(value_parser = quantity(Unit::Seconds, 1, limits::LEASE_MS_MAX / 1_000))]
    pub ephemeral_lease_s: u64,
    /// Default limit on deliveries of a message to one consumer group.
    #[arg(long, env = "QUEEN_EPHEMERAL_RETRY_LIMIT", default_value = "5")]
    #[arg(value_parser = integer(1, limits::RETRY_LIMIT_MAX))]
    pub ephemeral_retry_limit: u64,
    /// How long after its push a fully consumed message is kept for late consumer groups; 0 keeps
    /// none.
    #[arg(long, env = "QUEEN_EPHEMERAL_LINGER_S", default_value = "60")]
    #[arg(value_parser = quantity(Unit::Seconds, 0, SECONDS_MAX))]
    pub ephemeral_linger_s: u64,
    /// Idle time after which an empty partition or an empty, undeclared queue is deleted, and
    /// abandoned cursors and queues may be removed to make room; 0 means never.
    #[arg(long, env = "QUEEN_EPHEMERAL_IMPLICIT_IDLE_S", default_value = "300")]
    #[arg(value_parser = quantity(Unit::Seconds, 0, SECONDS_MAX))]
    pub ephemeral_implicit_idle_s: u64,
    /// Upper bound on queue and message TTLs. Messages without a TTL still never expire.
    #[arg(long, env = "QUEEN_EPHEMERAL_MAX_TTL_S")]
    #[arg(value_parser = quantity(Unit::Seconds, 1, SECONDS_MAX))]
    pub ephemeral_max_ttl_s: Option<u64>,
    /// Default time after which an unused consumer group is deleted; 0 means never.
    #[arg(long, env = "QUEEN_EPHEMERAL_GROUP_EXPIRES_MS", default_value = "0")]
    #[arg(value_parser = quantity(Unit::Milliseconds, 0, limits::TTL_MS_MAX))]
    pub ephemeral_group_expires_ms: u64,
    /// Interval between checks for expired messages.
    #[arg(long, env = "QUEEN_TTL_TICK_MS", default_value = "100")]
    #[arg(value_parser = quantity(Unit::Milliseconds, 1, 60_000))]
    pub ttl_tick_ms: u64,
    /// Push rate limit per tenant, in messages per second. Unlimited by default.
    #[arg(long, env = "QUEEN_EPHEMERAL_RATE")]
    #[arg(value_parser = integer(1, QUOTA_MAX))]
    pub ephemeral_rate: Option<u64>,
    /// Burst size of the rate limit, in messages.
    #[arg(long, env = "QUEEN_EPHEMERAL_BURST", default_value = "10000")]
    #[arg(value_parser = integer(1, QUOTA_MAX))]
    pub ephemeral_burst: u64,
}

#[derive(Args)]
pub(super) struct StateArgs {
    /// KV and lock read requests per second for each tenant; 0 means unlimited.
    #[arg(long, env = "QUEEN_KV_READ_RATE", default_value = "0")]
    #[arg(value_parser = integer(0, 1_000_000))]
    pub kv_read_rate: u64,
    /// KV, lock and timer write requests per second for each tenant; 0 means unlimited.
    #[arg(long, env = "QUEEN_KV_WRITE_RATE", default_value = "0")]
    #[arg(value_parser = integer(0, 1_000_000))]
    pub kv_write_rate: u64,
    /// KV keys and lock permits that each tenant may store; 0 means unlimited.
    #[arg(long, env = "QUEEN_KV_MAX_ROWS", default_value = "0")]
    #[arg(value_parser = integer(0, 1 << 50))]
    pub kv_max_rows: u64,
    /// Bytes of KV values that each tenant may store; 0 means unlimited.
    #[arg(long, env = "QUEEN_KV_MAX_BYTES", default_value = "0")]
    #[arg(value_parser = quantity(Unit::Bytes, 0, 1 << 50))]
    pub kv_max_bytes: u64,
    /// Pending timers that each tenant may have; 0 means unlimited.
    #[arg(long, env = "QUEEN_TIMERS_MAX_ROWS", default_value = "0")]
    #[arg(value_parser = integer(0, 1 << 50))]
    pub timers_max_rows: u64,
    /// Longest delay of a timer, in seconds. The default is 90 days.
    #[arg(long, env = "QUEEN_TIMERS_MAX_HORIZON_S", default_value = "7776000")]
    #[arg(value_parser = quantity(Unit::Seconds, 1, u64::from(limits::TIMER_HORIZON_S_MAX)))]
    pub timers_max_horizon_s: u64,
    /// Largest payload of a timer, both before and after decompression.
    #[arg(long, env = "QUEEN_TIMERS_MAX_PAYLOAD_BYTES", default_value = "1048576")]
    #[arg(value_parser = quantity(Unit::Bytes, 1, u64::from(limits::TIMER_PAYLOAD_BYTES_MAX)))]
    pub timers_max_payload_bytes: u64,
    /// Shortest interval between two scans for due timers, unless there is a backlog.
    #[arg(long, env = "QUEEN_TIMER_TICK_MS", default_value = "50")]
    #[arg(value_parser = quantity(Unit::Milliseconds, 1, 60_000))]
    pub timer_tick_ms: u64,
}

#[derive(Args)]
pub(super) struct DurableArgs {
    /// Number of durable leaders that share the tenants. Fixed when the database is created.
    #[arg(long, env = "QUEEN_LOG_GROUPS", default_value = "1")]
    #[arg(value_parser = integer(1, queen_types::LogGroups::MAX))]
    pub log_groups: u64,
    /// Time without progress after which a consumer group is reported as stuck or idle. It is
    /// reported as lagging once its oldest message has waited five times as long.
    #[arg(long, env = "QUEEN_STALL_MS", default_value = "60000")]
    #[arg(value_parser = quantity(Unit::Milliseconds, 1, 86_400_000))]
    pub stall_ms: u64,

    /// Use a database: an external PostgreSQL server if one is configured, otherwise an embedded
    /// one. If off, only ephemeral queues are served, regardless of other settings.
    #[arg(long, env = "QUEEN_DURABLE", default_value = "on")]
    #[arg(value_parser = switch)]
    pub durable: Switch,
    /// Data directory of embedded PostgreSQL. Defaults to `./queen-data`, or `/var/lib/queen` for
    /// root.
    #[arg(long, env = "QUEEN_DATA_DIR")]
    pub data_dir: Option<PathBuf>,
    /// Directory of the `initdb` and `postgres` binaries for embedded PostgreSQL; startup fails if
    /// they are not there. Detected by default.
    #[arg(long, env = "QUEEN_PG_BIN")]
    pub pg_bin: Option<PathBuf>,
    /// Directory that buffers pushes while PostgreSQL is unavailable. Defaults to `spool` in the
    /// data directory.
    #[arg(long, env = "QUEEN_SPOOL_DIR")]
    pub spool_dir: Option<PathBuf>,
    /// Maximum spool size; pushes receive 503 when it is full.
    #[arg(long, env = "QUEEN_SPOOL_MAX_BYTES", default_value = "1073741824")]
    #[arg(value_parser = quantity(Unit::Bytes, 1 << 20, 1 << 42))]
    pub spool_max_bytes: u64,
    /// Memory for cached durable state: half for metadata and KV entries, half for messages.
    #[arg(long, env = "QUEEN_DURABLE_CACHE_BYTES", default_value = "268435456")]
    #[arg(value_parser = quantity(Unit::Bytes, 1 << 20, 1 << 42))]
    pub durable_cache_bytes: u64,
    /// Memory for the index of transaction ids, at 6 to 11 bytes per id. Beyond it, deduplication
    /// stays exact but searches PostgreSQL, which is much slower.
    #[arg(long, env = "QUEEN_DEDUP_CACHE_BYTES", default_value = "268435456")]
    #[arg(value_parser = quantity(Unit::Bytes, 1 << 20, 1 << 42))]
    pub dedup_cache_bytes: u64,
    /// Maximum size of the messages in one durable pop. At least one message is always delivered.
    #[arg(long, env = "QUEEN_POP_MAX_BYTES", default_value = "16777216")]
    #[arg(value_parser = quantity(Unit::Bytes, 1 << 16, 1 << 30))]
    pub pop_max_bytes: u64,
    /// Key for the payloads of queues with `encryptionEnabled`. Without a key, that option is
    /// rejected. A broker does not start without the key of its cluster.
    #[arg(long, hide = true, env = "QUEEN_ENCRYPTION_KEY")]
    #[arg(value_parser = encryption_key)]
    pub encryption_key: Option<EncryptionKey>,
    /// Earlier keys, which only decrypt. Listing the cluster's key here replaces it with
    /// `QUEEN_ENCRYPTION_KEY`, or gives it up. For a lost key, list its fingerprint.
    #[arg(long, hide = true, env = "QUEEN_OLD_ENCRYPTION_KEYS")]
    #[arg(value_parser = old_keys)]
    pub old_encryption_keys: Option<OldKeys>,
    /// Default start position of a new consumer group: at the oldest message (`all`) or after the
    /// newest (`new`, `new-only`).
    #[arg(long, env = "DEFAULT_SUBSCRIPTION_MODE", default_value = "all")]
    #[arg(value_parser = one_of(&["new", "new-only", "all"]))]
    pub default_subscription_mode: String,
    /// Milliseconds between retention runs, which delete and expire old messages.
    #[arg(long, env = "RETENTION_INTERVAL", default_value = "5000")]
    #[arg(value_parser = quantity(Unit::Milliseconds, 10, 86_400_000))]
    pub retention_interval: u64,
    /// Rows deleted or expired per retention batch; other requests are served between batches.
    #[arg(long, env = "RETENTION_BATCH_SIZE", default_value = "1000")]
    #[arg(value_parser = integer(1, limits::RETENTION_STEP_ROWS_MAX as u64))]
    pub retention_batch_size: u64,
    /// Idle time after which a partition is deleted, once retention has removed all of its messages;
    /// 0 means never.
    #[arg(long, env = "PARTITION_CLEANUP_DAYS", default_value = "30")]
    #[arg(value_parser = quantity(Unit::Days, 0, 3_650))]
    pub partition_cleanup_days: u64,
    /// Accept a server with `fsync = off`, which can lose committed data in a crash.
    #[arg(long, env = "QUEEN_ALLOW_FSYNC_OFF", default_value = "off")]
    #[arg(value_parser = switch)]
    pub allow_fsync_off: Switch,
}

#[derive(Args)]
pub(super) struct PostgresArgs {
    /// Connection string, such as `postgres://user:password@host:port/database`. The TLS settings
    /// below apply unless it says otherwise. Other `PG_*` settings are ignored, with a warning.
    #[arg(long, hide = true, env = "DATABASE_URL")]
    pub database_url: Option<Secret>,
    /// Host name or Unix socket directory; defaults to `localhost`. Setting the host, port, user,
    /// password or database selects an external server.
    #[arg(long, env = "PG_HOST")]
    pub pg_host: Option<String>,
    /// Server port; defaults to 5432.
    #[arg(long, env = "PG_PORT", value_parser = integer(1, 65_535))]
    pub pg_port: Option<u64>,
    /// User name; defaults to `postgres`.
    #[arg(long, env = "PG_USER")]
    pub pg_user: Option<String>,
    /// Password, used verbatim.
    #[arg(long, hide = true, env = "PG_PASSWORD")]
    pub pg_password: Option<Secret>,
    /// Database name; defaults to `postgres`.
    #[arg(long, env = "PG_DATABASE")]
    pub pg_database: Option<String>,
    /// TLS mode, as in libpq; defaults to `verify-full`, or to `prefer` for loopback.
    #[arg(long, env = "PG_SSLMODE", value_parser = one_of(&SSL_MODES))]
    pub pg_sslmode: Option<String>,
    /// Require TLS. Applies only if `PG_SSLMODE` is unset, and overrides `PGSSLMODE`.
    #[arg(long, env = "PG_USE_SSL", default_value = "off", value_parser = switch)]
    pub pg_use_ssl: Switch,
    /// With `PG_USE_SSL`, on selects `verify-full` (against the system trust store, unless
    /// `PG_SSLROOTCERT` is set) and off selects `require`.
    #[arg(long, env = "PG_SSL_REJECT_UNAUTHORIZED", default_value = "on")]
    #[arg(value_parser = switch)]
    pub pg_ssl_reject_unauthorized: Switch,
    /// File of trusted CA certificates, or `system`.
    #[arg(long, env = "PG_SSLROOTCERT")]
    pub pg_sslrootcert: Option<String>,
}

#[derive(Args)]
pub(super) struct TenancyArgs {
    /// Require requests to identify their tenant in the `x-queen-tenant` header.
    #[arg(long, env = "QUEEN_TENANCY_HEADER", default_value = "off")]
    #[arg(value_parser = switch)]
    pub tenancy_header: Switch,
    /// Maximum number of tenants that have ephemeral queues or policies; further tenants receive 503.
    #[arg(long, env = "QUEEN_KV_MAX_TENANTS", default_value = "10000")]
    #[arg(value_parser = integer(1, limits::TENANTS_MAX as u64))]
    pub kv_max_tenants: u64,
    /// Reject tenants that have no grant; requires a database. Defaults to `QUEEN_TENANCY_HEADER`
    /// with a database, otherwise off.
    #[arg(long, env = "QUEEN_EPHEMERAL_REQUIRE_GRANT", value_parser = switch)]
    pub ephemeral_require_grant: Option<Switch>,
}

#[derive(Args)]
pub(super) struct JwtArgs {
    /// Require a bearer token, and authorize requests by its roles. Defaults to on if `JWT_SECRET`,
    /// `JWT_PUBLIC_KEY` or `JWT_JWKS_URL` is set.
    #[arg(long, env = "JWT_ENABLED", value_parser = switch)]
    pub jwt_enabled: Option<Switch>,
    /// The only accepted signature algorithm. With `JWT_JWKS_URL`, it defaults to `rs256`.
    #[arg(long, env = "JWT_ALGORITHM", default_value = "hs256")]
    #[arg(value_parser = one_of(&ALGORITHMS))]
    pub jwt_algorithm: String,
    /// Shared secret for the HS algorithms, used verbatim. A secret shorter than the hash causes a
    /// warning.
    #[arg(long, hide = true, env = "JWT_SECRET")]
    pub jwt_secret: Option<Secret>,
    /// PEM public key for asymmetric algorithms; line breaks may be written as `\n`.
    #[arg(long, env = "JWT_PUBLIC_KEY")]
    pub jwt_public_key: Option<Secret>,
    /// URL or file path of a JSON Web Key Set, used instead of `JWT_PUBLIC_KEY`.
    #[arg(long, env = "JWT_JWKS_URL")]
    pub jwt_jwks_url: Option<String>,
    /// Interval between reloads of the key set. A token with an unknown key id causes an earlier one.
    #[arg(long, env = "JWT_JWKS_REFRESH_S", default_value = "60")]
    #[arg(value_parser = quantity(Unit::Seconds, 1, 86_400))]
    pub jwt_jwks_refresh_s: u64,
    /// Required `iss` claim; not checked by default.
    #[arg(long, env = "JWT_ISSUER")]
    pub jwt_issuer: Option<String>,
    /// Required `aud` claim. If it is not set, tokens that have this claim are rejected.
    #[arg(long, env = "JWT_AUDIENCE")]
    pub jwt_audience: Option<String>,
    /// Tolerance for the `exp` and `nbf` claims, in seconds.
    #[arg(long, env = "JWT_CLOCK_SKEW", default_value = "30")]
    #[arg(value_parser = quantity(Unit::Seconds, 0, 86_400))]
    pub jwt_clock_skew: u64,
    /// Comma-separated exact paths that need no token. Health and metrics never need one.
    #[arg(long, env = "JWT_SKIP_PATHS")]
    pub jwt_skip_paths: Option<String>,
    /// Claim that contains a list of roles, or roles separated by spaces. It can be a path such as
    /// `realm_access.roles`.
    #[arg(long, env = "JWT_ROLES_CLAIM", default_value = "role")]
    pub jwt_roles_claim: String,
    /// Second claim to read roles from.
    #[arg(long, env = "JWT_ROLES_ARRAY_CLAIM", default_value = "roles")]
    pub jwt_roles_array_claim: String,
    /// Claim that binds a token to the tenant with that UUID, or has `*` for all tenants. It can be
    /// a path such as `org.id`.
    #[arg(long, env = "JWT_TENANT_CLAIM", default_value = "tenant")]
    pub jwt_tenant_claim: String,
    /// Let tokens without a tenant claim act for the tenant in `x-queen-tenant`. Safe only behind a
    /// proxy that sets that header.
    #[arg(long, env = "JWT_TRUST_TENANT_HEADER", default_value = "off")]
    #[arg(value_parser = switch)]
    pub jwt_trust_tenant_header: Switch,
    /// Sessions of each end user on one broker. A user may have 8 times as many subscriptions, and 4
    /// times as many calls in progress.
    #[arg(long, env = "QUEEN_USER_MAX_SESSIONS", default_value = "16")]
    #[arg(value_parser = integer(1, 65_536))]
    pub user_max_sessions: u64,
    /// Largest call or published message of an end user. 128 times as much may wait to be read by
    /// that user, up to a third of `QUEEN_RESPONSE_BUFFER_BYTES`.
    #[arg(long, env = "QUEEN_USER_MAX_MESSAGE_BYTES", default_value = "65536")]
    #[arg(value_parser = quantity(Unit::Bytes, 1 << 12, 1 << 28))]
    pub user_max_message_bytes: u64,
    /// Calls, publishes, subscriptions and member lists per second for each end user on one broker.
    /// Every 4 KiB of a message count as one more. Reading pauses while a user sends more frames
    /// per second than twice this plus `QUEEN_USER_MAX_SESSIONS`.
    #[arg(long, env = "QUEEN_USER_RATE", default_value = "50")]
    #[arg(value_parser = integer(1, 1_000_000))]
    pub user_rate: u64,
}

#[derive(Args)]
pub(super) struct LoggingArgs {
    /// Log verbosity.
    #[arg(long, env = "QUEEN_LOG", default_value = "info")]
    #[arg(value_parser = log_filter)]
    pub log: String,
    /// Write each log line as a JSON object.
    #[arg(long, env = "QUEEN_LOG_JSON", default_value = "off")]
    #[arg(value_parser = switch)]
    pub log_json: Switch,
}

fn integer(min: u64, max: u64) -> ValueParser {
    ValueParser::new(move |text: &str| match text.parse::<u64>() {
        Ok(value) if (min..=max).contains(&value) => Ok(value),
        _ => Err(format!("an integer from {min} to {max}")),
    })
}

/// Accepts a number of `unit`, or a size or duration that has its own unit.
fn quantity(unit: Unit, min: u64, max: u64) -> ValueParser {
    ValueParser::new(move |text: &str| match unit.parse(text) {
        Some(value) if (min..=max).contains(&value) => Ok(value),
        _ => Err(format!("{} to {} (in whole {unit})", unit.format(min), unit.format(max))),
    })
}

/// Matches case-insensitively and yields the lowercase choice.
fn one_of(choices: &'static [&'static str]) -> ValueParser {
    ValueParser::new(move |text: &str| match text.to_ascii_lowercase() {
        choice if choices.contains(&choice.as_str()) => Ok(choice),
        _ => Err(format!("one of {}", choices.join(", "))),
    })
}

fn switch(text: &str) -> Result<bool, &'static str> {
    match text.to_ascii_lowercase().as_str() {
        "1" | "true" | "on" | "yes" => Ok(true),
        "0" | "false" | "off" | "no" => Ok(false),
        _ => Err("on or off"),
    }
}

fn ip_address(text: &str) -> Result<IpAddr, &'static str> {
    text.parse().map_err(|_| "an IPv4 or IPv6 address")
}

/// `sun_path` has 108 bytes, including the terminator.
fn socket_path(text: &str) -> Result<PathBuf, &'static str> {
    let name = text.rsplit('/').next().unwrap_or_default();
    let is_valid = text.starts_with('/') && text.len() <= 107 && !["", ".", ".."].contains(&name);
    is_valid
        .then(|| text.into())
        .ok_or("an absolute file path of at most 107 bytes, such as /run/queen/queen.sock")
}

fn host_and_port(text: &str) -> Result<String, &'static str> {
    let is_name = |host: &str| !host.is_empty() && !host.contains([':', '/', ' ']);
    let is_valid = text.parse::<SocketAddr>().is_ok()
        || text
            .split_once(':')
            .is_some_and(|(host, port)| is_name(host) && port.parse::<u16>().is_ok());
    is_valid
        .then(|| text.to_owned())
        .ok_or("a host and port such as broker-1:6632 or [fd00::1]:6632")
}

fn pin(text: &str) -> Result<Pin, &'static str> {
    Pin::parse(text).ok_or("auto, off, or a list of CPUs such as 0,2-5")
}

fn spin(text: &str) -> Result<Spin, &'static str> {
    match Unit::Microseconds.parse(text) {
        Some(limit_us @ ..=100_000) => Ok(Spin::Adaptive { limit_us }),
        _ if text.eq_ignore_ascii_case("always") => Ok(Spin::Always),
        _ => Err("0 to 100ms (in whole microseconds), or always"),
    }
}

fn encryption_key(text: &str) -> Result<EncryptionKey, &'static str> {
    EncryptionKey::parse(text.trim()).ok_or("64 hexadecimal digits (32 bytes)")
}

fn old_keys(text: &str) -> Result<OldKeys, &'static str> {
    let keys: Option<OldKeys> = text.split(',').map(|key| OldKey::parse(key.trim())).collect();
    keys.ok_or("keys of 64 or fingerprints of 8 hexadecimal digits, separated by commas")
}

fn log_filter(text: &str) -> Result<String, &'static str> {
    // `tracing` would read a misspelled level as a module name and silence all other modules.
    let is_explicit = |part: &str| part.contains('=') || part.parse::<LevelFilter>().is_ok();
    if !text.split(',').all(is_explicit) || EnvFilter::try_new(text).is_err() {
        return Err("a level or a tracing filter such as queen=debug");
    }
    Ok(text.to_owned())
}
