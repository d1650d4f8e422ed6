//! The heartbeat thread: joins the cluster, evicts failed brokers and takes over as leader. Each
//! heartbeat updates this broker's row in PostgreSQL and reads the view, which lists the brokers
//! and the leader of each log group (a set of tenants).
//!
//! | The leader | Detected by | Replaced after |
//! |---|---|---|
//! | is stopping | `can_lead` in its heartbeat | one heartbeat interval |
//! | has crashed | its database connection is gone and a handshake fails | one heartbeat interval |
//! | has a stalled engine | `can_lead` in its heartbeat | the failure timeout |
//! | is excluded | `can_lead` in its heartbeat | three heartbeat intervals |
//! | is frozen or cut off | its heartbeat counter | the failure timeout |

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use super::detector::FailureDetector;
use super::link_monitor::LinkMonitor;
use super::spool_reports::SpoolReporter;
use super::store::{ClusterStore, Commit, Report, Snapshot};
use super::timing::{
    DRAIN_POLL_INTERVAL, FAILURE_TIMEOUT, HANDOVER_DELAY, HEARTBEAT_INTERVAL,
    LONE_HEARTBEAT_INTERVAL, PEER_VIEW_INTERVAL, PROBE_TIMEOUT, SPOOL_HANDOVER_TIMEOUT,
};
use super::view::{BrokerInfo, SpoolReport, State, View};
use super::{Cluster, JoinState, blocking, handshake};
use queen_postgres::{ActiveEndpoint, ConnectOptions, DbError, ServerRules};
use queen_types::{LogGroup, Placement, Role, SpoolBacklog};

pub struct HeartbeatConfig {
    pub cluster: Arc<Cluster>,
    pub endpoint: Arc<ActiveEndpoint>,
    pub rules: ServerRules,
    pub listen_addr: SocketAddr,
    /// The `host:port` for peers. By default it is derived from `listen_addr`.
    pub advertise_addr: Option<String>,
    pub uses_tls: bool,
    pub engine_health: HealthSource,
    /// Called before the shard cores see the new role.
    pub on_role_change: Box<dyn Fn(RoleChange) + Send>,
    /// Called once a new view is in force, with the incarnations of the brokers that have become
    /// unavailable.
    pub on_view_change: Box<dyn Fn(Vec<String>) + Send>,
}

type HealthSource = Arc<dyn Fn() -> EngineHealth + Send + Sync>;

pub struct RoleChange {
    pub log_group: LogGroup,
    pub role: Role,
    /// The incarnations of the other brokers that a new leader can expect to hear from.
    pub peers: Vec<String>,
}

/// The condition of this broker's durable engines, reported with each heartbeat.
pub struct EngineHealth {
    /// The time since an engine last ran.
    pub silence: Duration,
    /// Whether the broker's other connections work.
    pub is_database_up: bool,
    /// Why the engine cannot commit.
    pub error: Option<String>,
    pub spool_backlogs: Vec<SpoolBacklog>,
    /// Whether a spool has yet to be announced to a leader, or can be replayed now.
    pub has_spool_to_hand_over: bool,
}

/// Dropping the handle leaves the cluster and joins the thread.
pub struct HeartbeatThread {
    thread: Option<JoinHandle<()>>,
    cluster: Arc<Cluster>,
    engine_health: HealthSource,
    exiting: Arc<AtomicBool>,
}

impl HeartbeatThread {
    /// Starts this thread and the link monitor, each of which first calls `set_up`.
    /// `on_placement` receives the assignment of ephemeral queues to brokers, before the shard cores
    /// see a new view.
    pub fn start(
        config: HeartbeatConfig,
        on_placement: Box<dyn Fn(Placement) + Send>,
        set_up: impl Fn() + Clone + Send + 'static,
    ) -> io::Result<HeartbeatThread> {
        let cluster = Arc::clone(&config.cluster);
        let monitor = Arc::new(LinkMonitor { cluster, on_placement: Mutex::new(on_placement) });
        let exiting = Arc::<AtomicBool>::default();
        let monitor_thread = thread::Builder::new().name("link-monitor".into()).spawn({
            let (monitor, exiting, set_up) =
                (Arc::clone(&monitor), Arc::clone(&exiting), set_up.clone());
            move || {
                set_up();
                monitor.run(&exiting);
            }
        })?;
        let heartbeat = Heartbeat {
            config,
            connection: None,
            detector: FailureDetector::default(),
            monitor,
            monitor_thread,
            is_yielding: false,
            spool_reporter: SpoolReporter::default(),
            state: State::default(),
            failing_since: None,
            asked_peer_at: Instant::now(),
            peers_asked: 0,
            exiting,
        };
        Ok(HeartbeatThread {
            cluster: Arc::clone(&heartbeat.config.cluster),
            engine_health: Arc::clone(&heartbeat.config.engine_health),
            exiting: Arc::clone(&heartbeat.exiting),
            thread: Some(thread::Builder::new().name("heartbeat".into()).spawn(move || {
                set_up();
                heartbeat.run();
            })?),
        })
    }

