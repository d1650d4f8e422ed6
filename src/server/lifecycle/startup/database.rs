//! Starts the threads that use PostgreSQL, translating [`Config`] into their settings.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use queen_config::{Config, DatabaseChoice};

use queen_durable::engine::{
    CacheLimits, DatabaseMode, DurableSettings, EngineConfig, InboxBudget, SendToLeader,
};
use queen_durable::query::{QueryConfig, QueryPool};
use queen_durable::retention::config::RetentionConfig;
use queen_durable::spool::spooler::SpoolConfig;

use crate::EngineHandle;
use crate::lifecycle::engine_thread::{EngineParts, EngineThread};
use crate::lifecycle::fatal::Fatal;
use crate::lifecycle::worker_sink::WorkerSink;
use crate::request::forwarding::post_to_leader;
use crate::routing::routes::{SPOOL_ANNOUNCEMENT_PATH, SPOOL_REPLAY_PATH};
use queen_affinity::spawn_pinned;
use queen_durable::types::StartPosition;
use queen_postgres::{
    ConnectOptions, ConnectSettings, DatabaseKind, EmbeddedConfig, ServerRules,
    check_spool_for_new_cluster, default_data_dir, find_installations, lacks_cluster,
    record_external_database,
};
use queen_types::ShutdownToken;
use queen_types::limits;

use super::encryption::{cipher, key_guard};
use super::{Shared, os_error};

/// The engines, the catalog and the query pool.
pub(super) struct DatabaseThreads {
    pub(super) engine: EngineThread,
    query_pool: QueryPool,
    shutdown: Arc<ShutdownToken>,
}

impl DatabaseThreads {
    /// Joins the threads. Call this after the shard cores have drained.
    pub(super) fn finish(self) {
        self.shutdown.cancel();
        self.query_pool.join();
        self.engine.finish();
    }
}

/// Starts the threads and stores their handles in `shared`. Returns `None` if there is no database.
pub(super) fn start(
    config: &Config,
    shared: &mut Shared,
) -> Result<Option<DatabaseThreads>, Fatal> {
    let database = match &config.durable.choice {
        DatabaseChoice::Off { reason, .. } => {
            tracing::info!("durable queues are disabled: {reason}");
            return Ok(None);
        }
        DatabaseChoice::Server(settings) => {
            let options = connect_options(settings)?;
            tracing::info!(hosts = options.endpoints.len(), "using an external PostgreSQL server");
            DatabaseMode::External(Box::new(options))
        }
        DatabaseChoice::Embedded => DatabaseMode::Embedded(embedded_config(config)?),
    };
    let engines = engine_configs(config, shared, &database)?;
    claim_directories(config, &engines)?;
    let inbox_limits =
        InboxBudget::new(engines.len(), config.tenancy.header, config.memory.item_bytes());
    let (senders, inboxes): (_, Vec<_>) =
        engines.iter().map(|_| crossbeam_channel::bounded(inbox_limits.capacity())).unzip();
    let (catalog, catalog_inbox) = crossbeam_channel::bounded(limits::ENGINE_REQUESTS_MAX);
    let handle = EngineHandle::new(senders, catalog, Arc::clone(&shared.status));
    shared.engine_handle = Some(handle.with_limits(inbox_limits));
    let query_pool = start_query_pool(config, shared)?;
    let parts = EngineParts {
        engines: engines.into_iter().zip(inboxes).collect(),
        catalog_inbox,
        has_tenancy: config.tenancy.header,
        status: Arc::clone(&shared.status),
        cpus: config.server.engine_cpus.clone(),
        mesh: shared.mesh_endpoints.pop().expect("reserved in Shared::new"),
        notifiers: shared.notifiers.clone(),
        registry: Arc::clone(&shared.registry),
        serving: Arc::clone(&shared.serving),
        shutdown: Arc::clone(&shared.shutdown),
    };
    let engine = EngineThread::start(parts).map_err(os_error("starting the engine thread"))?;
    Ok(Some(DatabaseThreads { engine, query_pool, shutdown: Arc::clone(&shared.shutdown) }))
}

