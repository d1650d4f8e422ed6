//! The measurements of a run, and their output.

use std::collections::BTreeMap;
use std::time::Duration;

use hdrhistogram::Histogram;
use serde_json::json;

use super::Workload;
use super::worker::Run;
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
/// Further reasons are counted together.
const ERROR_REASONS_MAX: usize = 8;
/// The share of the scheduled messages that must be sent for a rate to count as reached.
const RATE_REACHED_SHARE: f64 = 0.99;
const BUSY_WARNING_PERCENT: u64 = 90;

pub(super) struct Measurements {
    /// Operations started. One of `push-pop` transfers a batch.
    pub operations: u64,
    /// Messages that completed and were checked.
    pub messages: u64,
    /// One histogram per row of the report.
    pub latencies_us: [Histogram<u64>; 3],
    pub elapsed: Duration,
    /// The share of the time that the busiest thread ran or waited for a CPU.
    pub busy_percent: Option<u64>,
    errors: BTreeMap<String, u64>,
}

impl Default for Measurements {
    fn default() -> Measurements {
        Measurements {
            operations: 0,
            messages: 0,
            latencies_us: std::array::from_fn(|_| Histogram::new(2).expect("a valid precision")),
            elapsed: Duration::ZERO,
            busy_percent: None,
            errors: BTreeMap::new(),
        }
    }
}

impl Measurements {
    pub(super) fn record_error(&mut self, mut reason: String, number: u64) {
        if self.errors.len() >= ERROR_REASONS_MAX && !self.errors.contains_key(&reason) {
            reason = "other reasons".to_owned();
        }
        *self.errors.entry(reason).or_default() += number;
    }

    pub(super) fn merge(&mut self, other: Measurements) {
        self.operations += other.operations;
        self.messages += other.messages;
        self.elapsed = self.elapsed.max(other.elapsed);
        self.busy_percent = self.busy_percent.max(other.busy_percent);
        for (total, latencies) in self.latencies_us.iter_mut().zip(&other.latencies_us) {
            *total += latencies;
        }
        for (reason, number) in other.errors {
            self.record_error(reason, number);
        }
    }
}

/// Prints the results. Fails if there were errors, or if the rate was not reached.
pub(super) fn print(options: &Options, run: &Run<'_>, total: &Measurements) -> CliResult {
    let args = run.args;
    let errors: u64 = total.errors.values().sum();
    let rate = (total.messages as f64 / total.elapsed.as_secs_f64()).round() as u64;
    let interval_s = args.interval_s().filter(|_| !run.signals.interrupted());
    let rate_reached = interval_s.map(|interval_s| {
        total.operations as f64 * interval_s >= args.duration.as_secs_f64() * RATE_REACHED_SHARE
    });
    let operations: &[&str] = match args.workload {
        Workload::PushPop => &["push", "pop", "ack"],
        Workload::Request => &["request"],
        Workload::FanOut => &["fan-out"],
    };
    let rows = operations.iter().zip(&total.latencies_us).map(|(operation, latencies)| {
        let [p50, p90, p99, p999] =
            [0.5, 0.9, 0.99, 0.999].map(|quantile| latencies.value_at_quantile(quantile));
        json!({
            "operation": operation, "messages": total.messages, "messagesPerSecond": rate,
            "p50Us": p50, "p90Us": p90, "p99Us": p99, "p999Us": p999, "maxUs": latencies.max(),
            "errors": errors, "rateReached": rate_reached, "busyPercent": total.busy_percent,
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
    for (reason, number) in &total.errors {
        output::warn(format!("{}: {reason}", count(*number, "error")));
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

fn summary(run: &Run<'_>, total: &Measurements, errors: u64) -> String {
    let mut text = format!(
        "\n{} in {:.1} s, {}. {}, {}, {}",
        count(total.messages, "message"),
        total.elapsed.as_secs_f64(),
        count(errors, "error"),
        count(run.threads as u64, "thread"),
        count(run.connections as u64, "sending connection"),
        count((run.connections * run.args.queues) as u64, "queue"),
    );
    if run.args.workload == Workload::FanOut {
        text += &format!(" with {} each", count(run.args.subscribers as u64, "subscriber"));
    }
    if let Some(percent) = total.busy_percent {
        text += &format!(".\nThe busiest thread of this command was {percent}% busy");
    }
    text + "."
}
