//! The broker's lifecycle: start the database threads, open the listeners, spawn the shards, wait
//! for a stop signal and drain.

mod announce;
mod cluster;
mod database;
mod encryption;
mod key_set;
mod tls;

pub use database::{connect_options, embedded_config, has_postgres};

use std::io;
use std::net::SocketAddr;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver};
use std::thread;
use std::time::Duration;

use super::core_thread::{self, CoreError, CoreParts};
use super::drain::Drain;
use super::fatal::Fatal;
use super::shutdown::{DrainGuard, StopSignals};
use crate::core::frame::Frame;
use crate::monitoring::{Monitor, Sources};
use crate::notifiers::CoreNotifiers;
use crate::request::handler::HandlerParts;
use crate::request::session_driver::SharedSessionState;
use crate::status::StopProgress;
use crate::{EngineHandle, ShardCore, Status};
use queen_auth::{KeyStore, OriginPolicy, TokenVerifier};
use queen_channel::{self as channel, MeshEndpoint};
use queen_cluster::Cluster;
use queen_config::{Config, DatabaseChoice, IMPLICIT_JWT_HINT, JwtConfig, JwtKeys, ServerConfig};
use queen_durable::engine::Leadership;
use queen_durable::query::QueryHandle;
use queen_ephemeral::registry::{QueueRegistry, RegistryConfig};
use queen_ephemeral::shard::{Shard, ShardSettings};
use queen_ephemeral::types::Incarnation;
use queen_messaging::SharedMessaging;
use queen_metrics::{self as metrics, MetricsRegistry};
use queen_net::listener::{self, Listeners};
use queen_net::unix_socket::UnixSocket;
use queen_net::{Balancer, Settings};
use queen_postgres::ActiveEndpoint;
use queen_runtime::{Notifier, RuntimeError};
use queen_tls::ServerTls;
use queen_types::{BufferBudget, BufferBudgets, RateLimit, ShutdownToken, limits};

/// Runs the broker until it has shut down gracefully.
///
/// # Errors
/// Fails if startup or a shard thread fails. `Fatal::exit_code` gives the process's exit code.
pub fn serve(config: &Config) -> Result<(), Fatal> {
    config.check_exposure().map_err(|err| Fatal::Configuration { errors: vec![err] })?;
    metrics::init_logging(&config.log_filter, config.log_json)
        .map_err(|err| Fatal::Configuration { errors: vec![err] })?;
    for warning in &config.warnings {
        tracing::warn!("{warning}");
    }
    tracing::info!("{}", config.server.pinning);
    let is_embedded = config.durable.choice == DatabaseChoice::Embedded;
    let default_shared_buffers_mb =
        is_embedded.then(|| queen_postgres::shared_buffers_mb(config.memory.bytes));
    tracing::info!(default_shared_buffers_mb, "memory: {}", config.memory_summary());
    match &config.jwt {
        Some(jwt) => {
            let message =
                config.jwt_switch.map_or(IMPLICIT_JWT_HINT, |_| "JWT authentication enabled");
            tracing::info!(algorithm = ?jwt.tokens.algorithm, "{message}")
        }
        None => tracing::info!("authentication disabled; see docs/operations/security.md"),
    }
    let mut signals = StopSignals::register().map_err(os_error("installing signal handlers"))?;
    let address = SocketAddr::new(config.server.bind_addr, config.server.port);
    // Detect a broker on the same address early, before touching its data directory.
    listener::probe(address)?;
    config.server.socket.as_deref().map(UnixSocket::probe).transpose()?;
    let mut shared = Shared::new(config).map_err(os_error("creating shard notifiers"))?;
    shared.tls = tls::start(config.server.tls.clone())?;
    shared.tokens = config.jwt.as_ref().map(|jwt| token_verifier(config, jwt)).transpose()?;
    let threads = database::start(config, &mut shared)?;
    // Declared queues must exist before the listener opens.
    let ready = match &threads {
        Some(threads) => threads.engine.wait(is_embedded, || !signals.take_pending()),
        None => Ok(true),
    };
    let result = match ready {
        Ok(true) => serve_clients(config, shared, signals, threads.is_some()),
        Ok(false) => start_watchdog(signals, &shared.shutdown),
        Err(fatal) => Err(fatal),
    };
    // Runs on errors too, so that embedded PostgreSQL is not left running.
    if let Some(threads) = threads {
        threads.finish();
    }
    drop(result?);
    tracing::info!("stopped");
    metrics::finish_logging("");
    Ok(())
}