/// Rejects a spool whose messages are for the other kind of database, and records an external one
/// in the data directory. The embedded server does that itself, once it has a cluster.
fn claim_directories(config: &Config, engines: &[EngineConfig]) -> Result<(), Fatal> {
    let kind = database_kind(config);
    let needs_new_cluster = kind == DatabaseKind::Embedded && lacks_cluster(&data_dir(config));
    let refuse = |error| Fatal::Configuration { errors: vec![error] };
    for engine in engines.iter().filter(|engine| engine.status.spooled().0 > 0) {
        kind.check_spool(&engine.spool.dir).map_err(refuse)?;
        if needs_new_cluster {
            check_spool_for_new_cluster(&engine.spool.dir).map_err(refuse)?;
        }
    }
    // An external database needs no writable data directory.
    if kind == DatabaseKind::External
        && let Err(err) = record_external_database(&data_dir(config))
    {
        tracing::warn!(%err, "cannot record the kind of database");
    }
    Ok(())
}

fn database_kind(config: &Config) -> DatabaseKind {
    match config.durable.choice {
        DatabaseChoice::Embedded => DatabaseKind::Embedded,
        _ => DatabaseKind::External,
    }
}

/// Builds one engine configuration per log group (a set of tenants with one leader). The engine of
/// group 0 finds or starts the PostgreSQL server, and publishes its address to all other threads.
fn engine_configs(
    config: &Config,
    shared: &Shared,
    database: &DatabaseMode,
) -> Result<Vec<EngineConfig>, Fatal> {
    let log_groups = config.durable.log_groups;
    let spools = spool_config(config)
        .split(log_groups)
        .map_err(|error| Fatal::Configuration { errors: vec![error] })?;
    let key_guard = Arc::new(key_guard(config, key_guard_dir(config)));
    let engine = |(log_group, spool): (usize, SpoolConfig)| {
        spool.report_state(&shared.status.engines[log_group]);
        let post = |path: &'static str| -> SendToLeader {
            let cluster = Arc::clone(&shared.cluster);
            Arc::new(move |body| post_to_leader(&cluster, log_group, path, &body))
        };
        let endpoint = Arc::clone(&shared.endpoint);
        let (database, endpoint) = match log_group {
            0 => (database.clone(), endpoint),
            _ => (DatabaseMode::Shared(endpoint), Arc::default()),
        };
        EngineConfig {
            log_group,
            log_groups,
            database,
            rules: server_rules(config),
            incarnation: shared.cluster.incarnation.clone(),
            leadership: Arc::clone(&shared.leaderships[log_group]),
            send_to_leader: post(SPOOL_REPLAY_PATH),
            announce_to_leader: post(SPOOL_ANNOUNCEMENT_PATH),
            status: Arc::clone(&shared.status.engines[log_group]),
            settings: durable_settings(config, shared, log_group),
            key_guard: Arc::clone(&key_guard),
            spool,
            retention: retention_config(config),
            endpoint,
        }
    };
    Ok(spools.into_iter().enumerate().map(engine).collect())
}

fn start_query_pool(config: &Config, shared: &mut Shared) -> Result<QueryPool, Fatal> {
    let query = QueryConfig {
        rules: server_rules(config),
        endpoint: Arc::clone(&shared.endpoint),
        engines: shared.status.engines.clone(),
        shutdown: Arc::clone(&shared.shutdown),
        cipher: cipher(config),
        response_budget: shared.budgets.responses.clone(),
        page_bytes: config.memory.page_bytes(),
        monitored_queues_max: config.memory.monitored_queues_max(),
        has_tenancy: config.tenancy.header,
        stall: config.durable.stall,
        samples: Arc::default(),
    };
    let mesh = shared.mesh_endpoints.pop().expect("reserved in Shared::new");
    let sink = WorkerSink::new(mesh, shared.notifiers.clone());
    // Keep slow queries off the shard CPUs.
    let spawn = |name: String, run| spawn_pinned(&name, &config.server.engine_cpus, run);
    let pool =
        QueryPool::start(&query, sink, spawn).map_err(os_error("starting the database workers"))?;
    shared.queries = Some(pool.handle());
    Ok(pool)
}

