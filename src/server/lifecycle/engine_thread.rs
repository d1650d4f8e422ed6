//! Starts and stops the engine and catalog threads, and connects them to the shard cores and to
//! each other. An engine executes the durable commands of one log group (a set of tenants). The
//! catalog stores ephemeral queue declarations, grants, policies and pause switches.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender, bounded};

use super::fatal::Fatal;
use super::worker_sink::WorkerSink;
use crate::Status;
use crate::core::frame::{Frame, ShardRequest, WorkerReply};
use crate::monitoring::health;
use crate::notifiers::CoreNotifiers;
use queen_affinity::spawn_pinned;
use queen_api::JsonResponse;
use queen_catalog::api::change_response;
use queen_catalog::{
    Catalog, CatalogConfig, CatalogRequest, GrantReply, PolicyChange, PolicyOutcome, Shards,
};
use queen_channel::MeshEndpoint;
use queen_durable::engine::{
    Engine, EngineChannels, EngineConfig, EngineRequest, KeyGuard, StartupEvent,
};
use queen_ephemeral::api::read_options;
use queen_ephemeral::registry::{OptionRules, QueueRegistry, QueueReservation, SharedQueue};
use queen_ephemeral::routing;
use queen_ephemeral::shard::reloads;
use queen_ephemeral::types::{
    Command, Configure, Declaration, Grant, QueueOptions, QueueRef, ShardMessage, Tier,
};
use queen_types::limits::START_WAIT_MS;
use queen_types::{
    DEFAULT_PARTITION, PauseTarget, Policies, QueueName, RequestError, RequestId, ShutdownToken,
    TenantId,
};

const STARTUP_POLL_INTERVAL: Duration = Duration::from_millis(5);
const STARTUP_EVENTS_MAX: usize = 16;

pub(crate) struct EngineParts {
    /// The settings and inbox of each log group's engine.
    pub(crate) engines: Vec<(EngineConfig, Receiver<EngineRequest>)>,
    pub(crate) catalog_inbox: Receiver<CatalogRequest>,
    pub(crate) has_tenancy: bool,
    pub(crate) status: Arc<Status>,
    /// CPU affinity of the threads and the embedded server. Empty means unrestricted.
    pub(crate) cpus: Vec<usize>,
    pub(crate) mesh: MeshEndpoint<Frame>,
    pub(crate) notifiers: CoreNotifiers,
    pub(crate) registry: Arc<QueueRegistry>,
    /// Set just before the shard cores start.
    pub(crate) serving: Arc<AtomicBool>,
    /// Stops reconnects and background work. Requests are served until [`EngineThread::finish`].
    pub(crate) shutdown: Arc<ShutdownToken>,
}

/// The main thread's handle to the engine and catalog threads.
#[derive(Debug)]
pub(crate) struct EngineThread {
    threads: Vec<JoinHandle<()>>,
    startup_events: Receiver<StartupEvent>,
    key_guard: Arc<KeyGuard>,
    status: Arc<Status>,
    /// Dropping this ends the catalog, which closes the engine's wake channel and so ends it too.
    exit: Sender<()>,
}

impl EngineThread {
    pub(crate) fn start(parts: EngineParts) -> io::Result<EngineThread> {
        let (startup_sender, startup_events) = bounded(STARTUP_EVENTS_MAX);
        let (exit, exit_receiver) = bounded(0);
        let (wake_engines, wakes): (_, Vec<_>) = parts.engines.iter().map(|_| bounded(1)).unzip();
        let shutdown = parts.shutdown;
        let sender = WorkerSink::new(parts.mesh, parts.notifiers);
        let shards = ShardCores {
            sender: sender.clone(),
            registry: parts.registry,
            serving: parts.serving,
            status: Arc::clone(&parts.status),
            wake_engines,
        };
        let (config, _) = &parts.engines[0];
        let key_guard = Arc::clone(&config.key_guard);
        let catalog_config = CatalogConfig {
            endpoint: Arc::clone(&config.endpoint),
            rules: config.rules,
            status: Arc::clone(&parts.status.catalog),
            has_tenancy: parts.has_tenancy,
        };
        let catalog =
            Catalog::new(catalog_config, parts.catalog_inbox, Arc::clone(&shutdown), shards);
        let mut threads =
            vec![spawn_pinned("catalog", &parts.cpus, move || catalog.run(&exit_receiver))?];
        for ((config, inbox), wake) in parts.engines.into_iter().zip(wakes) {
            let channels = EngineChannels {
                inbox,
                wake,
                startup_events: startup_sender.clone(),
                shutdown: Arc::clone(&shutdown),
            };
            let replies = Box::new(sender.clone());
            threads.push(spawn_pinned("engine", &parts.cpus, move || {
                Engine::new(config, channels, replies).run()
            })?);
        }
        Ok(EngineThread { threads, startup_events, key_guard, status: parts.status, exit })
    }

