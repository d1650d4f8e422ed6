//! Throughput and latency scenarios on an otherwise empty, idle database.

use queen_loadtest::LoadError;
use queen_loadtest::load::{Load, unique_name};
use queen_loadtest::report::Goal;

use super::baseline;
use super::scenario::{
    BATCH, BULK_CLIENTS, Environment, Metric, Params, SINGLE_CLIENTS, Sample, Scenario,
    ScenarioName, batch_pop_rate, consume_backlog, fill_wide, with_queue, with_queues,
};
use super::wire::PopOptions;
use super::workload::{Consumed, PushOptions, Spread, delivery, push};

/// Enough producer connections that pushes do not queue behind each other.
pub(crate) const PUSHERS: usize = 4;

/// Messages per second in the delivery scenario, and inserts per second in its baseline.
pub(crate) const PARKED_RATE: f64 = 300.0;

/// Consumers in the many-partitions scenario, and `pgbench` clients in its baseline.
const WIDE_WORKERS: usize = 4;

pub(crate) fn push_single() -> Scenario {
    let label = "single push, 64 clients, 64 partitions";
    Scenario {
        name: ScenarioName::PushSingle,
        metrics: vec![
            Metric::new(label, "messages/s", "`pgbench`, 64 clients, 1 row")
                .goal(Goal::AtLeast(2.5))
                .threshold(Goal::AtLeast(2.0)),
            Metric::new("single push, p99", "us", "`pgbench` mean latency")
                .stretch_goal(Goal::AtMost(1.0)),
            Metric::new("single push, many partitions", "messages/s", "64 partitions")
                .goal(Goal::AtLeast(0.8))
                .threshold(Goal::AtLeast(0.7)),
        ],
        measure: |env, params| {
            let broker = &env.empty;
            let pgbench = baseline::single(
                &env.baseline_db,
                SINGLE_CLIENTS,
                params.load.payload_bytes,
                params.duration,
            )?;
            let pushed = |partitions| {
                with_queue(broker, params, |queue| {
                    let push_options =
                        PushOptions { queue, batch: 1, partitions, spread: Spread::PerRequest };
                    if partitions == params.wide {
                        fill_wide(broker, params, queue, params.wide)?;
                    }
                    push(&params.closed_loop(broker, SINGLE_CLIENTS), push_options)
                })
            };
            let narrow = pushed(SINGLE_CLIENTS)?;
            let wide = pushed(params.wide)?;
            Ok(vec![
                Sample::new(narrow.finished_per_s(), pgbench.tps),
                Sample::new(narrow.latency_us(99.0), pgbench.mean_ms * 1e3),
                Sample::new(wide.finished_per_s(), narrow.finished_per_s()),
            ])
        },
    }
}

pub(crate) fn bulk() -> Scenario {
    Scenario {
        name: ScenarioName::Bulk,
        metrics: vec![
            Metric::new(
                "batch push of 100, 8 clients, 8 partitions",
                "messages/s",
                "1 session, arrays of 100 rows",
            )
            .goal(Goal::AtLeast(1.5))
            .threshold(Goal::AtLeast(1.0)),
            Metric::new("pop 100 + ack, 8 workers", "messages/s", "batch push")
                .goal(Goal::AtLeast(1.0))
                .threshold(Goal::AtLeast(0.75)),
        ],
        measure: |env, params| {
            let broker = &env.empty;
            let rows_per_s =
                baseline::bulk(&env.baseline_db, params.load.payload_bytes, params.duration)?;
            let (pushed, consumed) = with_queue(broker, params, |queue| {
                let push_options = PushOptions {
                    queue,
                    batch: BATCH,
                    partitions: BULK_CLIENTS,
                    spread: Spread::PerRequest,
                };
                let pushed = push(&params.closed_loop(broker, BULK_CLIENTS), push_options)?;
                let consumed = batch_pop_rate(broker, params, queue, pushed.finished as usize)?;
                Ok((pushed.finished_per_s() * BATCH as f64, consumed))
            })?;
            Ok(vec![Sample::new(pushed, rows_per_s), Sample::new(consumed, pushed)])
        },
    }
}