fn os_error(operation: &'static str) -> impl Fn(io::Error) -> Fatal {
    move |err| Fatal::System { operation, err }
}

/// Returns the listeners of each shard.
fn bind(config: &ServerConfig) -> Result<Vec<Listeners>, Fatal> {
    let address = SocketAddr::new(config.bind_addr, config.port);
    let ports = listener::bind(address, limits::LISTEN_BACKLOG, config.shards)?;
    let bind_socket = |path| UnixSocket::bind(path, limits::LISTEN_BACKLOG);
    let mut unix = config.socket.as_deref().map(bind_socket).transpose()?;
    Ok(ports.into_iter().map(|tcp| Listeners { tcp, unix: unix.take() }).collect())
}

/// Serves until a stop signal arrives and in-flight requests have completed.
fn serve_clients(
    config: &Config,
    shared: Shared,
    mut signals: StopSignals,
    has_database: bool,
) -> Result<DrainGuard, Fatal> {
    let sockets = bind(&config.server)?;
    let address = sockets[0].tcp.local_addr().map_err(os_error("reading the listener address"))?;
    // Connections wait in the backlog until the role is known. Returning leaves the cluster.
    let heartbeat = has_database.then(|| cluster::join(config, &shared, address)).transpose()?;
    let (stop_sender, stop) =
        UnixStream::pair().map_err(os_error("creating the shutdown socket"))?;
    let shutdown = Arc::clone(&shared.shutdown);
    let registry = Arc::clone(&shared.registry);
    let status = Arc::clone(&shared.status);
    let cores = config.server.shards.into();
    let drain = Arc::new(Drain::new(cores, config.server.drain_timeout_ms, Arc::clone(&shutdown)));
    let parts = core_parts(config, shared, sockets, &stop, &drain);
    let (exit_sender, exits) = mpsc::channel();
    let (start_sender, starts) = mpsc::channel();
    for part in parts.map_err(os_error("preparing the shard threads"))? {
        let start_sender = start_sender.clone();
        let exit_sender = exit_sender.clone();
        thread::Builder::new()
            .name(format!("shard-{}", part.handler.core_id))
            .spawn(move || exit_sender.send(core_thread::run(part, start_sender)))
            .map_err(os_error("starting a shard thread"))?;
    }
    drop((start_sender, exit_sender));
    if starts.iter().count() == usize::from(config.server.shards) {
        announce::ready(config, address).map_err(os_error("writing QUEEN_READY_FILE"))?;
    }
    // A failing shard cancels the wait for a signal.
    let supervisor = supervise_shards(exits, signals.handle())?;
    let Some(signal) = signals.wait() else {
        let err = supervisor.join().expect("the supervisor panicked");
        return Err(shard_error(err.expect("only an error cancels the wait")));
    };
    let timeout = Duration::from_millis(config.server.drain_timeout_ms);
    let progress = status.stop.get_or_init(|| StopProgress::new(timeout));
    announce::stopping(signal);
    // Closing the socket pair tells every shard about the signal.
    drop((stop_sender, stop));
    let guard = start_watchdog(signals, &shutdown)?;
    drain.wait_for_calls(progress, || registry.placement().peers().next().is_some());
    if let Some(heartbeat) = &heartbeat {
        heartbeat.resign();
    }
    // The shards start draining. The database threads stop their background work, reject new
    // queries and end long polls, but still deliver replies.
    shutdown.cancel();
    match supervisor.join().expect("the supervisor panicked") {
        Some(err) => Err(shard_error(err)),
        None => Ok(guard),
    }
}

