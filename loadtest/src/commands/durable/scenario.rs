//! The list of durable scenarios, their result types and shared setup helpers.

use std::time::Duration;

use clap::ValueEnum;
use queen_loadtest::load::{Load, unique_name};
use queen_loadtest::report::Goal;
use queen_loadtest::schedule::RunLength;
use queen_loadtest::{LoadError, control};

use super::baseline;
use super::environment::{Broker, Database, Launcher};
use super::wire::{self, GROUP, PopOptions};
use super::workload::{Consumed, PushOptions, Spread, consume, push};
use super::{cluster, interference, isolated, kv, timers, transaction};

/// Concurrency of single-message pushes and their `pgbench` baseline.
pub(crate) const SINGLE_CLIENTS: usize = 64;

/// Concurrency of batch pushes and pops.
pub(crate) const BULK_CLIENTS: usize = 8;

/// Messages per batch push or pop.
pub(crate) const BATCH: usize = baseline::ROWS;

/// Consume only this much of a backlog, so that no worker runs dry during the measurement.
const CONSUMED_FRACTION: f64 = 0.9;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum ScenarioName {
    PushSingle,
    Bulk,
    Parked,
    Wide,
    Transaction,
    Kv,
    Timers,
    StoredTimers,
    Stored,
    Retention,
    Ephemeral,
    TwoBrokers,
    FollowerDelivery,
    ColdStart,
    ColdStartRemote,
}

#[derive(Clone, Debug)]
pub(crate) struct Params {
    /// Template for each scenario's load.
    pub(crate) load: Load,
    pub(crate) duration: Duration,
    /// Size of the large backlog, in messages, or in timers and keys.
    pub(crate) stored: u64,
    /// Messages for retention to delete.
    pub(crate) retained: u64,
    /// Partition count for the many-partition measurements.
    pub(crate) wide: usize,
}

/// One row of the report.
#[derive(Clone, Debug)]
pub(crate) struct Metric {
    pub(crate) label: &'static str,
    pub(crate) unit: &'static str,
    pub(crate) baseline_label: &'static str,
    /// Target for the ratio of broker to baseline.
    pub(crate) goal: Option<Goal>,
    /// A weaker requirement. If set, it replaces `goal` in deciding whether the run fails.
    pub(crate) threshold: Option<Goal>,
    /// A stretch goal is reported but never fails the run.
    pub(crate) is_stretch_goal: bool,
    pub(crate) samples: Vec<Sample>,
}

/// The values of one metric in one round.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sample {
    pub(crate) broker: f64,
    pub(crate) baseline: f64,
}

pub(crate) struct Scenario {
    pub(crate) name: ScenarioName,
    pub(crate) metrics: Vec<Metric>,
    /// Runs one round and returns one sample per metric.
    pub(crate) measure: fn(&Environment, &Params) -> Result<Vec<Sample>, LoadError>,
}

impl Sample {
    pub(crate) fn new(broker: f64, baseline: f64) -> Sample {
        Sample { broker, baseline }
    }
}

impl Metric {
    pub(crate) fn new(
        label: &'static str,
        unit: &'static str,
        baseline_label: &'static str,
    ) -> Metric {
        Metric {
            label,
            unit,
            baseline_label,
            goal: None,
            threshold: None,
            is_stretch_goal: false,
            samples: Vec::new(),
        }
    }

    pub(crate) fn stretch_goal(mut self, goal: Goal) -> Metric {
        self.is_stretch_goal = true;
        self.goal(goal)
    }

    pub(crate) fn goal(mut self, goal: Goal) -> Metric {
        self.goal = Some(goal);
        self
    }

    pub(crate) fn threshold(mut self, threshold: Goal) -> Metric {
        self.threshold = Some(threshold);
        self
    }
}

/// Returns the scenarios in report order.
pub(crate) fn all() -> Vec<Scenario> {
    vec![
        isolated::push_single(),
        isolated::bulk(),
        isolated::parked(),
        isolated::wide(),
        transaction::scenario(),
        kv::scenario(),
        timers::scenario(),
        timers::stored(),
        interference::stored(),
        interference::retention(),
        interference::ephemeral(),
        cluster::two_brokers(),
        cluster::follower_delivery(),
        cluster::cold_start(),
        cluster::cold_start_remote(),
    ]
}

#[derive(Debug)]
pub(crate) struct Environment {
    pub(crate) baseline_db: Database,
    /// A broker whose database is emptied after each scenario.
    pub(crate) empty: Broker,
    pub(crate) launcher: Launcher,
}

impl Params {
    pub(crate) fn closed_loop(&self, broker: &Broker, connections: usize) -> Load {
        Load {
            address: broker.server.address,
            connections,
            run_length: RunLength::Time(self.duration),
            ..self.load.clone()
        }
    }
}

/// Declares `count` queues, runs `work`, then deletes them and waits for the cleanup.
pub(crate) fn with_queues<T>(
    broker: &Broker,
    params: &Params,
    count: usize,
    work: impl FnOnce(&[String]) -> Result<T, LoadError>,
) -> Result<T, LoadError> {
    let queues: Vec<String> = (0..count).map(|_| unique_name()).collect();
    for queue in &queues {
        control::request(broker.server.address, &wire::configure(queue, "{}"))?;
    }
    let result = work(&queues)?;
    for queue in &queues {
        control::request(broker.server.address, &wire::delete(queue))?;
    }
    broker.wait_for_purge(&params.load.interrupt)?;
    Ok(result)
}

pub(crate) fn with_queue<T>(
    broker: &Broker,
    params: &Params,
    work: impl FnOnce(&str) -> Result<T, LoadError>,
) -> Result<T, LoadError> {
    with_queues(broker, params, 1, |queues| work(&queues[0]))
}

/// Pushes `params.wide` messages round-robin over `partitions`.
pub(crate) fn fill_wide(
    broker: &Broker,
    params: &Params,
    queue: &str,
    partitions: usize,
) -> Result<(), LoadError> {
    let load = Load {
        run_length: RunLength::Operations((params.wide / BATCH) as u64),
        warmup: Duration::ZERO,
        ..params.closed_loop(broker, BULK_CLIENTS)
    };
    let push_options = PushOptions { queue, batch: BATCH, partitions, spread: Spread::PerMessage };
    push(&load, push_options).map(drop)
}

/// Consumes most of a backlog that is large enough for `pops` pops.
pub(crate) fn consume_backlog(
    broker: &Broker,
    params: &Params,
    workers: usize,
    pop_options: PopOptions<'_>,
    pops: usize,
) -> Result<Consumed, LoadError> {
    let load = Load {
        run_length: RunLength::Operations((pops as f64 * CONSUMED_FRACTION).max(1.0) as u64),
        warmup: Duration::ZERO,
        ..params.closed_loop(broker, workers)
    };
    consume(&load, pop_options)
}

/// Returns batch-pop throughput in messages per second, given a backlog of `pops` batches. If it
/// drains before the measurement duration is reached, new consumer groups read it again.
pub(crate) fn batch_pop_rate(
    broker: &Broker,
    params: &Params,
    queue: &str,
    pops: usize,
) -> Result<f64, LoadError> {
    let consume_as = |group: &str, pops| {
        let pop_options = PopOptions { queue, group, batch: BATCH as u32, partitions: 1 };
        consume_backlog(broker, params, BULK_CLIENTS, pop_options, pops)
    };
    let mut consumed = consume_as(GROUP, pops)?;
    while consumed.elapsed < params.duration {
        consumed.add(consume_as(&unique_name(), (pops / 4).max(pops.min(BULK_CLIENTS)))?);
    }
    Ok(consumed.per_s())
}
