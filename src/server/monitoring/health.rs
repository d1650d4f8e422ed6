//! Routes about the broker itself: health, the status of the spool (pushes buffered on disk), and
//! the switches that pause features for all tenants.
//!
//! They report in-memory state, so they also respond while PostgreSQL is unavailable.

use std::sync::Mutex;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::{BrokerState, BrokerView, FIXED_REPORT};
use crate::status::{Database, State, Status};
use queen_api::openapi::{Doc, Tag};
use queen_api::unknown::{first_unknown_key, unknown_name};
use queen_api::{ApiError, JsonResponse, Request};
use queen_metrics::lock;
use queen_types::{PauseTarget, Role};

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct Health {
    /// `healthy`, `paused`, `degraded` or `stopping`.
    status: &'static str,
    database: &'static str,
    /// Absent without a database.
    #[serde(skip_serializing_if = "Option::is_none")]
    role: Option<&'static str>,
    /// Why the broker is not healthy. With authentication, the details of a fault are only logged.
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<String>,
    engine: &'static str,
    version: &'static str,
    /// The limit of a request body, `QUEEN_MAX_BODY_BYTES`.
    max_body_bytes: u64,
    /// Messages in the spool, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    buffered: Option<u64>,
    /// The pause switches that are set, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    paused: Option<Vec<&'static str>>,
    /// The threads that have stopped running, if any: `heartbeat`, `catalog` or `engine`.
    #[serde(skip_serializing_if = "Option::is_none")]
    stalled: Option<Vec<&'static str>>,
}