fn start_watchdog(
    signals: StopSignals,
    shutdown: &Arc<ShutdownToken>,
) -> Result<DrainGuard, Fatal> {
    DrainGuard::start(signals, Arc::clone(shutdown), Duration::from_millis(limits::SHUTDOWN_MS_MAX))
        .map_err(os_error("starting the shutdown watchdog"))
}

/// Spawns a thread that returns the first shard error, cancelling the signal wait, or `None` once
/// all shards have exited cleanly.
fn supervise_shards(
    exits: Receiver<Result<(), CoreError>>,
    signals: signal_hook::iterator::Handle,
) -> Result<thread::JoinHandle<Option<CoreError>>, Fatal> {
    let supervise = move || {
        let err = exits.into_iter().find_map(Result::err)?;
        signals.close();
        Some(err)
    };
    let builder = thread::Builder::new().name("supervisor".into());
    builder.spawn(supervise).map_err(os_error("starting the shard supervisor"))
}

fn shard_error(err: CoreError) -> Fatal {
    let unavailable = |driver, err| Fatal::DriverUnavailable { driver, err };
    let system = |operation, err| Fatal::System { operation, err };
    match err {
        CoreError::Runtime(RuntimeError::Uring(err)) => unavailable("uring", err),
        CoreError::Runtime(RuntimeError::Epoll(err)) => unavailable("epoll", err),
        CoreError::Runtime(RuntimeError::Glommio(err)) => unavailable("glommio", err),
        CoreError::Runtime(RuntimeError::Start(err)) => system("starting a shard runtime", err),
        CoreError::Offload(err) => system("starting an offload thread", err),
        CoreError::Descriptor(err) => system("registering a descriptor with the runtime", err),
    }
}

fn registry_config(config: &Config) -> RegistryConfig {
    let ephemeral = &config.ephemeral;
    RegistryConfig {
        broker_bytes: ephemeral.max_bytes,
        queue_bytes: ephemeral.queue_max_bytes,
        queue_length: ephemeral.queue_max_length,
        lease_ms: ephemeral.lease_ms,
        retry_limit: ephemeral.retry_limit,
        max_ttl_ms: ephemeral.max_ttl_ms,
        group_expires_ms: ephemeral.group_expires_ms,
        rate: ephemeral
            .rate_per_s
            .map(|per_second| RateLimit { per_second, burst: ephemeral.burst }),
        require_grant: ephemeral.require_grant,
        tenants: config.tenancy.max_tenants,
        shards: config.server.shards,
    }
}

/// State and channels that the threads share, created before any of them starts.
struct Shared {
    registry: Arc<QueueRegistry>,
    messaging: Arc<SharedMessaging>,
    /// A random id for this run of the broker.
    incarnation: Incarnation,
    cluster: Arc<Cluster>,
    /// Passes the election result to each engine. Indexed by log group (a set of tenants).
    leaderships: Vec<Arc<Leadership>>,
    endpoint: Arc<ActiveEndpoint>,
    /// Endpoints of the channels between threads: one per shard and, with a database, one each for
    /// the engine and the query workers.
    mesh_endpoints: Vec<MeshEndpoint<Frame>>,
    notifiers: CoreNotifiers,
    wake_sockets: Vec<UnixStream>,
    status: Arc<Status>,
    engine_handle: Option<EngineHandle>,
    queries: Option<QueryHandle>,
    budgets: BufferBudgets,
    tls: Option<Arc<ServerTls>>,
    tokens: Option<Arc<TokenVerifier>>,
    /// Set when the shard threads are about to start.
    serving: Arc<AtomicBool>,
    shutdown: Arc<ShutdownToken>,
}

