//! Scenarios with an external PostgreSQL: forwarding between two brokers, and cold starts.
//!
//! Every round uses a new database. Brokers run unpinned because they share the machine.

use std::time::{Duration, Instant};

use queen_loadtest::load::{Load, unique_name};
use queen_loadtest::report::Goal;
use queen_loadtest::schedule::RunLength;
use queen_loadtest::wire::{health, is_healthy, string_field};
use queen_loadtest::{LoadError, control};

use super::environment::{Broker, Database, Launcher};
use super::isolated::{PARKED_RATE, PUSHERS};
use super::scenario::{
    BATCH, Environment, Metric, Params, SINGLE_CLIENTS, Sample, Scenario, ScenarioName, fill_wide,
};
use super::workload::{CONSUMERS, PushOptions, Spread, delivery, push};
use super::{delay_proxy, wire};

/// Multiples of `--partitions`, giving 100,000 and 50,000 partitions by default.
const TWO_BROKERS_SCALE: usize = 10;
const COLD_START_SCALE: usize = 5;

const REMOTE_ROUND_TRIP: Duration = Duration::from_millis(2);
const READY_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

pub(crate) fn two_brokers() -> Scenario {
    let metric = |label| {
        Metric::new(label, "messages/s", "one broker")
            .goal(Goal::AtLeast(0.5))
            .threshold(Goal::AtLeast(0.25))
    };
    Scenario {
        name: ScenarioName::TwoBrokers,
        metrics: vec![
            metric("two brokers: single push, 64 clients, 64 shared partitions"),
            metric("two brokers: single push, 64 clients, new partition per message"),
        ],
        measure: |env, params| {
            let one = push_rates(env, params, false)?;
            let two = push_rates(env, params, true)?;
            Ok(vec![Sample::new(two[0], one[0]), Sample::new(two[1], one[1])])
        },
    }
}

/// Returns pushes per second to shared partitions and to new partitions. With a follower, half of
/// the clients connect to it.
fn push_rates(
    env: &Environment,
    params: &Params,
    with_follower: bool,
) -> Result<[f64; 2], LoadError> {
    let cluster = Cluster::new(&env.launcher, None)?;
    let leader = cluster.start_broker("leader")?;
    let follower = with_follower.then(|| cluster.start_broker("follower")).transpose()?;
    let mut load = params.closed_loop(&leader, SINGLE_CLIENTS);
    if let Some(follower) = &follower {
        load.address_overrides = vec![follower.server.address; SINGLE_CLIENTS / 2];
    }
    let rate = |partitions, spread| -> Result<f64, LoadError> {
        let queue = &create_queue(&leader, params, partitions)?;
        cluster.database.checkpoint()?;
        let options = PushOptions { queue, batch: 1, partitions, spread };
        Ok(push(&load, options).inspect_err(|_| leader.print_log())?.finished_per_s())
    };
    Ok([
        rate(SINGLE_CLIENTS, Spread::PerRequest)?,
        rate(params.wide * TWO_BROKERS_SCALE, Spread::AlwaysNew)?,
    ])
}

pub(crate) fn follower_delivery() -> Scenario {
    let label = "push at the leader to a long poll at the follower, p50";
    Scenario {
        name: ScenarioName::FollowerDelivery,
        metrics: vec![
            Metric::new(label, "us", "long poll at the leader")
                .goal(Goal::AtMost(2.0))
                .threshold(Goal::AtMost(4.0)),
        ],
        measure: |env, params| {
            let cluster = Cluster::new(&env.launcher, None)?;
            let leader = cluster.start_broker("leader")?;
            let follower = cluster.start_broker("follower")?;
            let p50_at = |broker: &Broker| {
                let load = Load {
                    rate_per_s: PARKED_RATE,
                    address_overrides: vec![broker.server.address; CONSUMERS],
                    ..params.closed_loop(&leader, PUSHERS)
                };
                delivery(&load, &create_queue(&leader, params, 0)?)
                    .inspect_err(|_| broker.print_log())
            };
            Ok(vec![Sample::new(p50_at(&follower)?, p50_at(&leader)?)])
        },
    }
}

pub(crate) fn cold_start() -> Scenario {
    Scenario {
        name: ScenarioName::ColdStart,
        metrics: vec![cold_start_metric("first push per partition after a restart, 64 clients")],
        measure: |env, params| measure_cold_start(env, params, None),
    }
}

