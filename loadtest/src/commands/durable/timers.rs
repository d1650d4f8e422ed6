//! A burst of timers: how late their messages reach a consumer, and how much they slow down pushes.

use std::thread;
use std::time::{Duration, Instant};

use queen_loadtest::client::BlockingClient;
use queen_loadtest::load::Load;
use queen_loadtest::report::Goal;
use queen_loadtest::{LoadError, control};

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

pub(crate) fn scenario() -> Scenario {
    let lag =
        |label, ticks| Metric::new(label, "ms", "timer tick").stretch_goal(Goal::AtMost(ticks));
    Scenario {
        name: ScenarioName::Timers,
        metrics: vec![
            lag("10,000 timers/s, due time to delivery, p50", 1.0),
            lag("10,000 timers/s, due time to delivery, p99", 4.0),
            Metric::new(
                "single push while timers fire, 64 clients",
                "messages/s",
                "no timers",
            )
            .stretch_goal(Goal::AtLeast(0.7)),
        ],
        measure,
    }
}

fn measure(env: &Environment, params: &Params) -> Result<Vec<Sample>, LoadError> {
    let broker = env.launcher.start_broker("timers")?;
    let load = params.closed_loop(&broker, SINGLE_CLIENTS);
    let push_rate = |queue| {
        let options = PushOptions {
            queue,
            batch: 1,
            partitions: SINGLE_CLIENTS,
            spread: Spread::PerRequest,
        };
        push(&load, options).map(|report| report.finished_per_s())
    };
    let without = push_rate("before")?;
    broker.vacuum_and_checkpoint()?;
    control::request(load.address, &wire::configure(QUEUE, "{}"))?;

    // Leaves time to schedule all timers before the first is due.
    let warmup_start = Instant::now() + params.duration / 2 + Duration::from_secs(5);
    let burst = Burst {
        start: warmup_start + load.warmup,
        count: params.duration.div_duration_f64(SPACING).ceil().max(1.0) as u32,
    };
    burst.schedule(&load)?;
    if Instant::now() > burst.start {
        eprintln!("warning: scheduling overlapped the burst, so the timer lag is overstated");
    }
    load.interrupt.wait_until(warmup_start)?;
    let (with, lags_ms) = thread::scope(|scope| {
        let consumer = scope.spawn(|| burst.receive(&load));
        (push_rate("during"), consumer.join())
    });
    let lags_ms = lags_ms.unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
    let lag = |percentile: usize| Sample::new(lags_ms[lags_ms.len() * percentile / 100], TICK_MS);
    Ok(vec![lag(50), lag(99), Sample::new(with?, without)])
}

/// Evenly spaced timers. A timer's index is its key and its transaction id.
struct Burst {
    start: Instant,
    count: u32,
}

impl Burst {
    fn due(&self, index: u32) -> Instant {
        self.start + SPACING * index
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
        Ok(())
    }

    /// Consumes all messages and returns their lags in milliseconds, in ascending order.
    fn receive(&self, load: &Load) -> Result<Vec<f64>, LoadError> {
        let options = PopOptions {
            queue: QUEUE,
            group: GROUP,
            batch: 1_000,
            partitions: PARTITIONS,
        };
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