impl Shared {
    fn new(config: &Config) -> io::Result<Shared> {
        let shards = config.server.shards;
        let (cores, status) = match &config.durable.choice {
            DatabaseChoice::Off { reason, is_intended } => {
                (shards, Status::off(reason, *is_intended))
            }
            DatabaseChoice::Server(_) | DatabaseChoice::Embedded => {
                let queues_max = config.memory.monitored_queues_max();
                (shards + 2, Status::starting(config.durable.log_groups, queues_max))
            }
        };
        let pairs: io::Result<Vec<_>> = (0..shards).map(|_| Notifier::pair()).collect();
        let (notifiers, wake_sockets): (Vec<_>, Vec<_>) = pairs?.into_iter().unzip();
        let incarnation = Incarnation::random();
        let budget = |limit_bytes| BufferBudget::with_tenancy(limit_bytes, config.tenancy.header);
        let registry = QueueRegistry::new(registry_config(config))
            .with_abandoned_after(config.ephemeral.implicit_idle_ms.unwrap_or(0));
        let registry = Arc::new(registry.with_tenancy(config.tenancy.header));
        Ok(Shared {
            messaging: SharedMessaging::new(&registry, config.ephemeral.messaging_max_bytes),
            registry,
            incarnation,
            cluster: Arc::new(Cluster::new(format!("{:x}", incarnation.0), status.log_groups())),
            leaderships: Vec::from_iter(
                status.engines.iter().map(|it| Arc::new(Leadership::new(Arc::clone(&it.pulse)))),
            ),
            endpoint: Arc::default(),
            mesh_endpoints: channel::mesh(
                cores,
                limits::REQUEST_CHANNEL_SLOTS,
                limits::REPLY_CHANNEL_SLOTS,
            ),
            notifiers: CoreNotifiers::new(notifiers),
            wake_sockets,
            status: Arc::new(status),
            engine_handle: None,
            queries: None,
            budgets: BufferBudgets {
                requests: budget(config.server.request_buffer_bytes),
                responses: budget(config.server.response_buffer_bytes),
                link_bytes: Arc::default(),
                link_bytes_max: config.memory.link_bytes(),
            },
            tls: None,
            tokens: None,
            serving: Arc::new(AtomicBool::new(false)),
            shutdown: Arc::default(),
        })
    }
}

fn token_verifier(config: &Config, jwt: &JwtConfig) -> Result<Arc<TokenVerifier>, Fatal> {
    let add_hint = |err: io::Error| match config.jwt_switch {
        Some(_) => err,
        None => io::Error::other(format!("{err}; {IMPLICIT_JWT_HINT}")),
    };
    let keys = match jwt.keys() {
        JwtKeys::Fixed(key) => KeyStore::fixed(key),
        JwtKeys::Set { location, refresh } => {
            let name = key_set::path(&location).map(|path| format!("{path}: ")).unwrap_or_default();
            KeyStore::watch(move || key_set::fetch(&location), jwt.tokens.algorithm, refresh)
                .map_err(|err| io::Error::new(err.kind(), format!("{name}{err}")))
                .map_err(add_hint)
                .map_err(os_error("loading JWT_JWKS_URL"))?
        }
    };
    Ok(Arc::new(TokenVerifier::new(jwt.tokens.clone(), keys)))
}

fn origin_policy(config: &Config) -> OriginPolicy {
    OriginPolicy {
        origins: config.server.cors_origins.clone(),
        hosts: config.server.allowed_hosts.clone(),
    }
}

fn start_monitor(config: &Config, shared: &Shared) -> io::Result<(MetricsRegistry, Arc<Monitor>)> {
    let sources = Sources {
        metrics: MetricsRegistry::new(usize::from(config.server.shards)),
        registry: Arc::clone(&shared.registry),
        messaging: Arc::clone(&shared.messaging),
        status: Arc::clone(&shared.status),
        queries: shared.queries.clone(),
        tokens: shared.tokens.clone(),
        directories: database::directories(config),
        stall: config.durable.stall,
        monitored_queues_max: config.memory.monitored_queues_max(),
    };
    let monitor = Monitor::start(&sources, &config.server.engine_cpus)?;
    Ok((sources.metrics, monitor))
}

