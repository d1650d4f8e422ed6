//! The cluster state that the heartbeat thread publishes to the other threads: the brokers, the
//! leader of each log group (a set of tenants) and this broker's roles.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::thread::Thread;
use std::time::Instant;

use arc_swap::{ArcSwap, Guard};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::exclusion::{Assessment, Exclusion, JoinState};
use super::secret::Secret;
use super::timing::{FAILURE_TIMEOUT, REFRESH_POLL_INTERVAL};
use queen_runtime::{self as runtime, Notifier, WakeReceiver};
use queen_types::{
    BrokerNumber, LogGroup, LogGroups, MonoTime, Placement, Pulse, Role, SpoolBacklog,
};

/// A broker that has joined the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct BrokerInfo {
    /// Identifies one run of a broker process.
    pub(super) incarnation: String,
    /// Advertised `host:port`, after `https://` if the broker requires TLS.
    pub(super) address: String,
    pub(super) version: String,
    pub(super) number: BrokerNumber,
}

impl BrokerInfo {
    /// Its entry in [`Placement::incarnations`].
    pub(super) fn identity(&self) -> Option<(BrokerNumber, u64)> {
        Some((self.number, u64::from_str_radix(&self.incarnation, 16).ok()?))
    }
}

/// The brokers and the leaders at one point in time.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct View {
    /// Incremented by every join, departure and election.
    pub(super) version: i64,
    #[serde(rename = "members")]
    pub(super) brokers: Vec<BrokerInfo>,
    pub(super) leaders: BTreeMap<LogGroup, BrokerInfo>,
    /// Determines the broker that owns each ephemeral queue, unless links have failed.
    pub(super) placement: Placement,
    /// The exclusions that have been stored.
    pub(super) excluded: Vec<BrokerNumber>,
    #[serde(skip)]
    pub(super) secret: Secret,
}

/// A backlog, and the broker that has it on its disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SpoolReport {
    #[serde(rename = "member")]
    pub(super) broker: BrokerInfo,
    pub(super) backlog: SpoolBacklog,
}

/// A former broker whose spool has not been replayed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct DepartedBroker {
    pub id: String,
    pub address: String,
    /// Messages in its spool, according to its last report.
    pub buffered: u64,
}

/// Says that the broker `from_id` has not reached the broker `to_id` for two seconds.
pub struct BrokenLink {
    pub from_id: String,
    pub to_id: String,
    pub from_address: String,
    pub to_address: String,
}

/// The response to `GetView`: what a broker can tell a peer that has no database connection.
#[derive(Serialize, Deserialize)]
pub(super) struct PeerStatus {
    pub(super) view: Option<View>,
    pub(super) spool_reports: Vec<SpoolReport>,
}

/// The view and the heartbeat results, published as one snapshot.
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct State {
    /// The latest view known to be replicated. It stays in force while PostgreSQL is down.
    pub(super) view: Option<Arc<View>>,
    /// Indexed by log group. Empty until the broker has joined.
    pub(super) roles: Vec<Role>,
    /// Why this broker's latest heartbeat failed.
    pub(super) heartbeat_error: Option<String>,
    /// Its heartbeats have been failing although the database is up.
    pub(super) has_lapsed: bool,
    /// Why a leader cannot commit, according to its latest heartbeat.
    pub(super) leader_errors: BTreeMap<LogGroup, String>,
    /// This broker's own reports.
    pub(super) spool_reports: Vec<SpoolReport>,
    pub(super) departed: Vec<DepartedBroker>,
}

impl State {
    pub(super) fn role(&self, log_group: LogGroup) -> Role {
        self.roles.get(log_group).copied().unwrap_or_default()
    }

    pub(super) fn broker(&self, incarnation: &str) -> Option<&BrokerInfo> {
        self.view.as_ref()?.brokers.iter().find(|broker| broker.incarnation == incarnation)
    }

    pub(super) fn numbered(&self, number: BrokerNumber) -> Option<&BrokerInfo> {
        self.view.as_ref()?.brokers.iter().find(|broker| broker.number == number)
    }

    /// The leader, if it is another broker, and the view for connecting to it.
    pub(super) fn remote_leader(&self, log_group: LogGroup) -> Option<(&BrokerInfo, &Arc<View>)> {
        let view = self.view.as_ref().filter(|_| self.role(log_group) == Role::Follower)?;
        Some((view.leaders.get(&log_group)?, view))
    }
}

/// This broker's knowledge of the cluster. Routing a request by it takes no lock.
pub struct Cluster {
    /// Identifies this run of the broker in the database.
    pub incarnation: String,
    pub log_groups: LogGroups,
    state: ArcSwap<State>,
    subscribers: Mutex<Vec<Notifier>>,
    pub(super) heartbeat_thread: OnceLock<Thread>,
    pub(super) heartbeat_pulse: Pulse,
    pub(super) heartbeat_attempts: AtomicU64,
    /// Set at shutdown, to the time from which the other brokers may take over.
    pub(super) resigns_at: OnceLock<Instant>,
    exclusion: Mutex<Exclusion>,
    /// The result of `exclusion` that is in force.
    pub(super) assessment: ArcSwap<Assessment>,
}