    /// Whether the first attempt to join is still in progress.
    pub fn is_joining(&self) -> bool {
        let state = self.cluster.state();
        state.view.is_none() && state.heartbeat_error.is_none()
    }

    /// Invites the other brokers to take over. A lone broker keeps leading while it drains.
    pub fn resign(&self) {
        let has_peers = self.cluster.assessment.load().placement.peers().next().is_some();
        let hands_over = has_peers && self.cluster.overall_role() == Role::Leader;
        let delay = if hands_over { HANDOVER_DELAY } else { Duration::ZERO };
        let at = self.cluster.resigns_at.get_or_init(|| Instant::now() + delay);
        #[expect(clippy::disallowed_methods, reason = "the engines commit their last pushes")]
        thread::sleep(at.saturating_duration_since(Instant::now()));
        if let Some(local) = self.cluster.assessment.load().placement.local {
            self.cluster.exclusion().on_stopping(local);
        }
        if let Some(thread) = &self.thread {
            thread.thread().unpark();
        }
    }

    /// Gives the engines time to pass their spools on, which later pushes would otherwise overtake.
    fn wait_for_spools(&self) {
        let deadline = *self.cluster.resigns_at.wait() + SPOOL_HANDOVER_TIMEOUT;
        while Instant::now() < deadline
            && self.cluster.assessment.load().placement.peers().next().is_some()
            && self.cluster.state().heartbeat_error.is_none()
            && (self.engine_health)().has_spool_to_hand_over
        {
            #[expect(clippy::disallowed_methods, reason = "polls the engines at shutdown")]
            thread::sleep(DRAIN_POLL_INTERVAL);
        }
    }
}

impl Drop for HeartbeatThread {
    fn drop(&mut self) {
        self.resign();
        self.wait_for_spools();
        self.exiting.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            thread.thread().unpark();
            thread.join().expect("the heartbeat thread does not panic");
        }
    }
}

/// The state of the heartbeat thread.
struct Heartbeat {
    config: HeartbeatConfig,
    connection: Option<Connection>,
    detector: FailureDetector,
    monitor: Arc<LinkMonitor>,
    monitor_thread: JoinHandle<()>,
    /// This broker is excluded, and a live one that is not can take the lead.
    is_yielding: bool,
    spool_reporter: SpoolReporter,
    state: State,
    /// Since when heartbeats have failed although the database is up.
    failing_since: Option<Instant>,
    asked_peer_at: Instant,
    /// Number of view requests so far, which selects the next peer to ask.
    peers_asked: usize,
    exiting: Arc<AtomicBool>,
}

struct Connection {
    store: ClusterStore,
    options: Arc<ConnectOptions>,
}

impl Heartbeat {
    fn run(mut self) {
        self.config.cluster.heartbeat_thread.get_or_init(thread::current);
        while !self.exiting.load(Ordering::Relaxed) {
            self.config.cluster.heartbeat_pulse.record();
            self.measure_spools();
            let result = self.take_connection().and_then(|mut connection| {
                self.beat(&mut connection)?;
                self.connection = Some(connection);
                Ok(())
            });
            if let Err(error) = &result {
                tracing::debug!(%error, "heartbeat failed");
                self.detector.reset();
            }
            self.state.heartbeat_error = result.err().map(|error| error.to_string());
            self.check_lapse();
            self.config.cluster.publish(&self.state);
            if self.state.heartbeat_error.is_some()
                && let Some(view) = self.newer_view_from_peer()
            {
                self.adopt(view);
            }
            self.config.cluster.heartbeat_attempts.fetch_add(1, Ordering::Release);
            let state = &self.state;
            let is_alone = state.view.as_ref().is_some_and(|view| view.brokers.len() == 1)
                && state.heartbeat_error.is_none()
                && state.leader_errors.is_empty();
            thread::park_timeout(if is_alone {
                LONE_HEARTBEAT_INTERVAL
            } else {
                HEARTBEAT_INTERVAL
            });
        }
        if let Some(Connection { mut store, .. }) = self.connection.take() {
            self.measure_spools();
            let reported = self.spool_reporter.store(&mut store, &self.state.spool_reports);
            if let Err(error) = reported.and(store.leave()) {
                tracing::debug!(%error, "could not leave the cluster");
            }
        }
        self.monitor_thread.thread().unpark();
        self.monitor_thread.join().expect("the link monitor does not panic");
    }

