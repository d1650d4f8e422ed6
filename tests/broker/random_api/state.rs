//! The tenants, and the fixed requests that create their wide queues and clean up.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::LazyLock;
use std::time::Instant;

use serde_json::json;

use super::{HANG_TIMEOUT, assert_running};
use crate::support::poll::step;
use crate::support::token::bearer_with;
use crate::support::{Broker, Client, Response, encode, eventually_within, wait_until_formed};

const WIDE_PARTITIONS: usize = 3_000;

/// The highest value that each sample of a gauge may have after the cleanup.
const IDLE_GAUGES: [(&str, f64); 11] = [
    ("queen_buffer_bytes", 0.0),
    // The scrape itself.
    ("queen_connections", 1.0),
    ("queen_core_channel_overflow_frames", 0.0),
    ("queen_core_parked_long_polls", 0.0),
    ("queen_durable_spooled", 0.0),
    ("queen_ephemeral_bytes", 0.0),
    // Each of up to four shards publishes its changes only once they reach 16 KiB.
    ("queen_ephemeral_overhead_bytes", 4.0 * 16_384.0),
    ("queen_ephemeral_queues", 0.0),
    ("queen_parked_long_polls", 0.0),
    ("queen_session_subscriptions", 0.0),
    ("queen_sessions", 0.0),
];

pub(super) struct Tenant {
    pub(super) id: &'static str,
    /// Occurs in this tenant's payloads and in some of its names, and in no request of the other.
    pub(super) marker: &'static str,
    pub(super) token: LazyLock<String>,
}

pub(super) static TENANTS: [Tenant; 2] = [
    Tenant {
        id: "00000000-0000-0000-0000-00000000000a",
        marker: "first-secret",
        token: LazyLock::new(|| bearer_with(json!({"role": "admin", "tenant": TENANTS[0].id}))),
    },
    Tenant {
        id: "00000000-0000-0000-0000-00000000000b",
        marker: "other-hidden",
        token: LazyLock::new(|| bearer_with(json!({"role": "admin", "tenant": TENANTS[1].id}))),
    },
];

pub(super) static OPERATOR_TOKEN: LazyLock<String> =
    LazyLock::new(|| bearer_with(json!({"role": "admin", "tenant": "*"})));

/// Returns the response if it is a success. Other outcomes are normal while a broker is down or
/// overloaded, except for a 500 or a hang.
fn call(address: SocketAddr, token: &str, request: &str, body: &str) -> Option<Response> {
    call_all(address, token, request, &[body])
}

/// Pipelines a request for each body. Returns the last response if all succeed.
fn call_all(
    address: SocketAddr,
    token: &str,
    request: &str,
    bodies: &[impl AsRef<[u8]>],
) -> Option<Response> {
    let (method, target) = request.split_once(' ').expect("method and target");
    let client = Client::try_connect(address).ok()?;
    let mut client = client.with_header("authorization", token);
    client.set_read_timeout(HANG_TIMEOUT);
    let mut last = None;
    for bodies in bodies.chunks(queen_types::limits::PIPELINE_REQUESTS_MAX) {
        let requests =
            bodies.iter().map(|body| client.request_bytes(method, target, Some(body.as_ref())));
        client.try_send_raw(&Vec::from_iter(requests).concat()).ok()?;
        for _ in bodies {
            let response = match client.try_read() {
                Err(err) if err.kind() == ErrorKind::WouldBlock => panic!("hang at {request}"),
                result => result.ok()?,
            };
            assert!(response.status != 500, "{request}: {}", response.text());
            last = Some((response.status < 300).then_some(response)?);
        }
    }
    last
}

/// Waits until the brokers reach each other, and creates the wide queues.
pub(super) fn prepare(brokers: &[Broker]) {
    wait_until_formed(&Vec::from_iter(brokers));
    for tenant in &TENANTS {
        for widen in [widen_durable, widen_ephemeral] {
            eventually_within(HANG_TIMEOUT, "a wide queue is created", || {
                widen(brokers[0].address(), tenant).is_some()
            });
        }
    }
}

