//! Formats the durable results and checks them against their goals.

use queen_loadtest::report::Column::{Left, Right};
use queen_loadtest::report::{Goal, Table, abbreviate, median, optional};

use super::scenario::{Metric, Sample, Scenario};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum GoalStatus {
    /// The metric has neither a goal nor a threshold.
    None,
    Goal,
    /// Only the threshold was met.
    Threshold,
    Missed,
}

pub(crate) fn table(scenarios: &[Scenario]) -> String {
    let mut table = Table::new([
        Left("Workload"),
        Left("Unit"),
        Right("Broker"),
        Left("Baseline"),
        Right("Baseline value"),
        Right("Ratio"),
        Left("Goal"),
        Left("Threshold"),
        Left("Met"),
    ]);
    for metric in metrics(scenarios) {
        let met = match metric.status() {
            GoalStatus::None => "",
            GoalStatus::Goal => "goal",
            GoalStatus::Threshold => "threshold",
            GoalStatus::Missed => "no",
        };
        let cells = [
            metric.label.to_owned(),
            metric.unit.to_owned(),
            abbreviate(metric.median_of(|sample| sample.broker)),
            metric.baseline_label.to_owned(),
            abbreviate(metric.median_of(|sample| sample.baseline)),
            format!("{:.2}", metric.ratio()),
            optional(metric.goal),
            optional(metric.threshold),
            met.to_owned(),
        ];
        table.row(cells);
    }
    table.finish()
}

/// Describes each metric that missed its threshold, or its goal if it has no threshold.
pub(crate) fn missed_goals(scenarios: &[Scenario]) -> Vec<String> {
    metrics(scenarios)
        .filter(|metric| !metric.is_stretch_goal)
        .filter_map(|metric| {
            let required = metric.threshold.or(metric.goal)?;
            required.failure(metric.label, metric.ratio(), &format!("x {}", metric.baseline_label))
        })
        .collect()
}

fn metrics(scenarios: &[Scenario]) -> impl Iterator<Item = &Metric> {
    let metrics = scenarios.iter().flat_map(|scenario| &scenario.metrics);
    metrics.filter(|metric| !metric.samples.is_empty())
}

impl Metric {
    fn median_of(&self, value: impl Fn(&Sample) -> f64) -> f64 {
        median(self.samples.iter().map(value).collect())
    }

    /// Returns the median of the per-round ratios.
    fn ratio(&self) -> f64 {
        self.median_of(|sample| sample.broker / sample.baseline)
    }

    fn status(&self) -> GoalStatus {
        let is_met = |goal: Option<Goal>| goal.map(|goal| goal.is_met(self.ratio()));
        match (is_met(self.goal), is_met(self.threshold)) {
            (None, None) => GoalStatus::None,
            (Some(true), _) => GoalStatus::Goal,
            (_, Some(true)) => GoalStatus::Threshold,
            _ => GoalStatus::Missed,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::durable::scenario::ScenarioName;

    fn scenario(metric: Metric, samples: [(f64, f64); 3]) -> Scenario {
        Scenario {
            name: ScenarioName::Bulk,
            metrics: vec![Metric {
                samples: samples.map(|(broker, baseline)| Sample::new(broker, baseline)).into(),
                ..metric
            }],
            measure: |_, _| unreachable!("samples are preset"),
        }
    }

    #[test]
    fn meeting_threshold_passes() {
        let metric = Metric::new("work", "messages/s", "baseline")
            .goal(Goal::AtLeast(2.5))
            .threshold(Goal::AtLeast(2.0));
        // The median ratio (2.2) differs from the ratio of the medians (3.0).
        let met = scenario(metric.clone(), [(20.0, 10.0), (30.0, 1.0), (44.0, 20.0)]);
        assert!(table(&[met]).ends_with("| 2.20 | at least 2.5 | at least 2 | threshold |\n"));
        let met = scenario(metric.clone(), [(20.0, 10.0), (30.0, 1.0), (44.0, 20.0)]);
        assert!(missed_goals(&[met]).is_empty());
        let low = scenario(metric, [(1.0, 1.0); 3]);
        assert_eq!(missed_goals(&[low]), ["work: expected at least 2 x baseline, measured 1.00"]);
    }

    #[test]
    fn goal_without_threshold_is_required() {
        let metric = Metric::new("work", "us", "baseline").goal(Goal::AtMost(1.0));
        assert!(missed_goals(&[scenario(metric.clone(), [(1.0, 1.0); 3])]).is_empty());
        assert_eq!(missed_goals(&[scenario(metric, [(1.1, 1.0); 3])]).len(), 1);
        let no_goal = Metric::new("work", "us", "baseline");
        assert!(missed_goals(&[scenario(no_goal, [(9.0, 1.0); 3])]).is_empty());
    }
}