fn connection_settings(Config { server, memory, .. }: &Config) -> Settings {
    Settings {
        max_body_bytes: server.max_body_bytes as u64,
        min_transfer_bytes_per_s: server.min_transfer_bytes_per_s,
        head_timeout_ms: server.head_timeout_ms,
        idle_timeout_ms: server.idle_timeout_ms,
        max_connections: server.max_connections,
        socket_buffer_bytes: memory.socket_buffer_bytes(),
        connection_buffer_bytes: server.connection_buffer_bytes / usize::from(server.shards),
    }
}

/// Assembles the arguments of each shard thread.
fn core_parts(
    config: &Config,
    shared: Shared,
    sockets: Vec<Listeners>,
    stop: &UnixStream,
    drain: &Arc<Drain>,
) -> io::Result<Vec<CoreParts>> {
    let shards = config.server.shards;
    let (metrics, monitor) = start_monitor(config, &shared)?;
    let listeners = sockets.into_iter().zip(Balancer::for_cores(shards)?);
    let sessions = Arc::new(SharedSessionState::new(config.user_limits, config.user_totals()));
    shared.serving.store(true, Ordering::SeqCst);
    let cores = shared.mesh_endpoints.into_iter().zip(listeners).zip(shared.wake_sockets);
    let parts = cores.map(|((mesh, (listeners, balancer)), wake_socket)| {
        let number = mesh.core();
        let settings = ShardSettings {
            incarnation: shared.incarnation,
            shard: number,
            shards,
            ttl_tick_ms: config.ephemeral.ttl_tick_ms,
            linger_ms: config.ephemeral.linger_ms.unwrap_or(0),
            implicit_idle_ms: config.ephemeral.implicit_idle_ms.unwrap_or(0),
        };
        let registry = &shared.registry;
        let shard = Shard::new(settings, Arc::clone(registry))
            .with_response_budget(shared.budgets.responses.clone());
        // Connected clients are paused by these two budgets before they reach their sum.
        let overflow_bytes =
            config.server.connection_buffer_bytes + config.server.request_buffer_bytes;
        let core = ShardCore::new(mesh, shard, Arc::clone(&shared.messaging))
            .with_overflow_limit(overflow_bytes);
        Ok(CoreParts {
            io: config.server.io,
            pin: config.server.pins[usize::from(number)],
            listeners,
            stop: stop.try_clone()?,
            settings: connection_settings(config),
            budgets: shared.budgets.clone(),
            tls: shared.tls.clone(),
            handler: HandlerParts {
                admitted_connections: balancer.0.admitted(),
                core: match &shared.engine_handle {
                    Some(handle) => core.with_engine(handle.clone()),
                    None => core,
                },
                registry: Arc::clone(registry),
                messaging: Arc::clone(&shared.messaging),
                status: Arc::clone(&shared.status),
                cluster: Arc::clone(&shared.cluster),
                queries: shared.queries.clone(),
                metrics: metrics.clone(),
                monitor: Arc::clone(&monitor),
                core_id: number,
                notifiers: shared.notifiers.clone(),
                tenancy: config.tenancy.header,
                tokens: shared.tokens.clone(),
                sessions: Arc::clone(&sessions),
                origins: origin_policy(config),
                pop_default_timeout_ms: config.ephemeral.pop_default_timeout_ms,
                timer_limits: config.durable.timer_limits,
                spin: config.server.spin,
                has_fixed_port: config.server.port != 0,
            },
            balancer,
            wake_socket,
            drain: Arc::clone(drain),
        })
    });
    parts.collect()
}