/// Recreates the ephemeral queue `wide`, with one message in each partition.
pub(super) fn widen_ephemeral(address: SocketAddr, tenant: &Tenant) -> Option<()> {
    call(address, &tenant.token, "DELETE /api/v1/ephemeral/queue/wide", "")?;
    let pushes = wide_pushes(&format!(r#""messages":[{{"payload":"{}"}}]"#, tenant.marker));
    call_all(address, &tenant.token, "POST /api/v1/ephemeral/push", &pushes).map(drop)
}

/// Pushes one message to each partition of the durable queue `wide`.
pub(super) fn widen_durable(address: SocketAddr, tenant: &Tenant) -> Option<()> {
    let items = wide_pushes(&format!(r#""payload":"{}""#, tenant.marker));
    let body = format!(r#"{{"items":[{}]}}"#, items.join(","));
    call(address, &tenant.token, "POST /api/v1/push", &body).map(drop)
}

/// Formats the JSON directly, because building values would take most of the test's CPU time.
fn wide_pushes(field: &str) -> Vec<String> {
    let push = |number| format!(r#"{{"queue":"wide","partition":"p{number}",{field}}}"#);
    (0..WIDE_PARTITIONS).map(push).collect()
}

/// Resets the pause switches and grants, which would otherwise reject most later requests.
pub(super) fn remove_restrictions(address: SocketAddr) {
    let kv_timers = r#"{"kvEnabled":true,"timersFireEnabled":true,"timersScheduleEnabled":true}"#;
    for (switch, body) in [
        ("ephemeral", r#"{"enabled":true}"#),
        ("maintenance", r#"{"enabled":false}"#),
        ("maintenance/pop", r#"{"enabled":false}"#),
        ("kv-timers", kv_timers),
    ] {
        let request = format!("POST /api/v1/system/{switch}");
        call(address, &OPERATOR_TOKEN, &request, body);
    }
    for tenant in &TENANTS {
        let request = format!("DELETE /api/v1/system/grants/{}", tenant.id);
        call(address, &OPERATOR_TOKEN, &request, "");
    }
}

/// Deletes the ephemeral queues until the brokers are idle and empty. One pass is not enough,
/// because abandoned requests may still be running.
pub(super) fn clean_up(brokers: &[Broker]) {
    let deadline = Instant::now() + HANG_TIMEOUT;
    loop {
        for broker in brokers {
            assert_running(broker);
            remove_restrictions(broker.address());
            for tenant in &TENANTS {
                delete_ephemeral_queues(broker.address(), tenant);
            }
        }
        let remaining = Vec::from_iter(brokers.iter().flat_map(excessive_gauges));
        if remaining.is_empty() {
            return;
        }
        assert!(Instant::now() < deadline, "after the cleanup: {remaining:#?}");
        step();
    }
}

fn delete_ephemeral_queues(address: SocketAddr, tenant: &Tenant) -> Option<()> {
    let call = |request: &str| call(address, &tenant.token, request, "");
    let mut after = String::new();
    loop {
        let page = call(&format!("GET /api/v1/ephemeral/queues?after={after}"))?.json();
        for queue in page["queues"].as_array()? {
            let name = encode(queue["queue"].as_str()?);
            call(&format!("DELETE /api/v1/ephemeral/queue/{name}"));
        }
        after = encode(page["nextAfter"].as_str()?);
    }
}

fn excessive_gauges(broker: &Broker) -> Vec<String> {
    let metrics = broker.metrics();
    let mut excessive = Vec::new();
    for (gauge, max) in IDLE_GAUGES {
        assert!(metrics.contains(&format!("# TYPE {gauge} ")), "no {gauge}");
        let is_sample = |line: &&str| line.split(['{', ' ']).next() == Some(gauge);
        for line in metrics.lines().filter(is_sample) {
            let (_, value) = line.rsplit_once(' ').expect("name and value");
            if !(0.0..=max).contains(&value.parse().expect("numeric value")) {
                excessive.push(line.to_owned());
            }
        }
    }
    for budget in ["waiting_calls", "workers_and_subscribers"] {
        let fill = broker.budget_fill(budget);
        excessive.extend((fill != 0.0).then(|| format!("{budget} {fill}")));
    }
    excessive
}
