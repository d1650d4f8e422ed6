//! Starts the heartbeat thread and connects the election to the durable engine.

use std::net::SocketAddr;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use super::database::server_rules;
use super::{Shared, os_error};
use crate::Status;
use crate::lifecycle::fatal::Fatal;
use crate::status::Database;
use queen_cluster::{EngineHealth, HeartbeatConfig, HeartbeatThread, RoleChange};
use queen_config::Config;
use queen_messaging::WORKER_GRACE_MS;
use queen_types::{Placement, Role};

/// After this long the broker starts serving without a role.
const JOIN_TIMEOUT: Duration = Duration::from_secs(5);
/// With peers, it waits only this long for its term. They exclude a broker that accepts no links.
const CLUSTER_TERM_TIMEOUT: Duration = Duration::from_millis(500);
const JOIN_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// How long a change of the cluster's brokers or leaders waits for the catalog to poll the
/// database.
const CATALOG_SYNC_TIMEOUT: Duration = Duration::from_millis(500);

/// Joins the cluster. Returns when the role is known and a leader has started its term (acquired
/// its fencing token), or when the first attempt at either has failed.
pub(super) fn join(
    config: &Config,
    shared: &Shared,
    listen_addr: SocketAddr,
) -> Result<HeartbeatThread, Fatal> {
    let status = Arc::clone(&shared.status);
    let engine_health = Arc::new(move || engine_health(&status));
    let (leaderships, engines) = (shared.leaderships.clone(), shared.status.engines.clone());
    let on_role_change = Box::new(move |RoleChange { log_group, role, peers }| {
        // A former leader keeps what it knows, because its engine may be planning a last batch.
        if role == Role::Leader {
            engines[log_group].replay_order().reset(&peers, Instant::now());
        }
        leaderships[log_group].set_role(role);
    });
    let (leaderships, engines) = (shared.leaderships.clone(), shared.status.engines.clone());
    let on_view_change = Box::new(move |unavailable: Vec<String>| {
        engines.iter().for_each(|engine| engine.replay_order().on_departure(&unavailable));
        leaderships.iter().for_each(|leadership| leadership.on_view_change());
    });
    let messaging = Arc::clone(&shared.messaging);
    let status = Arc::clone(&shared.status);
    let on_placement = Box::new(move |placement: Placement| {
        let registry = messaging.registry();
        // The previous owner of a queue may have declared it since the last poll.
        if registry.has_peers() || placement.peers().next().is_some() {
            status.catalog.sync(CATALOG_SYNC_TIMEOUT);
        }
        if **registry.placement() != placement {
            messaging.expect_workers_until(queen_runtime::now().after_ms(WORKER_GRACE_MS));
        }
        registry.set_placement(placement);
    });
    let heartbeat = HeartbeatConfig {
        cluster: Arc::clone(&shared.cluster),
        endpoint: Arc::clone(&shared.endpoint),
        rules: server_rules(config),
        listen_addr,
        advertise_addr: config.server.advertise_addr.clone(),
        uses_tls: config.server.tls.is_some(),
        engine_health,
        on_role_change,
        on_view_change,
    };
    let cpus = config.server.engine_cpus.clone();
    let pin = move || queen_affinity::pin_current_thread(&cpus);
    let heartbeat = HeartbeatThread::start(heartbeat, on_placement, pin)
        .map_err(os_error("starting the heartbeat thread"))?;
    let started = Instant::now();
    let awaits_term = || {
        if shared.messaging.registry().has_peers() && started.elapsed() > CLUSTER_TERM_TIMEOUT {
            return false;
        }
        shared.status.engines.iter().enumerate().any(|(log_group, status)| {
            shared.cluster.role(log_group) == Role::Leader
                && status.term().is_none()
                && status.connection.get().error.is_none()
        })
    };
    while (heartbeat.is_joining() || awaits_term()) && started.elapsed() < JOIN_TIMEOUT {
        #[expect(clippy::disallowed_methods, reason = "polls for the first election")]
        thread::sleep(JOIN_POLL_INTERVAL);
    }
    Ok(heartbeat)
}

fn engine_health(status: &Status) -> EngineHealth {
    let engines = || status.engines.iter();
    EngineHealth {
        silence: status.engine_silence(),
        is_database_up: status.get().database == Database::Connected,
        error: (status.engine_connection().error.clone())
            .or_else(|| engines().find_map(|engine| engine.replay_wait())),
        spool_backlogs: engines().flat_map(|engine| engine.spool_backlogs()).collect(),
        has_spool_to_hand_over: engines().any(|engine| engine.has_spool_to_hand_over()),
    }
}