pub(crate) fn parked() -> Scenario {
    Scenario {
        name: ScenarioName::Parked,
        metrics: vec![
            Metric::new(
                "delivery to a long poll, 300 messages/s, p50",
                "us",
                "`pgbench`, 1 client, 300 rows/s, p50",
            )
            .goal(Goal::AtMost(1.5))
            .threshold(Goal::AtMost(2.5)),
        ],
        measure: |env, params| {
            let broker = &env.empty;
            let payload_bytes = params.load.payload_bytes;
            let row_us =
                baseline::paced(&env.baseline_db, payload_bytes, params.duration, PARKED_RATE)?;
            let delivered_us = with_queue(broker, params, |queue| {
                let load = Load { rate_per_s: PARKED_RATE, ..params.closed_loop(broker, PUSHERS) };
                delivery(&load, queue)
            })?;
            Ok(vec![Sample::new(delivered_us, row_us)])
        },
    }
}

pub(crate) fn wide() -> Scenario {
    Scenario {
        name: ScenarioName::Wide,
        metrics: vec![
            Metric::new(
                "pop + ack, 100 single-message partitions per pop, 4 workers",
                "messages/s",
                "same messages in 8 partitions",
            )
            .goal(Goal::AtLeast(0.5))
            .threshold(Goal::AtLeast(0.3)),
            Metric::new("pop + ack, 100 partitions per pop", "messages/s", "fixed target")
                .stretch_goal(Goal::AtLeast(1.0)),
            Metric::new(
                "pop + ack, 1 single-message partition per pop",
                "messages/s",
                "half the commit rate of `pgbench`, 4 clients, 1 row",
            )
            .threshold(Goal::AtLeast(0.8)),
            Metric::new("pop + ack, 1 partition per pop", "messages/s", "fixed target")
                .stretch_goal(Goal::AtLeast(1.0)),
        ],
        measure: |env, params| {
            with_queues(&env.empty, params, 2, |queues| {
                measure_wide(env, params, &queues[0], &queues[1])
            })
        },
    }
}

/// A queue drains too quickly to measure, so each variant drains it repeatedly with new consumer
/// groups until the measurement duration is reached.
fn measure_wide(
    env: &Environment,
    params: &Params,
    narrow_queue: &str,
    wide_queue: &str,
) -> Result<Vec<Sample>, LoadError> {
    let broker = &env.empty;
    fill_wide(broker, params, narrow_queue, BULK_CLIENTS)?;
    fill_wide(broker, params, wide_queue, params.wide)?;
    let drain = |queue, partitions: u32| {
        let pop_options =
            PopOptions { queue, group: &unique_name(), batch: BATCH as u32, partitions };
        consume_backlog(
            broker,
            params,
            WIDE_WORKERS,
            pop_options,
            params.wide / partitions as usize,
        )
    };
    let [mut narrow, mut wide, mut single] = [Consumed::default(); 3];
    let pgbench = baseline::single(
        &env.baseline_db,
        WIDE_WORKERS,
        params.load.payload_bytes,
        params.duration,
    )?;
    while single.elapsed < params.duration {
        single.add(drain(wide_queue, 1)?);
    }
    while wide.elapsed < params.duration {
        wide.add(drain(wide_queue, BATCH as u32)?);
        while narrow.elapsed < wide.elapsed {
            narrow.add(drain(narrow_queue, BATCH as u32)?);
        }
    }
    Ok(vec![
        Sample::new(wide.per_s(), narrow.per_s()),
        Sample::new(wide.per_s(), 50_000.0),
        Sample::new(single.per_s(), pgbench.tps / 2.0),
        Sample::new(single.per_s(), 5_000.0),
    ])
}
