//! A burst of timers: how late their messages reach a consumer, and how much they slow down pushes.
//! Also whether stored timers and keys that are not due cost memory or time.

use std::thread;
use std::time::{Duration, Instant};

use queen_loadtest::client::BlockingClient;
use queen_loadtest::load::Load;
use queen_loadtest::report::Goal;
use queen_loadtest::{LoadError, control};
use queen_types::TenantId;

use super::cluster::Cluster;
use super::environment::db_error;
use super::scenario::{
    BATCH, Environment, Metric, Params, SINGLE_CLIENTS, Sample, Scenario, ScenarioName,
};
use super::wire::{self, GROUP, PopOptions};
use super::workload::{PushOptions, Spread, push};

const QUEUE: &str = "reminders";
const PARTITIONS: u32 = 8;

/// Time between due times, which gives 100,000 timers in the default 10 s.
const SPACING: Duration = Duration::from_micros(100);

/// The broker's default timer tick.
const TICK_MS: f64 = 50.0;

/// Timers that fire, and keys that expire, during one measurement of `stored-timers`.
const DUE_ROWS: u32 = 10_000;

pub(crate) fn scenario() -> Scenario {
    let lag =
        |label, ticks| Metric::new(label, "ms", "timer tick").stretch_goal(Goal::AtMost(ticks));
    Scenario {
        name: ScenarioName::Timers,
        metrics: vec![
            lag("10,000 timers/s, due time to delivery, p50", 1.0),
            lag("10,000 timers/s, due time to delivery, p99", 4.0),
            Metric::new("single push while timers fire, 64 clients", "messages/s", "no timers")
                .stretch_goal(Goal::AtLeast(0.7)),
        ],
        measure,
    }
}

fn measure(env: &Environment, params: &Params) -> Result<Vec<Sample>, LoadError> {
    let broker = env.launcher.start_broker("timers")?;
    let load = params.closed_loop(&broker, SINGLE_CLIENTS);
    let push_rate = |queue| {
        let options =
            PushOptions { queue, batch: 1, partitions: SINGLE_CLIENTS, spread: Spread::PerRequest };
        push(&load, options).map(|report| report.finished_per_s())
    };
    let without = push_rate("before")?;
    broker.vacuum_and_checkpoint()?;
    control::request(load.address, &wire::configure(QUEUE, "{}"))?;

    // Leaves time to schedule all timers before the first is due.
    let warmup_start = Instant::now() + params.duration / 2 + Duration::from_secs(5);
    let burst = Burst {
        start: warmup_start + load.warmup,
        spacing: SPACING,
        count: params.duration.div_duration_f64(SPACING).ceil().max(1.0) as u32,
    };
    burst.schedule(&load)?;
    load.interrupt.wait_until(warmup_start)?;
    let (with, lags_ms) = thread::scope(|scope| {
        let consumer = scope.spawn(|| burst.receive(&load));
        (push_rate("during"), consumer.join())
    });
    let lags_ms = lags_ms.unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
    let lag = |percentile: usize| Sample::new(lags_ms[lags_ms.len() * percentile / 100], TICK_MS);
    Ok(vec![lag(50), lag(99), Sample::new(with?, without)])
}

pub(crate) fn stored() -> Scenario {
    let metric = |label, unit| Metric::new(label, unit, "none stored");
    Scenario {
        name: ScenarioName::StoredTimers,
        metrics: vec![
            metric("many timers and keys stored: idle RSS", "MiB"),
            metric("many stored: RSS after 10,000 of each were due", "MiB"),
            metric("many stored: due time to delivery, p50", "ms"),
            metric("many stored: due time to delivery, p99", "ms"),
        ],
        measure: |env, params| {
            let none = measure_stored(env, params, 0)?;
            let many = measure_stored(env, params, params.stored)?;
            Ok(Vec::from_iter(
                many.into_iter().zip(none).map(|(many, none)| Sample::new(many, none)),
            ))
        },
    }
}

