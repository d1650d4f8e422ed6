//! Scenarios that measure interference: from a large backlog, from retention, and from durable load
//! on ephemeral queues.

use std::thread;
use std::time::{Duration, Instant};

use postgres::Client;
use queen_loadtest::load::Load;
use queen_loadtest::report::Goal;
use queen_loadtest::report::Report;
use queen_loadtest::scenario::{self, CycleAck};
use queen_loadtest::schedule::RunLength;
use queen_loadtest::{LoadError, control, pin};

use super::environment::{Broker, db_error};
use super::scenario::{
    BATCH, BULK_CLIENTS, Environment, Metric, Params, SINGLE_CLIENTS, Sample, Scenario,
    ScenarioName, batch_pop_rate, with_queue,
};
use super::wire;
use super::workload::{PushOptions, Spread, push};

const STORED_QUEUE: &str = "stored";

const EPHEMERAL_CLIENTS: usize = 16;

/// With fewer cores, the two queue classes and their generators compete for CPU regardless of the
/// broker's design, so the isolation goals do not apply.
const CPUS_MIN: usize = 4;

/// Maximum rows that one retention transaction may delete.
const DELETE_ROWS_MAX: f64 = 1_000.0;

const RETENTION_START_TIMEOUT: Duration = Duration::from_secs(30);

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Queue options that make unconsumed messages expire after a second.
const EXPIRE_QUICKLY: &str =
    r#"{"maxWaitTimeSeconds":1,"onExpired":"drop","dedupWindowSeconds":1}"#;

/// Installs a trigger that records the segment rows deleted by each transaction.
const TRACK_DELETES: &str = "
CREATE TABLE public.removed (transaction bigint NOT NULL, rows bigint NOT NULL);
CREATE FUNCTION public.note_removed() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
  INSERT INTO public.removed SELECT txid_current(), count(*) FROM gone;
  RETURN NULL;
END $$;
CREATE TRIGGER bench_note_removed AFTER DELETE ON queen.durable_segment
REFERENCING OLD TABLE AS gone FOR EACH STATEMENT EXECUTE FUNCTION public.note_removed();";

const UNTRACK_DELETES: &str = "
DROP TRIGGER IF EXISTS bench_note_removed ON queen.durable_segment;
DROP FUNCTION IF EXISTS public.note_removed;
DROP TABLE IF EXISTS public.removed;";

pub(crate) fn stored() -> Scenario {
    let metric =
        |label| Metric::new(label, "messages/s", "empty database").threshold(Goal::AtLeast(0.8));
    Scenario {
        name: ScenarioName::Stored,
        metrics: vec![
            metric("large backlog: single push, 64 clients, 64 partitions")
                .goal(Goal::AtLeast(0.85)),
            metric("large backlog: batch push of 100, 8 clients").goal(Goal::AtLeast(0.85)),
            metric("large backlog: pop 100 + ack, 8 workers").goal(Goal::AtLeast(0.9)),
        ],
        measure: |env, params| {
            let empty = with_queue(&env.empty, params, |queue| {
                measure_throughput(&env.empty, params, queue)
            })?;
            let full = measure_throughput(&start_with_backlog(env, params)?, params, STORED_QUEUE)?;
            let samples = full.into_iter().zip(empty);
            Ok(samples.map(|(full, empty)| Sample::new(full, empty)).collect())
        },
    }
}

/// Starts a broker with a large backlog. Each round needs a new one, because a measurement grows
/// the backlog by about half.
fn start_with_backlog(env: &Environment, params: &Params) -> Result<Broker, LoadError> {
    let broker = env.launcher.start_broker("filled")?;
    eprintln!("storing {} messages", params.stored);
    let load = Load {
        run_length: RunLength::Operations(params.stored / BATCH as u64),
        warmup: Duration::ZERO,
        ..params.closed_loop(&broker, BULK_CLIENTS)
    };
    push(&load, push_options(STORED_QUEUE, BATCH))?;
    broker.vacuum_and_checkpoint()?;
    Ok(broker)
}

/// Always uses the same partitions, so that every measured partition has a backlog.
fn push_options(queue: &str, batch: usize) -> PushOptions<'_> {
    PushOptions { queue, batch, partitions: SINGLE_CLIENTS, spread: Spread::PerRequest }
}

/// Returns messages per second for single pushes, batch pushes and batch pops.
fn measure_throughput(
    broker: &Broker,
    params: &Params,
    queue: &str,
) -> Result<[f64; 3], LoadError> {
    let single = push(&params.closed_loop(broker, SINGLE_CLIENTS), push_options(queue, 1))?;
    let bulk = push(&params.closed_loop(broker, BULK_CLIENTS), push_options(queue, BATCH))?;
    Ok([
        single.finished_per_s(),
        bulk.finished_per_s() * BATCH as f64,
        batch_pop_rate(broker, params, queue, bulk.finished as usize)?,
    ])
}

