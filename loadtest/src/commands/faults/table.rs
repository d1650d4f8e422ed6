//! Formats the fault-injection results and checks them against their goals.

use std::time::Duration;

use queen_loadtest::report::Column::{Left, Right};
use queen_loadtest::report::{Goal, Report, Table, median, percent};

use super::fault::Fault;
use super::round::Round;

/// The p99 service time during a fault, relative to the baseline. Service time excludes delays in
/// the generator, which may share a core with PostgreSQL.
const P99_GOAL: Goal = Goal::AtMost(2.0);

/// The slowest configure or delete, in seconds.
const ADMIN_LATENCY_GOAL: Goal = Goal::AtMost(5.0);

#[derive(Debug)]
pub(crate) struct RoundPair {
    pub(crate) baseline: Round,
    pub(crate) faulted: Round,
}

#[derive(Debug)]
pub(crate) struct Row {
    pub(crate) fault: Fault,
    /// Empty if the run ended before reaching this fault.
    pub(crate) pairs: Vec<RoundPair>,
}

impl Row {
    fn service_time_us(&self, percentile: f64, select: impl Fn(&RoundPair) -> &Report) -> f64 {
        let metric = |pair: &RoundPair| select(pair).service_time_us(percentile);
        median(self.pairs.iter().map(metric).collect())
    }

    /// Returns the median of the per-round ratios.
    fn ratio(&self, metric: impl Fn(&Report) -> f64) -> f64 {
        let ratio = |pair: &RoundPair| metric(&pair.faulted.cycles) / metric(&pair.baseline.cycles);
        median(self.pairs.iter().map(ratio).collect())
    }

    fn p99_ratio(&self) -> f64 {
        self.ratio(|cycles| cycles.service_time_us(99.0))
    }

    fn max_admin_latency(&self) -> Duration {
        let longest = self.pairs.iter().map(|pair| pair.faulted.admin.longest);
        longest.max().unwrap_or_default()
    }

    /// Returns the slowest recovery, or `None` if any round did not recover.
    fn recovery_time(&self) -> Option<Duration> {
        let recovered = self.pairs.iter().map(|pair| pair.faulted.health.recovery_time);
        recovered.max_by_key(|after| after.unwrap_or(Duration::MAX))?
    }

    fn unhealthy(&self) -> f64 {
        let fraction = |pair: &RoundPair| pair.faulted.health.unhealthy;
        median(self.pairs.iter().map(fraction).collect())
    }

    fn cells(&self) -> [String; 8] {
        let percentiles = |select: fn(&RoundPair) -> &Report| {
            [50.0, 99.0, 99.9]
                .map(|percentile| format!("{:.0}", self.service_time_us(percentile, select)))
                .join(", ")
        };
        let recovered = match self.recovery_time() {
            Some(after) => format!("{:.1} s", after.as_secs_f64()),
            None => "never".to_owned(),
        };
        [
            self.fault.name().to_owned(),
            percentiles(|pair| &pair.baseline.cycles),
            percentiles(|pair| &pair.faulted.cycles),
            format!("{:.2}", self.p99_ratio()),
            format!("{:.2}", self.ratio(|cycles| cycles.latency_us(99.0))),
            format!("{:.1} s", self.max_admin_latency().as_secs_f64()),
            percent(self.unhealthy()),
            recovered,
        ]
    }

    fn failures(&self) -> Vec<String> {
        let (name, ratio, longest) =
            (self.fault.name(), self.p99_ratio(), self.max_admin_latency());
        let mut failures = Vec::new();
        failures.extend(P99_GOAL.failure(&format!("{name}, p99"), ratio, "x baseline"));
        failures.extend(self.recovery_failure());
        if self.fault.is_continuous() && self.unhealthy() == 0.0 {
            failures.push(format!(
                "{name}: /health never reported the fault, so the measurement is invalid"
            ));
        }
        let label = format!("{name}, configure or delete");
        failures.extend(ADMIN_LATENCY_GOAL.failure(&label, longest.as_secs_f64(), "s"));
        failures
    }

