//! Latency histograms and counters of a single run, and their text output.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::time::Duration;

use hdrhistogram::Histogram;

use crate::{LoadError, Rejected};

/// Latencies are clamped to one hour.
const LATENCY_NS_MAX: u64 = 3_600_000_000_000;

/// Histogram precision in significant decimal digits.
const LATENCY_DIGITS: u8 = 3;

/// Output rows per halving of the distance to the 100th percentile.
const PERCENTILE_TICKS: u32 = 5;

/// The results of one run. Only the rejection counts include the warm-up.
#[derive(Clone, Debug)]
pub struct Report {
    /// Nanoseconds from an operation's scheduled start to its completion.
    pub latency: Histogram<u64>,
    /// Successful operations.
    pub finished: u64,
    /// Operations unfinished at the drain timeout. `latency` includes a lower bound for each.
    pub timed_out: u64,
    /// Unexpected responses by HTTP status (`None` for other protocols).
    pub rejected: BTreeMap<Option<u16>, u64>,
    pub first_rejected: Option<Rejected>,
    pub responses: u64,
    /// Time from the end of the warm-up to the last response.
    pub elapsed: Duration,
    /// The generator's idle time, measured only when it busy-polls.
    pub idle: Option<Duration>,
}

impl Default for Report {
    fn default() -> Report {
        let latency = Histogram::new_with_bounds(1, LATENCY_NS_MAX, LATENCY_DIGITS)
            .expect("valid histogram bounds");
        Report {
            latency,
            finished: 0,
            timed_out: 0,
            rejected: BTreeMap::new(),
            first_rejected: None,
            responses: 0,
            elapsed: Duration::ZERO,
            idle: None,
        }
    }
}

impl Report {
    pub fn responses_per_s(&self) -> f64 {
        per_s(self.responses, self.elapsed)
    }

    pub fn finished_per_s(&self) -> f64 {
        per_s(self.finished, self.elapsed)
    }

    /// `percentile` ranges from 0 to 100.
    pub fn latency_us(&self, percentile: f64) -> f64 {
        self.latency.value_at_percentile(percentile) as f64 / 1e3
    }

    /// Returns the generator's idle fraction, from 0 to 1. Near 0, the generator is the bottleneck
    /// and the results understate the server.
    pub fn idle_fraction(&self) -> Option<f64> {
        let idle = self.idle?.as_secs_f64();
        Some((idle / self.elapsed.as_secs_f64().max(1e-9)).min(1.0))
    }

    pub(crate) fn record_rejection(&mut self, rejected: Rejected) {
        *self.rejected.entry(rejected.status).or_default() += 1;
        self.first_rejected.get_or_insert(rejected);
    }

    pub fn is_success(&self) -> bool {
        self.timed_out == 0 && self.rejected.is_empty()
    }

    /// Fails if any operation timed out or was rejected, quoting the first rejection.
    pub fn ensure_success(self) -> Result<Report, LoadError> {
        if self.is_success() {
            return Ok(self);
        }
        let rejected = self.rejected.values().sum::<u64>();
        let timed_out = self.timed_out;
        let first = self.first_rejected.map(|first| format!(": {first}"));
        let first = first.unwrap_or_default();
        Err(LoadError::other(format!(
            "{timed_out} operations timed out, {rejected} rejected{first}"
        )))
    }

    /// Writes a human-readable summary.
    pub fn write(&self, out: &mut dyn Write) -> io::Result<()> {
        writeln!(out, "finished    {} ({:.0}/s)", self.finished, self.finished_per_s())?;
        writeln!(out, "responses   {} ({:.0}/s)", self.responses, self.responses_per_s())?;
        writeln!(out, "measured    {:.3} s", self.elapsed.as_secs_f64())?;
        for percentile in [50.0, 90.0, 99.0, 99.9, 99.99] {
            writeln!(out, "p{percentile:<10} {:.1} us", self.latency_us(percentile))?;
        }
        writeln!(out, "max         {:.1} us", self.latency.max() as f64 / 1e3)?;
        if let Some(share) = self.idle_fraction() {
            writeln!(out, "generator   {:.0} % idle", share * 100.0)?;
        }
        for (status, count) in &self.rejected {
            match status {
                Some(status) => writeln!(out, "status {status}  {count}")?,
                None => writeln!(out, "rejected    {count}")?,
            }
        }
        if let Some(first) = &self.first_rejected {
            writeln!(out, "first error {first}")?;
        }
        if self.timed_out > 0 {
            writeln!(out, "timed out   {}", self.timed_out)?;
        }
        Ok(())
    }

    /// Writes the latency distribution in HdrHistogram's text format, in microseconds.
    pub fn write_percentiles(&self, out: &mut dyn Write) -> io::Result<()> {
        let latency = &self.latency;
        writeln!(
            out,
            "{:>12} {:>14} {:>10} {:>14}",
            "Value", "Percentile", "TotalCount", "1/(1-Percentile)"
        )?;
        writeln!(out)?;
        let mut total = 0;
        for step in latency.iter_quantiles(PERCENTILE_TICKS) {
            total += step.count_since_last_iteration();
            let value_us = step.value_iterated_to() as f64 / 1e3;
            let quantile = step.quantile_iterated_to();
            write!(out, "{value_us:>12.3} {quantile:>14.12} {total:>10}")?;
            if quantile < 1.0 {
                write!(out, " {:>14.2}", 1.0 / (1.0 - quantile))?;
            }
            writeln!(out)?;
        }
        let mean_us = latency.mean() / 1e3;
        let deviation_us = latency.stdev() / 1e3;
        writeln!(out, "#[Mean    = {mean_us:>12.3}, StdDeviation   = {deviation_us:>12.3}]")?;
        let max_us = latency.max() as f64 / 1e3;
        let count = latency.len();
        writeln!(out, "#[Max     = {max_us:>12.3}, Total count    = {count:>12}]")?;
        let buckets = latency.buckets();
        let sub_buckets = latency.distinct_values();
        writeln!(out, "#[Buckets = {buckets:>12}, Distinct values = {sub_buckets:>11}]")
    }
}

fn per_s(count: u64, elapsed: Duration) -> f64 {
    count as f64 / elapsed.as_secs_f64().max(1e-9)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentile_output_ends_at_maximum() {
        let mut report = Report::default();
        for value_us in 1..=1_000 {
            report.latency.record(value_us * 1_000).unwrap();
        }
        let mut out = Vec::new();
        report.write_percentiles(&mut out).unwrap();
        let text = String::from_utf8(out).unwrap();
        let rows: Vec<&str> = text.lines().skip(2).filter(|line| !line.starts_with('#')).collect();
        let last: Vec<&str> = rows.last().unwrap().split_whitespace().collect();
        assert_eq!(last[1..], ["1.000000000000", "1000"]);
        assert!(last[0].parse::<f64>().unwrap() >= 1_000.0);
        let middle = rows.iter().find(|row| row.contains(" 0.500000000000 ")).unwrap();
        let median_us: f64 = middle.split_whitespace().next().unwrap().parse().unwrap();
        assert!((499.0..=502.0).contains(&median_us), "{median_us}");
    }
}