impl Cluster {
    pub fn new(incarnation: String, log_groups: LogGroups) -> Cluster {
        Cluster {
            incarnation,
            log_groups,
            state: ArcSwap::default(),
            subscribers: Mutex::default(),
            heartbeat_thread: OnceLock::new(),
            heartbeat_pulse: Pulse::default(),
            heartbeat_attempts: AtomicU64::new(0),
            resigns_at: OnceLock::new(),
            exclusion: Mutex::default(),
            assessment: ArcSwap::default(),
        }
    }

    pub fn role(&self, log_group: LogGroup) -> Role {
        self.state().role(log_group)
    }

    pub fn join_state(&self) -> JoinState {
        let state = self.state();
        match (&state.view, state.broker(&self.incarnation)) {
            (Some(_), None) => JoinState::Evicted,
            _ if state.has_lapsed || self.is_heartbeat_stalled() => JoinState::Lapsed,
            (None, _) => JoinState::Pending,
            (Some(_), Some(_)) => self.assessment.load().join_state,
        }
    }

    /// Whether the heartbeat thread has not run for as long as the other brokers wait for it.
    pub fn is_heartbeat_stalled(&self) -> bool {
        self.heartbeat_pulse.silence() > FAILURE_TIMEOUT
    }

    /// The reason for `/health`, if heartbeats fail although the database is up.
    pub fn lapse_reason(&self) -> Option<String> {
        let state = self.state();
        let error = state.heartbeat_error.as_ref().filter(|_| state.has_lapsed)?;
        Some(format!("this broker cannot renew its membership of the cluster: {error}"))
    }

    /// A broker counts as a leader if it leads any log group.
    pub fn overall_role(&self) -> Role {
        let state = self.state();
        if state.roles.contains(&Role::Leader) { Role::Leader } else { state.role(0) }
    }

    /// The ids of the excluded brokers.
    pub fn excluded(&self) -> Vec<String> {
        self.assessment.load().excluded.iter().map(|&number| self.broker_id(number)).collect()
    }

    /// The broken links of this broker, and of those that it hears.
    pub fn broken_links(&self) -> Vec<BrokenLink> {
        let state = self.state();
        let describe = |&[from, to]: &[BrokerNumber; 2]| {
            let (from, to) = (state.numbered(from)?.clone(), state.numbered(to)?.clone());
            Some(BrokenLink {
                from_id: from.incarnation,
                to_id: to.incarnation,
                from_address: from.address,
                to_address: to.address,
            })
        };
        self.assessment.load().unreachable.iter().filter_map(describe).collect()
    }

    /// The reason for `/health`, if links from or to this broker have failed.
    pub fn links_reason(&self) -> Option<String> {
        let links = self.broken_links();
        let own = links.iter().filter(|it| [&it.from_id, &it.to_id].contains(&&self.incarnation));
        let mut reasons = Vec::from_iter(own.map(|link| {
            format!(
                "the broker at {} cannot reach the one at {}",
                link.from_address, link.to_address
            )
        }));
        if !reasons.is_empty() {
            reasons.push("check the network and QUEEN_ADVERTISE_ADDR".to_owned());
        }
        if self.join_state() == JoinState::Excluded {
            reasons
                .push("this broker is excluded until its links have worked for a while".to_owned());
        }
        (!reasons.is_empty()).then(|| reasons.join("; "))
    }

    /// The id of a broker, or its number if it has left.
    pub fn broker_id(&self, number: BrokerNumber) -> String {
        let state = self.state();
        state
            .numbered(number)
            .map_or_else(|| number.to_string(), |broker| broker.incarnation.clone())
    }

    /// The former brokers whose spools have not been replayed, as of the latest heartbeat.
    pub fn departed(&self) -> Vec<DepartedBroker> {
        self.state().departed.clone()
    }

    /// Triggers a heartbeat now, because a peer seems to have a different view.
    pub fn refresh(&self) {
        if let Some(thread) = self.heartbeat_thread.get() {
            thread.unpark();
        }
    }

    /// Waits for a heartbeat that starts after this call to finish, but not past `deadline`.
    pub(super) async fn refreshed(&self, deadline: MonoTime) {
        let attempts = || self.heartbeat_attempts.load(Ordering::Acquire);
        let awaited = attempts() + 2;
        while attempts() < awaited && runtime::now() < deadline {
            self.refresh();
            runtime::sleep(REFRESH_POLL_INTERVAL).await;
        }
    }

    /// Shards take this lock a few times per second, so it must be held only briefly.
    pub(super) fn exclusion(&self) -> MutexGuard<'_, Exclusion> {
        self.exclusion.lock().expect("not poisoned")
    }

    pub(super) fn state(&self) -> Guard<Arc<State>> {
        self.state.load()
    }

    /// Returns a receiver, on the calling thread's runtime, that is woken by every state change.
    pub(super) fn subscribe(&self) -> io::Result<WakeReceiver> {
        let (notifier, socket) = Notifier::pair()?;
        self.subscribers.lock().expect("not poisoned").push(notifier);
        WakeReceiver::new(socket)
    }

    pub(super) fn publish(&self, state: &State) {
        if **self.state() != *state {
            self.state.store(Arc::new(state.clone()));
            self.wake_subscribers();
        }
    }

    pub(super) fn wake_subscribers(&self) {
        self.subscribers.lock().expect("not poisoned").iter().for_each(Notifier::wake);
    }
}