    /// Waits up to [`START_WAIT_MS`] for the catalog to load, not counting the time that an
    /// embedded server takes to start. Without PostgreSQL the broker still starts, and loads the
    /// catalog later. Returns `false` if `keep_waiting` does.
    pub(crate) fn wait(
        &self,
        is_embedded: bool,
        mut keep_waiting: impl FnMut() -> bool,
    ) -> Result<bool, Fatal> {
        let timeout = Duration::from_millis(START_WAIT_MS);
        let mut deadline = (!is_embedded).then(|| Instant::now() + timeout);
        while deadline.is_none_or(|deadline| Instant::now() < deadline) {
            if !keep_waiting() {
                return Ok(false);
            }
            match self.startup_events.recv_timeout(STARTUP_POLL_INTERVAL) {
                Ok(StartupEvent::EmbeddedFailed) => break,
                Ok(StartupEvent::DataDirUnusable(err)) => {
                    return Err(Fatal::EmbeddedPostgres { message: err.to_string() });
                }
                Ok(StartupEvent::Incompatible(message)) => {
                    return Err(Fatal::IncompatibleDatabase { message });
                }
                Ok(StartupEvent::WrongKey(error)) => {
                    return Err(Fatal::Configuration { errors: vec![error] });
                }
                Ok(StartupEvent::EmbeddedReady) => {
                    deadline.get_or_insert_with(|| Instant::now() + timeout);
                }
                Err(_) if self.status.catalog.is_loaded() => return Ok(true),
                Err(_) => {}
            }
        }
        self.key_guard
            .check_copy()
            .map_err(|error| Fatal::Configuration { errors: vec![error] })?;
        tracing::warn!("the database is unavailable; starting in degraded mode");
        Ok(true)
    }

    /// Joins the threads. Shutdown must have begun, and the shard cores must send no more requests.
    pub(crate) fn finish(self) {
        drop(self.exit);
        for thread in self.threads {
            thread.join().expect("a panic aborts the process");
        }
    }
}

/// Applies catalog changes to the shards, and pause switches to the engine as well.
struct ShardCores {
    sender: WorkerSink,
    registry: Arc<QueueRegistry>,
    serving: Arc<AtomicBool>,
    status: Arc<Status>,
    wake_engines: Vec<Sender<()>>,
}

impl ShardCores {
    /// Sends a command to the queue's home shard, which applies commands in the order sent.
    fn send_home(&self, request_id: RequestId, tenant: TenantId, command: Command<'static>) {
        let queue = match &command {
            Command::Configure(configure) => &configure.queue,
            Command::Delete(queue) => queue,
            _ => unreachable!("not a catalog command"),
        };
        let shards = self.registry.config().shards;
        let home = routing::owner(tenant, queue.as_str(), DEFAULT_PARTITION, shards);
        let request = ShardRequest { request_id, tenant, command, reply: None };
        self.sender.mesh().send(home, Frame::Request(Box::new(request)));
    }

    /// Tells the queue's shards to apply its new options, or its deletion, from the registry.
    fn send_reloads(&self, queue: &SharedQueue) {
        for (shard, queue) in reloads(queue, self.registry.config().shards) {
            let frame = Frame::Shard(Box::new(ShardMessage::Reload(queue)));
            self.sender.mesh().send(shard, frame);
        }
    }

    /// Applies changed rules to a tenant's existing ephemeral queues.
    fn rematch(&self, tenant: TenantId) {
        let mut after: Option<Arc<str>> = None;
        loop {
            let (changed, last) = self.registry.rematch_page(tenant, after.as_deref());
            changed.iter().for_each(|queue| self.send_reloads(queue));
            self.sender.flush();
            if last.is_none() {
                return;
            }
            after = last;
        }
    }

    fn set_ephemeral_enabled(&self, enabled: bool) {
        if self.registry.paused() != enabled {
            return;
        }
        self.registry.set_paused(queen_runtime::now(), !enabled);
        tracing::debug!(enabled, "ephemeral pause switch changed");
        if !enabled && self.serving.load(Ordering::SeqCst) {
            for shard in 0..self.registry.config().shards {
                self.sender.mesh().send(shard, Frame::Pause);
            }
        }
    }

    fn wake_engines(&self) {
        // If the channel is full, a wake-up is already pending.
        for engine in &self.wake_engines {
            let _ = engine.try_send(());
        }
    }
}

fn read_default_options(tenant: TenantId, text: &str) -> Option<QueueOptions> {
    read_options(text)
        .inspect_err(|err| tracing::warn!(%tenant, %err, "ignoring invalid default options"))
        .ok()
}

