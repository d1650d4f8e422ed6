//! The settings and channels with which the server starts an engine.

use std::sync::Arc;

use bytes::Bytes;
use crossbeam_channel::{Receiver, Sender};

use super::{DurableSettings, EngineRequest, KeyGuard, Leadership};
use crate::retention::config::RetentionConfig;
use crate::spool::spooler::SpoolConfig;
use crate::status::EngineStatus;
use queen_postgres::{ActiveEndpoint, ConnectOptions, EmbeddedConfig, EmbeddedError, ServerRules};
use queen_types::{LogGroup, LogGroups, ShutdownToken};

/// Posts a body to one route of the leader, and returns the response body. Blocks.
pub type SendToLeader = Arc<dyn Fn(Bytes) -> Result<Bytes, String> + Send + Sync>;

/// How the engine finds its PostgreSQL server.
#[derive(Clone, Debug)]
pub enum DatabaseMode {
    External(Box<ConnectOptions>),
    /// A server that this broker creates, starts and stops.
    Embedded(EmbeddedConfig),
    /// The server that the engine of log group 0 has found. The other engines connect only to lead.
    Shared(Arc<ActiveEndpoint>),
}

pub struct EngineConfig {
    pub log_group: LogGroup,
    pub log_groups: LogGroups,
    pub database: DatabaseMode,
    /// Options for the checks of the server's settings on each new connection.
    pub rules: ServerRules,
    /// Identifies this run of the process.
    pub incarnation: String,
    pub leadership: Arc<Leadership>,
    /// For the steps of a spool replay.
    pub send_to_leader: SendToLeader,
    pub announce_to_leader: SendToLeader,
    pub status: Arc<EngineStatus>,
    pub settings: DurableSettings,
    pub key_guard: Arc<KeyGuard>,
    pub spool: SpoolConfig,
    pub retention: RetentionConfig,
    /// The server that the engine is connected to, published for the other database threads.
    pub endpoint: Arc<ActiveEndpoint>,
}

#[derive(Debug)]
pub struct EngineChannels {
    pub inbox: Receiver<EngineRequest>,
    /// Signalled when the pause switches change. The engine exits when all senders are dropped.
    pub wake: Receiver<()>,
    pub startup_events: Sender<StartupEvent>,
    /// Once cancelled, the engine completes long polls and stops reconnecting.
    pub shutdown: Arc<ShutdownToken>,
}

/// Tells the main thread whether to keep waiting for the database, start without it, or exit.
#[derive(Debug)]
pub enum StartupEvent {
    EmbeddedReady,
    /// The embedded server did not start. The engine keeps retrying.
    EmbeddedFailed,
    DataDirUnusable(EmbeddedError),
    /// The server's settings or schema are unsupported. The message includes the remedy.
    Incompatible(String),
    /// The broker lacks the cluster's encryption key. The message includes the remedy.
    WrongKey(String),
}