/// The catalog and the engines run at least once per second, also while they wait for PostgreSQL.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Each thread that is watched, and whether it has stopped running.
pub(super) fn threads(broker: &BrokerState) -> [(&'static str, bool); 3] {
    [
        ("heartbeat", broker.cluster.is_heartbeat_stalled()),
        ("catalog", broker.status.catalog.pulse.silence() > STALL_TIMEOUT),
        ("engine", broker.status.engine_silence() > STALL_TIMEOUT),
    ]
}

fn stalled_threads(broker: &BrokerView<'_>) -> Option<Vec<&'static str>> {
    let stalled = threads(broker).into_iter().filter(|&(_, is_stalled)| is_stalled);
    Some(Vec::from_iter(stalled.map(|(name, _)| name))).filter(|names| !names.is_empty())
}

/// Logs the reasons that `/health` hides. Anyone can call that route, so the rate is limited.
#[derive(Debug, Default)]
pub(super) struct HealthLog {
    logged_at: Mutex<Option<Instant>>,
}

impl HealthLog {
    const INTERVAL: Duration = Duration::from_secs(10);

    fn record(&self, reason: &str) {
        let mut logged_at = lock(&self.logged_at);
        if logged_at.is_none_or(|time| time.elapsed() >= Self::INTERVAL) {
            *logged_at = Some(Instant::now());
            drop(logged_at);
            tracing::warn!(reason, "a health check found the broker degraded");
        }
    }
}

const HIDDEN_REASON: &str = "see the broker's log; details are hidden because authentication is on";

/// Why the broker is `degraded`, if it is. `/health`, the attention list and `queen_degraded` all
/// derive from this.
fn problem(broker: &BrokerView<'_>, state: &State) -> Option<String> {
    let key_set = || broker.monitor.tokens.as_ref()?.key_set_failure();
    if state.is_intentionally_off {
        return key_set();
    }
    let engines = || broker.status.engines.iter();
    let stall = || {
        let names = stalled_threads(broker)?.join(" and the ");
        Some(format!(
            "the {names} thread has stalled; check the disk and the CPU, or restart the broker"
        ))
    };
    // Causes come before their likely effects.
    let first = (state.reason.clone())
        .or_else(stall)
        .or_else(|| broker.cluster.lapse_reason())
        .or_else(|| broker.leader_clients.iter().find_map(|client| client.degraded_reason()))
        .or_else(|| broker.owner_client.brokers().into_iter().find_map(|peer| peer.error))
        .or_else(|| engines().find_map(|engine| engine.spool_fault()))
        .or_else(|| engines().find_map(|engine| engine.clock.disagreement()))
        .or_else(|| engines().find_map(|engine| engine.retention_failure()))
        .or_else(key_set)
        .or_else(|| engines().find_map(|engine| engine.replay_wait()));
    join(first, broker.cluster.links_reason())
}

fn join(first: Option<String>, second: Option<String>) -> Option<String> {
    first.into_iter().chain(second).reduce(|first, second| format!("{first}; {second}"))
}

/// The [`problem`] as clients may see it. `/health` needs no token, and error texts contain addresses
/// and paths.
pub(super) fn degraded_reason(broker: &BrokerView<'_>, state: &State) -> Option<String> {
    let reason = problem(broker, state)?;
    if broker.has_authentication {
        broker.monitor.health_log.record(&reason);
        return Some(HIDDEN_REASON.to_owned());
    }
    Some(reason)
}

/// Sets `queen_degraded`. Call this before each scrape, which is rendered on a thread that cannot
/// read the core's links.
pub(crate) fn update_gauge(broker: &BrokerView<'_>) {
    let is_degraded = degraded_reason(broker, &broker.status.get()).is_some();
    broker.monitor.is_degraded.store(is_degraded, Ordering::Relaxed);
}

/// `GET /health`.
pub(crate) fn health(broker: &BrokerView<'_>) -> JsonResponse {
    let state = broker.status.get();
    let paused = Vec::from_iter(broker.paused().into_iter().map(PauseTarget::switch_name));
    let is_paused = !paused.is_empty();
    let (status, reason) = match (broker.status.stop_reason(), degraded_reason(broker, &state)) {
        (Some(stop), problem) => ("stopping", join(Some(stop), problem)),
        (None, Some(problem)) => ("degraded", Some(problem)),
        (None, None) if is_paused => {
            let names = paused.join(", ");
            ("paused", Some(format!("paused by an operator: {names}; see `queen resume`")))
        }
        (None, None) => ("healthy", state.reason),
    };
    let health = Health {
        status,
        database: match state.database {
            Database::Off => "off",
            Database::Connected => "connected",
            Database::Unavailable => "unavailable",
        },
        role: (state.database != Database::Off).then(|| match broker.cluster.overall_role() {
            Role::Leader => "leader",
            Role::Follower => "follower",
            Role::Unknown => "unknown",
        }),
        reason,
        engine: "queen",
        version: env!("CARGO_PKG_VERSION"),
        max_body_bytes: broker.max_body_bytes,
        buffered: Some(broker.status.spooled().0).filter(|&count| count > 0),
        paused: is_paused.then_some(paused),
        stalled: stalled_threads(broker),
    };
    // Any broker that still serves stays in the load balancer's rotation. A degraded one serves
    // ephemeral queues and spools pushes, a pause applies to all brokers, and the handlers that a
    // stopping one without peers waits for may need to call it.
    JsonResponse::new(if broker.is_stopping { 503 } else { 200 }, &health)
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct SpoolStatus {
    /// Messages awaiting replay.
    pending: u64,
    bytes: u64,
    /// Messages whose replay failed.
    failed: u64,
    db_healthy: bool,
    worker: &'static str,
}

/// `GET /api/v1/status/buffers`.
pub(crate) fn spool_status(broker: &BrokerView<'_>) -> JsonResponse {
    let state = broker.status.get();
    let (pending, bytes) = broker.status.spooled();
    JsonResponse::ok(&SpoolStatus {
        pending,
        bytes,
        failed: broker.status.sum(|engine| engine.spool_failures.get()),
        db_healthy: state.database == Database::Connected,
        worker: match state.database {
            Database::Off => "off",
            Database::Connected if state.pushes_paused => "paused",
            Database::Connected if pending > 0 => "replaying",
            Database::Connected => "idle",
            Database::Unavailable => "waiting",
        },
    })
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct EphemeralStatus {
    ephemeral_enabled: bool,
    /// Whether the switches are saved in the database, and so apply to all brokers.
    mirrored: bool,
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct MaintenanceStatus {
    maintenance_mode: bool,
    pop_maintenance_mode: bool,
    buffered_messages: u64,
    /// Whether the switches are saved in the database, and so apply to all brokers.
    mirrored: bool,
}

/// `GET /api/v1/system/ephemeral`.
pub(crate) fn ephemeral_status(broker: &BrokerView<'_>) -> JsonResponse {
    ephemeral_response(!broker.registry.paused(), &broker.status)
}

pub(crate) fn ephemeral_response(enabled: bool, status: &Status) -> JsonResponse {
    JsonResponse::ok(&EphemeralStatus {
        ephemeral_enabled: enabled,
        mirrored: status.get().mirrored,
    })
}

/// `GET /api/v1/system/maintenance` and `GET /api/v1/system/maintenance/pop`.
pub(crate) fn maintenance_status(broker: &BrokerView<'_>) -> JsonResponse {
    maintenance_response(&broker.status)
}

pub(crate) fn maintenance_response(status: &Status) -> JsonResponse {
    let state = status.get();
    JsonResponse::ok(&MaintenanceStatus {
        maintenance_mode: state.pushes_paused,
        pop_maintenance_mode: state.pops_paused,
        buffered_messages: status.spooled().0,
        mirrored: state.mirrored,
    })
}

#[derive(Deserialize, JsonSchema)]
struct Switch {
    enabled: bool,
}

/// Decodes a POST to a pause switch. Returns `true` to resume `target` and `false` to pause it.
pub(crate) fn decode_enabled(target: PauseTarget, request: &Request<'_>) -> Result<bool, ApiError> {
    if !request.body.is_empty() {
        // Report syntax errors with their position.
        let body: &RawValue = request.json()?;
        if let Some(key) = first_unknown_key(body.get(), &["enabled"]) {
            return Err(ApiError::bad_request(unknown_name("field", &key, &["enabled"])));
        }
    }
    let Switch { enabled } =
        request.json().map_err(|_| ApiError::bad_request("enabled (boolean) is required"))?;
    Ok(match target {
        // On these routes, `enabled` refers to maintenance mode.
        PauseTarget::Push | PauseTarget::Pop => !enabled,
        _ => enabled,
    })
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct KvTimersSwitches {
    kv_enabled: Option<bool>,
    timers_schedule_enabled: Option<bool>,
    timers_fire_enabled: Option<bool>,
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct KvTimersStatus {
    kv_enabled: bool,
    timers_schedule_enabled: bool,
    timers_fire_enabled: bool,
    /// Whether the switches are saved in the database, and so apply to all brokers.
    mirrored: bool,
}

/// `GET /api/v1/system/kv-timers`.
pub(crate) fn kv_timers_status(broker: &BrokerView<'_>) -> JsonResponse {
    kv_timers_response(&broker.status)
}

pub(crate) fn kv_timers_response(status: &Status) -> JsonResponse {
    let pauses = status.durable.pauses();
    JsonResponse::ok(&KvTimersStatus {
        kv_enabled: !pauses.kv,
        timers_schedule_enabled: !pauses.timer_scheduling,
        timers_fire_enabled: !pauses.timer_firing,
        mirrored: status.get().mirrored,
    })
}

/// Decodes `POST /api/v1/system/kv-timers`. Omitted switches keep their state.
pub(crate) fn decode_kv_timers(
    request: &Request<'_>,
) -> Result<Vec<(PauseTarget, bool)>, ApiError> {
    let body: KvTimersSwitches = request.json()?;
    let switches = [
        (PauseTarget::Kv, body.kv_enabled),
        (PauseTarget::TimerScheduling, body.timers_schedule_enabled),
        (PauseTarget::TimerFiring, body.timers_fire_enabled),
    ];
    let changes = Vec::from_iter(
        switches.into_iter().filter_map(|(target, enabled)| Some((target, enabled?))),
    );
    if changes.is_empty() {
        return Err(ApiError::bad_request(
            "set kvEnabled, timersScheduleEnabled or timersFireEnabled",
        ));
    }
    Ok(changes)
}

const HEALTH_BOUNDS: &str = "Reads one entry per broker and log group from memory.";
const SWITCH_BOUNDS: &str =
    "Writes one row per switch. At most 1,024 changes wait for the catalog.";

pub(crate) const HEALTH: Doc = Doc::new(Tag::System, "Get health")
    .returns::<Health>()
    .or_status(503, "The broker is stopping, and takes no new clients")
    .bounds(HEALTH_BOUNDS);
pub(crate) const STATUS: Doc = Doc::new(Tag::System, "Get broker status")
    .note("An alias of `/health`.")
    .returns::<Health>()
    .or_status(503, "The broker is stopping, and takes no new clients")
    .bounds(HEALTH_BOUNDS);
pub(crate) const SPOOL: Doc =
    Doc::new(Tag::System, "Get the spool status").returns::<SpoolStatus>().bounds(FIXED_REPORT);
pub(crate) const EPHEMERAL: Doc = Doc::new(Tag::System, "Get the ephemeral switch")
    .returns::<EphemeralStatus>()
    .bounds(FIXED_REPORT);
pub(crate) const SET_EPHEMERAL: Doc = Doc::new(Tag::System, "Set the ephemeral switch")
    .body::<Switch>()
    .returns::<EphemeralStatus>()
    .bounds(SWITCH_BOUNDS);
pub(crate) const MAINTENANCE: Doc = Doc::new(Tag::System, "Get push maintenance mode")
    .returns::<MaintenanceStatus>()
    .bounds(FIXED_REPORT);
pub(crate) const SET_MAINTENANCE: Doc = Doc::new(Tag::System, "Set push maintenance mode")
    .body::<Switch>()
    .returns::<MaintenanceStatus>()
    .bounds(SWITCH_BOUNDS);
pub(crate) const POP_MAINTENANCE: Doc = Doc::new(Tag::System, "Get pop maintenance mode")
    .returns::<MaintenanceStatus>()
    .bounds(FIXED_REPORT);
pub(crate) const SET_POP_MAINTENANCE: Doc = Doc::new(Tag::System, "Set pop maintenance mode")
    .body::<Switch>()
    .returns::<MaintenanceStatus>()
    .bounds(SWITCH_BOUNDS);
pub(crate) const KV_TIMERS: Doc = Doc::new(Tag::System, "Get the KV and timer switches")
    .returns::<KvTimersStatus>()
    .bounds(FIXED_REPORT);
pub(crate) const SET_KV_TIMERS: Doc = Doc::new(Tag::System, "Set the KV and timer switches")
    .body::<KvTimersSwitches>()
    .returns::<KvTimersStatus>()
    .bounds(SWITCH_BOUNDS);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pause_requires_one_boolean() {
        let decode = |body| {
            decode_enabled(PauseTarget::Ephemeral, &Request::for_test("", "", body))
                .map_err(|err| err.message)
        };
        assert_eq!(decode(r#"{"enabled":true}"#), Ok(true));
        assert_eq!(decode(r#" {"enabled": false } "#), Ok(false));
        for body in [
            "",
            "{}",
            r#"{"enabled":null}"#,
            r#"{"enabled":1}"#,
            r#"{"enabled":"true"}"#,
            r#"{"enabled":true,"enabled":true}"#,
            "[true]",
        ] {
            assert_eq!(decode(body).unwrap_err(), "enabled (boolean) is required", "{body}");
        }
        assert!(decode(r#"{"enabled":true"#).unwrap_err().contains("line 1"));
    }
}