pub(crate) fn retention() -> Scenario {
    Scenario {
        name: ScenarioName::Retention,
        metrics: vec![
            Metric::new("largest retention transaction", "rows", "row limit")
                .goal(Goal::AtMost(1.0)),
            Metric::new("single push during retention, 64 clients", "messages/s", "no retention")
                .goal(Goal::AtLeast(0.75)),
            Metric::new("single push during retention, p99.9", "us", "no retention")
                .goal(Goal::AtMost(2.0)),
        ],
        measure: |env, params| {
            let broker = &env.empty;
            with_queue(broker, params, |old| {
                let load = Load {
                    run_length: RunLength::Operations(params.retained / BATCH as u64),
                    warmup: Duration::ZERO,
                    ..params.closed_loop(broker, BULK_CLIENTS)
                };
                let scattered = PushOptions {
                    queue: old,
                    batch: BATCH,
                    partitions: params.wide,
                    spread: Spread::PerMessage,
                };
                push(&load, scattered)?;
                let single = |queue: &str| {
                    push(&params.closed_loop(broker, SINGLE_CLIENTS), push_options(queue, 1))
                };
                let without = with_queue(broker, params, single)?;
                let mut session = broker.session()?;
                session.batch_execute(TRACK_DELETES).map_err(db_error)?;
                let address = broker.server.address;
                control::request(address, &wire::configure(old, EXPIRE_QUICKLY))?;
                let started = wait_for_removal(&mut session, params);
                let with = started.and_then(|()| single(&format!("{old}-new")));
                let deleted_rows = largest_delete(&mut session);
                session.batch_execute(UNTRACK_DELETES).map_err(db_error)?;
                control::request(address, &wire::delete(&format!("{old}-new")))?;
                Ok(retention_samples(deleted_rows?, &with?, &without))
            })
        },
    }
}

fn retention_samples(deleted_rows: f64, with: &Report, without: &Report) -> Vec<Sample> {
    vec![
        Sample::new(deleted_rows, DELETE_ROWS_MAX),
        Sample::new(with.finished_per_s(), without.finished_per_s()),
        Sample::new(with.latency_us(99.9), without.latency_us(99.9)),
    ]
}

fn wait_for_removal(session: &mut Client, params: &Params) -> Result<(), LoadError> {
    let deadline = Instant::now() + RETENTION_START_TIMEOUT;
    while largest_delete(session)? == 0.0 {
        if Instant::now() > deadline {
            return Err(LoadError::other("timed out waiting for retention to start"));
        }
        params.load.interrupt.wait_until(Instant::now() + POLL_INTERVAL)?;
    }
    Ok(())
}

/// Returns the most rows deleted by one transaction so far, or 0.
fn largest_delete(session: &mut Client) -> Result<f64, LoadError> {
    let text = "SELECT coalesce(max(step.rows), 0)::float8 FROM (
        SELECT sum(rows) AS rows FROM public.removed GROUP BY transaction) AS step";
    Ok(session.query_one(text, &[]).map_err(db_error)?.get(0))
}

pub(crate) fn ephemeral() -> Scenario {
    let mut metrics = [
        Metric::new(
            "ephemeral push + pop under full durable load, 16 clients",
            "cycles/s",
            "no durable load",
        ),
        Metric::new("ephemeral push + pop, p99", "us", "no durable load"),
    ];
    if pin::usable_cpus().len() >= CPUS_MIN {
        let goals = [Goal::AtLeast(0.8), Goal::AtMost(2.0)];
        metrics = [metrics[0].clone().goal(goals[0]), metrics[1].clone().goal(goals[1])];
    }
    Scenario {
        name: ScenarioName::Ephemeral,
        metrics: metrics.into(),
        measure: |env, params| {
            let broker = &env.empty;
            let cycles = || {
                let load = params.closed_loop(broker, EPHEMERAL_CLIENTS);
                scenario::cycle(&load, CycleAck::AutoAck)?.ensure_success()
            };
            let without = cycles()?;
            let with = with_queue(broker, params, |queue| {
                let load = Load {
                    // Cover both the warm-up and the measurement of the ephemeral load.
                    run_length: RunLength::Time(params.duration + params.load.warmup),
                    warmup: Duration::ZERO,
                    ..params.closed_loop(broker, SINGLE_CLIENTS)
                };
                thread::scope(|scope| {
                    let pushes = scope.spawn(|| push(&load, push_options(queue, 1)));
                    let with = cycles();
                    let pushed = pushes.join();
                    pushed.unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
                    with
                })
            })?;
            Ok(vec![
                Sample::new(with.finished_per_s(), without.finished_per_s()),
                Sample::new(with.latency_us(99.0), without.latency_us(99.0)),
            ])
        },
    }
}