    /// Updates this broker's spool reports. An evicted broker still reports under its former name.
    fn measure_spools(&mut self) {
        let broker = self.state.broker(&self.config.cluster.incarnation);
        let earlier = self.state.spool_reports.first().map(|report| &report.broker);
        let Some(broker) = broker.or(earlier).cloned() else {
            return;
        };
        let backlogs = (self.config.engine_health)().spool_backlogs.into_iter();
        self.state.spool_reports =
            backlogs.map(|backlog| SpoolReport { broker: broker.clone(), backlog }).collect();
    }

    /// Stores new spool reports, and reads those of the former brokers.
    fn sync_spools(&mut self, store: &mut ClusterStore, has_departed: bool) -> Result<(), DbError> {
        self.spool_reporter.store(store, &self.state.spool_reports)?;
        self.state.departed = if has_departed { store.departed()? } else { Vec::new() };
        Ok(())
    }

    /// During an outage of the database, no broker can evict another. Otherwise, one whose heartbeats
    /// fail has to assume that it has been evicted, perhaps by a broker that it does not know.
    fn check_lapse(&mut self) {
        let is_failing =
            self.state.heartbeat_error.is_some() && (self.config.engine_health)().is_database_up;
        self.failing_since = is_failing.then(|| self.failing_since.unwrap_or_else(Instant::now));
        self.state.has_lapsed = self.failing_since.is_some_and(|it| it.elapsed() > FAILURE_TIMEOUT);
    }

    /// Reconnects whenever the engine has, so that both use the same server after a failover.
    fn take_connection(&mut self) -> Result<Connection, DbError> {
        match (self.connection.take(), self.config.endpoint.get()) {
            (Some(connection), None) => Ok(connection),
            (Some(connection), Some(options)) if Arc::ptr_eq(&connection.options, &options) => {
                Ok(connection)
            }
            (_, Some(options)) => {
                let cluster = Arc::clone(&self.config.cluster);
                let exiting = Arc::clone(&self.exiting);
                let store = ClusterStore::open(&options, &self.config.rules, cluster, exiting)?;
                self.spool_reporter.on_reconnect();
                Ok(Connection { store, options })
            }
            (None, None) => Err(DbError::connection("not connected to PostgreSQL")),
        }
    }

    /// Sends heartbeats until the view needs no further change and is known to be replicated.
    fn beat(&mut self, Connection { store, options }: &mut Connection) -> Result<(), DbError> {
        let mut commit = Commit::Local;
        loop {
            self.config.cluster.heartbeat_pulse.record();
            let report = self.report();
            let Some(snapshot) = store.heartbeat(&report, commit)? else {
                store.join(&self.advertised_address(options))?;
                continue;
            };
            let mut failed = self.detector.observe(
                &snapshot.counters,
                options.reconnect_cycle(),
                Instant::now(),
            );
            failed.extend(crashed_brokers(&snapshot));
            let links = self.config.cluster.assessment.load_full();
            self.is_yielding = links.join_state == JoinState::Excluded && snapshot.has_candidate;
            let is_current = self.state.view.as_deref() == Some(&snapshot.view);
            let unstored = links.excluded.iter().find(|it| !snapshot.view.excluded.contains(it));
            if !failed.is_empty() {
                tracing::info!(?failed, "evicting brokers that stopped sending heartbeats");
                store.evict(&snapshot.view, &failed)?;
            } else if is_current && links.should_rejoin && !report.is_stopping {
                tracing::info!("joining the cluster again after an exclusion");
                store.evict(
                    &snapshot.view,
                    std::slice::from_ref(&self.config.cluster.incarnation),
                )?;
            } else if is_current && let Some(&broker) = unstored {
                store.exclude(broker)?;
            } else if let Some(log_group) = self.group_to_lead(&report, &snapshot) {
                store.elect_self(&snapshot.view, log_group)?;
            } else if is_current {
                self.state.leader_errors = snapshot
                    .leaders
                    .into_iter()
                    .filter_map(|(log_group, status)| Some((log_group, status.error?)))
                    .collect();
                return match self.sync_spools(store, snapshot.has_departed) {
                    // The heartbeat itself has succeeded, and the next one tries again.
                    Err(error @ DbError::Statement { .. }) => {
                        tracing::debug!(%error, "could not update the spool reports");
                        Ok(())
                    }
                    result => result,
                };
            } else if commit == Commit::Replicated {
                self.state.heartbeat_error = None;
                self.adopt(snapshot.view);
                commit = Commit::Local;
            } else {
                commit = Commit::Replicated;
            }
        }
    }