pub(crate) fn cold_start_remote() -> Scenario {
    Scenario {
        name: ScenarioName::ColdStartRemote,
        metrics: vec![cold_start_metric(
            "first push per partition after a restart, 64 clients, 2 ms database round trip",
        )],
        measure: |env, params| measure_cold_start(env, params, Some(REMOTE_ROUND_TRIP)),
    }
}

fn cold_start_metric(label: &'static str) -> Metric {
    Metric::new(label, "messages/s", "warm cache")
        .goal(Goal::AtLeast(0.3))
        .threshold(Goal::AtLeast(0.15))
}

/// Pushes exactly once to every partition before and after a restart, so that no push of the second
/// pass benefits from an earlier one.
fn measure_cold_start(
    env: &Environment,
    params: &Params,
    round_trip: Option<Duration>,
) -> Result<Vec<Sample>, LoadError> {
    let cluster = Cluster::new(&env.launcher, round_trip)?;
    let broker = cluster.start_broker("leader")?;
    let partitions = params.wide * COLD_START_SCALE;
    let queue = &create_queue(&broker, params, partitions)?;
    let rate = |broker: &Broker| -> Result<f64, LoadError> {
        let load = Load {
            warmup: Duration::ZERO,
            run_length: RunLength::Operations(partitions as u64),
            ..params.closed_loop(broker, SINGLE_CLIENTS)
        };
        let options = PushOptions { queue, batch: 1, partitions, spread: Spread::PerRequest };
        Ok(push(&load, options).inspect_err(|_| broker.print_log())?.finished_per_s())
    };
    let warm = rate(&broker)?;
    drop(broker);
    let cold = rate(&cluster.start_broker("leader")?)?;
    Ok(vec![Sample::new(cold, warm)])
}

/// Declares a queue with at least one message in each of `partitions`, and returns its name.
fn create_queue(broker: &Broker, params: &Params, partitions: usize) -> Result<String, LoadError> {
    let queue = unique_name();
    control::request(broker.server.address, &wire::configure(&queue, "{}"))?;
    let params = Params { wide: partitions.next_multiple_of(BATCH), ..params.clone() };
    fill_wide(broker, &params, &queue, partitions)?;
    Ok(queue)
}

/// A database and the settings that connect brokers to it.
pub(crate) struct Cluster<'a> {
    launcher: &'a Launcher,
    pub(super) database: Database,
    pub(crate) settings: Vec<(&'static str, String)>,
}

impl Cluster<'_> {
    /// If `round_trip` is set, brokers connect through a proxy that adds this latency.
    pub(crate) fn new(
        launcher: &Launcher,
        round_trip: Option<Duration>,
    ) -> Result<Cluster<'_>, LoadError> {
        let database = launcher.start_database()?;
        let address = database.address();
        let (host, port) = match round_trip {
            None => (address.socket_dir.display().to_string(), address.port),
            Some(delay) => {
                let socket = address.socket_dir.join(format!(".s.PGSQL.{}", address.port));
                let proxy = delay_proxy::start(socket, delay)?;
                (proxy.ip().to_string(), proxy.port())
            }
        };
        let settings = vec![
            ("PG_HOST", host),
            ("PG_PORT", port.to_string()),
            ("PG_USER", address.user.to_owned()),
            ("PG_DATABASE", address.database.to_owned()),
            ("QUEEN_PIN", "off".to_owned()),
        ];
        Ok(Cluster { launcher, database, settings })
    }

    /// Starts a broker and waits until `/health` reports it healthy in the expected `role`.
    pub(crate) fn start_broker(&self, role: &str) -> Result<Broker, LoadError> {
        let broker = self.launcher.start_broker_with(role, &self.settings)?;
        let mut request = Vec::new();
        health(&mut request);
        let deadline = Instant::now() + READY_TIMEOUT;
        while Instant::now() < deadline {
            let body = control::request(broker.server.address, &request)?;
            if is_healthy(&body) && string_field(&body, br#""role":""#) == Some(role) {
                return Ok(broker);
            }
            self.launcher.interrupt.wait_until(Instant::now() + POLL_INTERVAL)?;
        }
        broker.print_log();
        Err(LoadError::other(format!("timed out waiting for a healthy {role}")))
    }
}