/// Starts a broker on `count` timers and keys that are due in 30 days. Returns one value per metric.
fn measure_stored(env: &Environment, params: &Params, count: u64) -> Result<[f64; 4], LoadError> {
    let cluster = Cluster::new(&env.launcher, None)?;
    // The first start creates the schema.
    drop(cluster.start_broker("leader")?);
    let mut session = cluster.database.session()?;
    let fill = format!(
        include_str!("stored_timers.sql"),
        tenant = TenantId::DEFAULT.as_uuid(),
        count = count,
    );
    for sql in [&*fill, "VACUUM ANALYZE queen.kv, queen.timer", "CHECKPOINT"] {
        session.batch_execute(sql).map_err(db_error)?;
    }

    let broker = cluster.start_broker("leader")?;
    let resident_mib =
        || broker.server.resident_bytes().map(|bytes| bytes as f64 / f64::from(1 << 20));
    let load = params.closed_loop(&broker, 1);
    control::request(load.address, &wire::configure(QUEUE, "{}"))?;
    load.interrupt.wait_until(Instant::now() + params.duration)?;
    let idle_mib = resident_mib()?;
    let burst = Burst {
        start: Instant::now() + Duration::from_secs(3),
        spacing: params.duration / DUE_ROWS,
        count: DUE_ROWS,
    };
    burst.put_keys(&load)?;
    burst.schedule(&load)?;
    let lags_ms = burst.receive(&load)?;
    let lag_ms = |percentile: usize| lags_ms[lags_ms.len() * percentile / 100];
    Ok([idle_mib, resident_mib()?, lag_ms(50), lag_ms(99)])
}

/// Evenly spaced timers. A timer's index is its key and its transaction id.
struct Burst {
    start: Instant,
    spacing: Duration,
    count: u32,
}

impl Burst {
    fn due(&self, index: u32) -> Instant {
        self.start + self.spacing * index
    }

    /// Sends one request at a time: delays are relative, so queueing time would count as lag.
    fn schedule(&self, load: &Load) -> Result<(), LoadError> {
        let mut client = BlockingClient::open(load.address)?;
        for first in (0..self.count).step_by(BATCH) {
            load.interrupt.check()?;
            let now = Instant::now();
            let operations = Vec::from_iter((first..self.count).take(BATCH).map(|index| {
                let delay_ms = self.due(index).duration_since(now).as_secs_f64() * 1e3;
                let partition = index % PARTITIONS;
                format!(
                    r#"{{"op":"schedule","queue":"{QUEUE}","partition":"{partition}",
"timerKey":"{index}","txn":"{index}","delayMs":{delay_ms:.3},"payload":"e30="}}"#
                )
            }));
            client.requests = wire::post("timers", &format!("[{}]", operations.join(",")));
            client.send()?;
            client.body(|_| ())?;
        }
        if Instant::now() > self.start {
            eprintln!("warning: scheduling overlapped the burst, so the timer lag is overstated");
        }
        Ok(())
    }

    /// Writes one key per timer, which expires at about its due time.
    fn put_keys(&self, load: &Load) -> Result<(), LoadError> {
        for first in (0..self.count).step_by(BATCH) {
            let operations = Vec::from_iter((first..self.count).take(BATCH).map(|index| {
                let ttl_s = self.due(index).duration_since(Instant::now()).as_secs() + 1;
                format!(
                    r#"{{"op":"put","ns":"due","key":"{index}","value":1,"ttlSeconds":{ttl_s}}}"#
                )
            }));
            control::request(
                load.address,
                &wire::post("kv", &format!("[{}]", operations.join(","))),
            )?;
        }
        Ok(())
    }

    /// Consumes all messages and returns their lags in milliseconds, in ascending order.
    fn receive(&self, load: &Load) -> Result<Vec<f64>, LoadError> {
        let options =
            PopOptions { queue: QUEUE, group: GROUP, batch: 1_000, partitions: PARTITIONS };
        let mut client = BlockingClient::open(load.address)?;
        let mut lags_ms = Vec::new();
        while lags_ms.len() < self.count as usize {
            load.interrupt.check()?;
            client.requests = wire::pop(options, Some(20_000));
            client.send()?;
            let popped = client.body(<[u8]>::to_vec)?;
            let now = Instant::now();
            let lags = wire::popped_ids(&popped).map(|index| now - self.due(index as u32));
            lags_ms.extend(lags.map(|lag| lag.as_secs_f64() * 1e3));
            if wire::ack_all(&popped, &mut client.requests) == 0 {
                return Err(LoadError::other("timed out waiting for timers to fire"));
            }
            client.send()?;
            client.body(|_| ())?;
        }
        lags_ms.sort_by(f64::total_cmp);
        Ok(lags_ms)
    }
}