    /// Asks the next peer for its view, and returns it if it is newer. If only this broker has lost
    /// the database, the peers will evict it, and it must then forward the requests for its former
    /// queues. Also keeps the peer's spool reports.
    fn newer_view_from_peer(&mut self) -> Option<View> {
        if self.asked_peer_at.elapsed() < PEER_VIEW_INTERVAL {
            return None;
        }
        let current = self.state.view.as_ref()?;
        let is_local = |broker: &&BrokerInfo| broker.incarnation == self.config.cluster.incarnation;
        let peers = Vec::from_iter(current.brokers.iter().filter(|broker| !is_local(broker)));
        let peer = peers[self.peers_asked.checked_rem(peers.len())?];
        let result = blocking::fetch_status(peer, current, PROBE_TIMEOUT);
        self.asked_peer_at = Instant::now();
        self.peers_asked += 1;

        let status = result.ok()?;
        self.spool_reporter.receive(status.spool_reports);
        let mut view = status.view.filter(|view| view.version > current.version)?;
        let number = view.brokers.iter().find(is_local).map(|broker| broker.number);
        view.placement.local = number.or(current.placement.local);
        view.secret = current.secret.clone();
        Some(view)
    }

    fn report(&self) -> Report {
        let EngineHealth { silence, error, .. } = (self.config.engine_health)();
        let stalled = silence > FAILURE_TIMEOUT;
        let is_stopping =
            self.config.cluster.resigns_at.get().is_some_and(|&at| at <= Instant::now());
        Report { can_lead: !stalled && !is_stopping && !self.is_yielding, is_stopping, error }
    }

    /// Chooses a log group that has no working leader, or else one that evens out the load.
    fn group_to_lead(&self, report: &Report, snapshot: &Snapshot) -> Option<LogGroup> {
        if !report.can_lead || self.is_yielding {
            return None;
        }
        let cluster = &self.config.cluster;
        let leaders = &snapshot.view.leaders;
        let led_by = |incarnation: &str| {
            leaders.values().filter(|leader| leader.incarnation == incarnation).count()
        };
        cluster
            .log_groups
            .all()
            .find(|&log_group| self.needs_new_leader(snapshot, log_group))
            .or_else(|| {
                let (&log_group, busiest) =
                    leaders.iter().max_by_key(|(_, leader)| led_by(&leader.incarnation))?;
                let is_uneven = led_by(&busiest.incarnation) >= led_by(&cluster.incarnation) + 2;
                (is_uneven && report.error.is_none()).then_some(log_group)
            })
    }

    fn needs_new_leader(&self, snapshot: &Snapshot, log_group: LogGroup) -> bool {
        match snapshot.view.leaders.get(&log_group) {
            None => true,
            Some(leader) if leader.incarnation == self.config.cluster.incarnation => false,
            Some(_) if !snapshot.leaders[&log_group].can_lead => true,
            // A restart of PostgreSQL also disconnects a live leader.
            Some(leader) if snapshot.disconnected.contains(leader) => {
                !handshake::accepts_links(leader, &snapshot.view, PROBE_TIMEOUT)
            }
            Some(_) => false,
        }
    }