impl Shards for ShardCores {
    fn read_declaration(
        &self,
        declaration: &Declaration,
    ) -> Result<Configure<'static>, RequestError> {
        queen_ephemeral::api::read_declaration(&declaration.queue, &declaration.options)
    }

    fn tier(&self, tenant: TenantId, queue: &str) -> Option<Tier> {
        self.registry.tier(tenant, queue)
    }

    fn reserve(
        &self,
        tenant: TenantId,
        queue: &str,
    ) -> Result<Option<QueueReservation>, RequestError> {
        let shared_tenant = self.registry.tenant(tenant)?;
        let deleted =
            self.registry.make_room_for_queue(queen_runtime::now(), &shared_tenant, queue);
        deleted.iter().for_each(|queue| self.send_reloads(queue));
        self.registry.reserve_queue(tenant, queue)
    }

    fn declare(
        &mut self,
        request_id: RequestId,
        tenant: TenantId,
        configure: Configure<'static>,
        reservation: Option<QueueReservation>,
    ) {
        if let Some(reservation) = reservation {
            self.registry.create_reserved(reservation, &configure.options);
        }
        self.send_home(request_id, tenant, Command::Configure(Box::new(configure)));
    }

    fn load(&mut self, declaration: Declaration, configure: Configure<'static>) {
        let tenant = declaration.tenant;
        let queue = declaration.queue.as_str();
        if self.serving.load(Ordering::SeqCst) {
            // Go through the home shard to stay in order with commands already sent to it.
            self.send_home(RequestId::NONE, tenant, Command::Configure(Box::new(configure)));
        } else if let Err(err) = self.registry.load(tenant, queue, &configure.options) {
            tracing::error!(%tenant, queue, ?err, "failed to load a declared queue");
        } else if let Some(queue) = self.registry.peek(tenant, queue)
            && queue.configuration().effective.expires_unused()
        {
            self.send_reloads(&queue);
        }
    }

    fn remove(&mut self, request_id: RequestId, tenant: TenantId, queue: QueueName<'static>) {
        self.send_home(request_id, tenant, Command::Delete(queue));
    }

    fn take_expired(&mut self) -> Vec<QueueRef> {
        self.registry.take_expired()
    }

    fn set_grants(&mut self, grants: Vec<(TenantId, Grant)>) {
        self.registry.set_grants(grants);
    }

    fn set_rules(&mut self, policies: &Arc<Policies>, default_options: &[(TenantId, String)]) {
        self.status.durable.set_policies(Arc::clone(policies));
        self.wake_engines();
        let defaults = (default_options.iter())
            .filter_map(|(tenant, text)| Some((*tenant, read_default_options(*tenant, text)?)));
        let rules = OptionRules { policies: Arc::clone(policies), defaults: defaults.collect() };
        let old = self.registry.update_rules(|_| rules.clone());
        for tenant in rules.changed_tenants(&old) {
            self.rematch(tenant);
        }
    }

    fn set_grant(&mut self, tenant: TenantId, grant: Option<Grant>) {
        self.registry.set_grant(tenant, grant);
    }

    fn set_tenant_rules(
        &mut self,
        tenant: TenantId,
        policies: &Arc<Policies>,
        default_options: Option<&str>,
    ) {
        self.status.durable.set_policies(Arc::clone(policies));
        self.wake_engines();
        let defaults = default_options.and_then(|text| read_default_options(tenant, text));
        if self.registry.set_tenant_rules(tenant, policies, defaults) {
            self.rematch(tenant);
        }
    }

    fn reply_grants(&mut self, request_id: RequestId, reply: &GrantReply) {
        self.sender.reply(request_id, JsonResponse::ok(reply).into());
    }

    fn reply_policy(
        &mut self,
        request_id: RequestId,
        change: &PolicyChange,
        outcome: PolicyOutcome,
    ) {
        let reply =
            change_response(change, outcome).map_or_else(WorkerReply::Rejected, WorkerReply::Json);
        self.sender.reply(request_id, reply);
    }

    fn set_enabled(&mut self, target: PauseTarget, enabled: bool) {
        let mut pauses = self.status.durable.pauses();
        match target {
            PauseTarget::Ephemeral => return self.set_ephemeral_enabled(enabled),
            PauseTarget::Push => pauses.pushes = !enabled,
            PauseTarget::Pop => pauses.pops = !enabled,
            PauseTarget::Kv => pauses.kv = !enabled,
            PauseTarget::TimerScheduling => pauses.timer_scheduling = !enabled,
            PauseTarget::TimerFiring => pauses.timer_firing = !enabled,
        }
        self.status.durable.set_pauses(pauses);
        self.wake_engines();
    }

    fn on_loaded(&mut self) {
        let durable = &self.status.durable;
        durable.set_needs_ping(durable.pauses_loaded());
        for engine in &self.status.engines[1..] {
            engine.set_needs_ping(engine.term().is_some());
        }
        durable.set_pauses_loaded(true);
        self.wake_engines();
    }

    fn reply_enabled(&mut self, request_id: RequestId, target: PauseTarget, enabled: bool) {
        let reply = match target {
            PauseTarget::Ephemeral => health::ephemeral_response(enabled, &self.status),
            PauseTarget::Push | PauseTarget::Pop => health::maintenance_response(&self.status),
            _ => health::kv_timers_response(&self.status),
        };
        if request_id != RequestId::NONE {
            self.sender.reply(request_id, reply.into());
        }
    }

    fn reject(&mut self, request_id: RequestId, error: RequestError) {
        self.sender.reply(request_id, WorkerReply::Rejected(error));
    }

    fn flush(&mut self) -> bool {
        self.sender.flush()
    }
}