    fn recovery_failure(&self) -> Option<String> {
        let failed = self.recovery_time().is_none();
        failed.then(|| format!("{}: the broker did not recover", self.fault.name()))
    }
}

pub(crate) fn table(rows: &[Row]) -> String {
    let mut table = Table::new([
        Left("PostgreSQL fault"),
        Right("Baseline p50, p99, p99.9, us"),
        Right("Fault p50, p99, p99.9, us"),
        Right("Request p99 ratio"),
        Right("Cycle p99 ratio (client side)"),
        Right("Slowest configure or delete"),
        Right("Time degraded"),
        Right("Recovery time"),
    ]);
    for row in measured(rows) {
        table.row(row.cells());
    }
    table.finish()
}

/// Describes the failed checks. Recovery is required even without `check_goals`, because noise
/// cannot explain its absence.
pub(crate) fn failures(rows: &[Row], check_goals: bool) -> Vec<String> {
    measured(rows)
        .flat_map(|row| {
            if check_goals { row.failures() } else { row.recovery_failure().into_iter().collect() }
        })
        .collect()
}

fn measured(rows: &[Row]) -> impl Iterator<Item = &Row> {
    rows.iter().filter(|row| !row.pairs.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::faults::admin_client::AdminStats;
    use crate::commands::faults::round::HealthStats;

    fn round(request_us: u64, longest_s: u64, recovered: bool) -> Round {
        let mut cycles = Report::default();
        for (phases, histogram) in [(1, &mut cycles.service_time), (3, &mut cycles.latency)] {
            histogram.record_n(phases * request_us * 1_000, 100).unwrap();
        }
        let longest = Duration::from_secs(longest_s);
        Round {
            cycles,
            admin: AdminStats { longest, ..AdminStats::default() },
            health: HealthStats {
                unhealthy: 0.5,
                recovery_time: recovered.then_some(Duration::from_millis(300)),
            },
        }
    }

    fn row(fault: Fault, faulted: impl Fn() -> Round) -> Row {
        let pair = || RoundPair { baseline: round(100, 0, true), faulted: faulted() };
        Row { fault, pairs: vec![pair(), pair(), pair()] }
    }

    #[test]
    fn results_within_goals_pass() {
        let rows = [row(Fault::Stopped, || round(190, 5, true))];
        assert!(failures(&rows, true).is_empty());
        let text = table(&rows);
        let last = text.lines().last().unwrap();
        assert!(last.starts_with(
            "| stopped | 100, 100, 100 | 190, 190, 190 | 1.90 | 1.90 | 5.0 s | 50 % |"
        ));
        assert!(last.ends_with("| 0.3 s |"), "{last}");
    }

    #[test]
    fn smoke_runs_check_only_recovery() {
        let slow = [row(Fault::Hanging, || round(210, 1, true))];
        assert!(failures(&slow, true)[0].contains("2 x baseline, measured 2.10"));
        let late = [row(Fault::DiskFull, || round(100, 6, true))];
        assert!(failures(&late, true)[0].contains("5 s, measured 6.00"));
        for rows in [&slow, &late] {
            assert_eq!(failures(rows, true).len(), 1);
            assert!(failures(rows, false).is_empty());
        }
        let mut unrecovered = row(Fault::Restarted, || round(100, 1, true));
        unrecovered.pairs[1].faulted.health.recovery_time = None;
        let unrecovered = [unrecovered];
        for check_goals in [false, true] {
            assert_eq!(
                failures(&unrecovered, check_goals),
                ["restarted: the broker did not recover"]
            );
        }
        assert!(table(&unrecovered).contains("| never |"));
    }

    #[test]
    fn undetected_continuous_fault_fails() {
        for (fault, count) in [(Fault::Stopped, 1), (Fault::Sessions, 0)] {
            let mut undetected = row(fault, || round(100, 1, true));
            for pair in &mut undetected.pairs {
                pair.faulted.health.unhealthy = 0.0;
            }
            assert_eq!(failures(&[undetected], true).len(), count);
        }
        let skipped = Row { fault: Fault::Stopped, pairs: Vec::new() };
        assert!(failures(&[skipped], true).is_empty());
    }
}