pub(super) fn server_rules(config: &Config) -> ServerRules {
    ServerRules { allow_fsync_off: config.durable.allow_fsync_off, detect_pooler: false }
}

fn durable_settings(config: &Config, shared: &Shared, log_group: usize) -> DurableSettings {
    let status = &shared.status.engines[log_group];
    // A broker may lead every group, so the cache limits are divided among them.
    let groups = config.durable.log_groups.0;
    DurableSettings {
        cipher: cipher(config),
        responses: shared.budgets.responses.clone(),
        pop_max_bytes: config.durable.pop_max_bytes,
        has_tenancy: config.tenancy.header,
        state: config.durable.state_limits,
        timer_tick_us: config.durable.timer_tick.as_micros() as i64,
        ttl_tick_us: config.ephemeral.ttl_tick_ms as i64 * 1_000,
        waiting: Arc::clone(&status.waiting_pops),
        spooled: Arc::clone(&status.spooled_partitions),
        cache: CacheLimits {
            metadata_bytes: config.durable.cache_bytes / 2 / groups,
            segment_bytes: config.durable.cache_bytes / 2 / groups,
            dedup_bytes: config.durable.dedup_cache_bytes / groups,
        },
        default_start: if config.durable.starts_at_oldest {
            StartPosition::All
        } else {
            StartPosition::New
        },
    }
}

fn data_dir(config: &Config) -> PathBuf {
    let configured = config.durable.data_dir.clone();
    configured.unwrap_or_else(default_data_dir)
}

fn key_guard_dir(config: &Config) -> PathBuf {
    // With a separate spool, the data directory may be shared, temporary or read-only.
    config.durable.spool_dir.clone().unwrap_or_else(|| data_dir(config))
}

fn spool_config(config: &Config) -> SpoolConfig {
    let durable = &config.durable;
    let default_dir = || data_dir(config).join("spool");
    SpoolConfig {
        dir: durable.spool_dir.clone().unwrap_or_else(default_dir),
        bytes_max: durable.spool_bytes_max,
        index_entries: limits::SPOOL_INDEX_ENTRIES,
        has_tenancy: config.tenancy.header,
        database: database_kind(config),
    }
}

/// The directories in which this broker stores durable data, each with its label in the metrics.
pub(super) fn directories(config: &Config) -> Vec<(&'static str, PathBuf)> {
    let spool = ("spool", spool_config(config).dir);
    match config.durable.choice {
        DatabaseChoice::Off { .. } => Vec::new(),
        DatabaseChoice::Server(_) => vec![spool],
        DatabaseChoice::Embedded => vec![("database", data_dir(config)), spool],
    }
}

fn retention_config(config: &Config) -> RetentionConfig {
    RetentionConfig {
        interval: config.durable.retention_interval,
        rows_max: config.durable.retention_rows,
        idle: config.durable.partition_idle,
    }
}

pub fn connect_options(settings: &ConnectSettings) -> Result<ConnectOptions, Fatal> {
    ConnectOptions::parse(settings).map_err(|errors| Fatal::Configuration { errors })
}

pub fn embedded_config(config: &Config) -> Result<EmbeddedConfig, Fatal> {
    let fatal = |message: String| Fatal::EmbeddedPostgres { message };
    let installations = find_installations(config.durable.pg_bin_dir.as_deref())
        .map_err(|err| fatal(err.to_string()))?;
    if installations.is_empty() {
        return Err(fatal(
            "the PostgreSQL binaries disappeared during startup; reinstall them".to_owned(),
        ));
    }
    let memory_bytes = config.memory.bytes;
    Ok(EmbeddedConfig { memory_bytes, ..EmbeddedConfig::new(data_dir(config), installations) })
}

/// Whether the binaries for embedded PostgreSQL are installed.
pub fn has_postgres(bin_dir: Option<&Path>) -> Result<bool, String> {
    let installations = find_installations(bin_dir).map_err(|err| err.to_string())?;
    Ok(!installations.is_empty())
}