    /// Makes `view` current: runs the callbacks, then publishes it to the other threads.
    fn adopt(&mut self, view: View) {
        let role = |log_group| match view.leaders.get(&log_group) {
            Some(leader) if leader.incarnation == self.config.cluster.incarnation => Role::Leader,
            _ => Role::Follower,
        };
        let roles = Vec::from_iter(self.config.cluster.log_groups.all().map(role));
        tracing::info!(
            version = view.version,
            members = view.brokers.len(),
            ?roles,
            "cluster view changed"
        );
        let peers = self.available_peers(&view);
        let former = self.state.view.iter().flat_map(|former| &former.brokers);
        let unavailable = former.map(|broker| &broker.incarnation).filter(|it| !peers.contains(it));
        let unavailable = unavailable.cloned().collect();
        self.config.cluster.exclusion().set_view(view.placement.clone(), &view.excluded);
        self.monitor.apply(true);
        for (log_group, &role) in roles.iter().enumerate() {
            if role != self.state.role(log_group) {
                (self.config.on_role_change)(RoleChange { log_group, role, peers: peers.clone() });
            }
        }
        self.state.view = Some(Arc::new(view));
        self.state.roles = roles;
        self.state.leader_errors.clear();
        self.config.cluster.publish(&self.state);
        (self.config.on_view_change)(unavailable);
        self.monitor_thread.thread().unpark();
    }

    /// The other brokers whose links work, for a `view` that is about to be adopted. They include an
    /// evicted leader that this broker replaces, if it has only lost the database.
    fn available_peers(&self, view: &View) -> Vec<String> {
        let own = &self.config.cluster.incarnation;
        let links = self.config.cluster.assessment.load_full();
        let is_cut_off = |broker: &BrokerInfo| {
            let is_with_us =
                |pair: &[_; 2]| view.placement.local.is_some_and(|it| pair.contains(&it));
            view.excluded.contains(&broker.number)
                || links.unreachable.iter().any(|it| it.contains(&broker.number) && is_with_us(it))
        };
        let former_leaders = self.state.view.iter().flat_map(|former| &former.leaders);
        let mut evicted = Vec::from_iter(former_leaders.filter_map(|(log_group, leader)| {
            let is_replaced = view.leaders.get(log_group).is_some_and(|it| it.incarnation == *own);
            (is_replaced && !view.brokers.contains(leader)).then_some(leader)
        }));
        evicted.sort_by_key(|broker| broker.number);
        evicted.dedup();
        evicted.retain(|it| !is_cut_off(it) && handshake::accepts_links(it, view, PROBE_TIMEOUT));
        let brokers = view.brokers.iter().filter(|broker| !is_cut_off(broker)).chain(evicted);
        brokers.map(|broker| broker.incarnation.clone()).filter(|it| it != own).collect()
    }

    fn advertised_address(&self, database: &ConnectOptions) -> String {
        let prefix = if self.config.uses_tls { handshake::TLS_PREFIX } else { "" };
        let address = self.config.advertise_addr.clone().unwrap_or_else(|| {
            let mut address = self.config.listen_addr;
            if address.ip().is_unspecified() {
                address.set_ip(
                    source_ip(address.ip(), database).unwrap_or(Ipv4Addr::LOCALHOST.into()),
                );
            }
            address.to_string()
        });
        format!("{prefix}{address}")
    }
}

/// Returns the brokers that have lost their database connection and whose process is certainly
/// gone. One that is merely slow keeps its ephemeral queues until the failure timeout.
fn crashed_brokers(Snapshot { view, disconnected, .. }: &Snapshot) -> Vec<String> {
    let deadline = Instant::now() + PROBE_TIMEOUT;
    let is_replaced = |broker: &BrokerInfo| {
        view.brokers
            .iter()
            .any(|other| other.address == broker.address && other.number > broker.number)
    };
    let is_refused = |broker: &BrokerInfo| {
        Instant::now() < deadline && handshake::refuses_connections(broker, PROBE_TIMEOUT)
    };
    disconnected
        .iter()
        .filter(|broker| is_replaced(broker) || is_refused(broker))
        .map(|broker| broker.incarnation.clone())
        .collect()
}

/// Returns the local address, of those covered by `wildcard`, that routes to the database. `None`
/// for a Unix socket. Connecting a UDP socket only looks up the route.
fn source_ip(wildcard: IpAddr, database: &ConnectOptions) -> Option<IpAddr> {
    let socket = UdpSocket::bind((wildcard, 0)).ok()?;
    let mut endpoints = database.endpoints.iter().filter(|endpoint| !endpoint.is_socket());
    endpoints.find_map(|endpoint| {
        let host = endpoint.address.map_or_else(|| endpoint.host.clone(), |ip| ip.to_string());
        socket.connect((host, endpoint.port)).ok()?;
        Some(socket.local_addr().ok()?.ip().to_canonical())
    })
}
