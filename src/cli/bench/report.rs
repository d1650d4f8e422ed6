//! Prints the measurements of a run.

use serde_json::{Value, json};

use super::Workload;
use super::delay::Distribution;
use super::measurements::Measurements;
use super::worker::BenchRun;
use crate::args::Options;
use crate::output::{self, Column, count};
use crate::{CliError, CliResult};

const COLUMNS: [Column; 7] = [
    ("OPERATION", "/operation"),
    ("MESSAGES/S", "/messagesPerSecond"),
    ("P50 (US)", "/p50Us"),
    ("P90 (US)", "/p90Us"),
    ("P99 (US)", "/p99Us"),
    ("P99.9 (US)", "/p999Us"),
    ("MAX (US)", "/maxUs"),
];
/// The share of the scheduled messages that must be sent for a rate to count as reached.
const RATE_REACHED_SHARE: f64 = 0.99;
const BUSY_WARNING_PERCENT: u64 = 90;

/// Prints the results. Fails if there were errors, or if the rate was not reached.
pub(super) fn print(options: &Options, run: &BenchRun<'_>, total: &Measurements) -> CliResult {
    let args = run.args;
    let errors: u64 = total.errors.values().map(|(_, number)| number).sum();
    let per_second = |messages| (messages as f64 / total.elapsed.as_secs_f64()).round() as u64;
    let rate = per_second(total.messages);
    let interval_s = args.interval_s().filter(|_| !run.signals.interrupted());
    let rate_reached = interval_s.map(|interval_s| {
        total.operations as f64 * interval_s >= args.duration.as_secs_f64() * RATE_REACHED_SHARE
    });
    let is_uneven = args.delay.distribution == Distribution::Uneven;
    let operations: &[&str] = match args.workload {
        Workload::PushPop => &["push", "pop", "ack"],
        Workload::Request if is_uneven => &["request", "slow request"],
        Workload::Work if is_uneven => &["work", "slow work"],
        Workload::Request => &["request"],
        Workload::FanOut => &["fan-out"],
        Workload::Push => &["push"],
        Workload::Work => &["work"],
    };
    let rows = operations.iter().zip(&total.latencies_us).map(|(operation, latencies)| {
        let [p50, p90, p99, p999] =
            [0.5, 0.9, 0.99, 0.999].map(|quantile| latencies.value_at_quantile(quantile));
        let messages =
            if args.workload == Workload::PushPop { total.messages } else { latencies.len() };
        json!({
            "operation": operation, "messages": messages, "messagesPerSecond": per_second(messages),
            "p50Us": p50, "p90Us": p90, "p99Us": p99, "p999Us": p999, "maxUs": latencies.max(),
            "errors": errors, "rateReached": rate_reached, "busyPercent": total.busy_percent,
            "outcomes": Value::from_iter(total.outcomes()),
        })
    });
    output::rows(options, &Vec::from_iter(rows), &COLUMNS)?;
    if !options.json {
        output::line(summary(run, total, errors))?;
    }
    if total.busy_percent >= Some(BUSY_WARNING_PERCENT) {
        output::warn(
            "warning: a thread of this command was saturated, so the broker may be faster",
        );
    }
    for (message, number) in total.errors.values() {
        output::warn(format!("{}: {message}", count(*number, "error")));
    }
    if errors > 0 {
        return Err(CliError::Failed(format!("the run had {}", count(errors, "error"))));
    }
    if rate_reached == Some(false) {
        return Err(CliError::Failed(format!(
            "the rate was not reached: {rate} messages/s completed, and the latencies include \
             the backlog; lower --rate, or raise --connections"
        )));
    }
    Ok(())
}

fn summary(run: &BenchRun<'_>, total: &Measurements, errors: u64) -> String {
    let noun = match run.args.workload {
        Workload::Request => "service",
        Workload::FanOut => "topic",
        Workload::Push | Workload::Work | Workload::PushPop => "queue",
    };
    let mut text = format!(
        "\n{} in {:.1} s, {}. {}, {}, {}",
        count(total.messages, "message"),
        total.elapsed.as_secs_f64(),
        count(errors, "error"),
        count(run.threads as u64, "thread"),
        count(run.connections as u64, "sending connection"),
        count((run.connections * run.args.queues) as u64, noun),
    );
    if run.args.workload == Workload::FanOut {
        text += &format!(" with {} each", count(run.args.subscribers as u64, "subscriber"));
    } else if run.args.workload.has_handlers() {
        text += &format!(" with {} each", count(run.args.workers as u64, "worker"));
    }
    if errors > 0 {
        let outcomes = total.outcomes().map(|(code, number)| format!("{number} {code}"));
        text += &format!(".\nOutcomes: {}", Vec::from_iter(outcomes).join(", "));
    }
    if let Some(percent) = total.busy_percent {
        text += &format!(".\nThe busiest thread of this command was {percent}% busy");
    }
    text + "."
}
