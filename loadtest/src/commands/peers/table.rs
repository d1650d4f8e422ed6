//! Formats the comparison with Redis and NATS and checks it against its goals.

use queen_loadtest::report::Column::{Left, Right};
use queen_loadtest::report::{Table, abbreviate, median, percent};
use serde_json::{Value, json};

use super::comparison::{Spin, System};
use super::rows::{Entry, RatioGoal, Row};

pub(crate) fn table(rows: &[Row], polling_us: u32) -> String {
    let mut table = Table::new([
        Left("Workload"),
        Left("Metric"),
        Right("`QUEEN_SPIN_US`"),
        Right("Broker"),
        Right("NATS"),
        Right("Redis"),
        Left("Broker : peer"),
        Left("Goal"),
        Left("Met"),
        Left("Generator idle"),
    ]);
    for line in lines(rows) {
        let setting = match line.spin {
            Spin::Off => "0".to_owned(),
            Spin::Polling => polling_us.to_string(),
            Spin::Default => "default".to_owned(),
        };
        let cells = [
            line.row.label.clone(),
            line.name().to_owned(),
            setting,
            line.values(|system| matches!(system, System::Broker(_))),
            line.values(|system| matches!(system, System::Nats | System::JetStream)),
            line.values(|system| system == System::Redis),
            line.ratios(),
            joined(line.goals().map(|(peer, goal)| describe_goal(peer, goal))),
            joined(
                line.goals().map(|(peer, goal)| goal.goal.met_label(line.ratio(peer)).to_owned()),
            ),
            // Idle time applies to the whole run, so show it once.
            match line.value_index {
                0 => line.idle(),
                _ => String::new(),
            },
        ];
        table.row(cells);
    }
    table.finish()
}

/// Returns one JSON object per table line and peer.
pub(crate) fn records(rows: &[Row]) -> Vec<Value> {
    let mut records = Vec::new();
    for line in lines(rows) {
        for peer in line.peers() {
            let goal = line.goals().find(|(entry, _)| std::ptr::eq(*entry, peer));
            let goal = goal.map(|(_, goal)| goal.goal);
            let ratio = line.ratio(peer);
            records.push(json!({
                "workload": line.row.label,
                "metric": line.name(),
                "spin": format!("{:?}", line.spin),
                "peer": name(peer),
                "queen": median(line.per_round(line.best())),
                "other": median(line.per_round(peer)),
                "ratio": ratio,
                "goal": goal.map(|goal| goal.to_string()),
            }));
        }
    }
    records
}

pub(crate) fn missed_goals(rows: &[Row]) -> Vec<String> {
    let mut missed_goals = Vec::new();
    for line in lines(rows) {
        for (peer, goal) in line.goals() {
            let label = format!("{}, {}", line.row.label, line.name());
            let unit = format!("x {}", name(peer));
            missed_goals.extend(goal.goal.failure(&label, line.ratio(peer), &unit));
        }
    }
    missed_goals
}

/// A table line: one value of a row at one busy-poll setting.
#[derive(Clone, Copy)]
struct Line<'a> {
    row: &'a Row,
    value_index: usize,
    spin: Spin,
}

fn lines(rows: &[Row]) -> impl Iterator<Item = Line<'_>> {
    rows.iter().flat_map(|row| {
        let values = 0..row.metric.names().len();
        values.flat_map(move |value_index| {
            let line = move |&spin| Line { row, value_index, spin };
            row.spins.iter().map(line)
        })
    })
}

impl<'a> Line<'a> {
    fn name(&self) -> &'static str {
        self.row.metric.names()[self.value_index]
    }

    /// Returns the peers, and the broker entries with this line's busy-poll setting.
    fn entries(&self) -> impl Iterator<Item = &'a Entry> + use<'a> {
        let spin = self.spin;
        let entries = self.row.entries.iter();
        entries.filter(move |entry| match entry.system {
            System::Broker(setting) => setting == spin,
            System::Redis | System::Nats | System::JetStream => true,
        })
    }

    fn peers(&self) -> impl Iterator<Item = &'a Entry> + use<'a> {
        let is_peer = |entry: &&Entry| !matches!(entry.system, System::Broker(_));
        self.entries().filter(is_peer)
    }

    fn per_round(&self, entry: &Entry) -> Vec<f64> {
        let samples = entry.samples.iter();
        samples.map(|outcome| outcome.values[self.value_index]).collect()
    }

    /// Returns the broker variant with the best median.
    fn best(&self) -> &'a Entry {
        let better = |left: &&Entry, right: &&Entry| {
            let left = median(self.per_round(left));
            let right = median(self.per_round(right));
            if self.row.metric.is_rate() { left.total_cmp(&right) } else { right.total_cmp(&left) }
        };
        let is_broker = |entry: &&Entry| entry.system == System::Broker(self.spin);
        let brokers = self.entries().filter(is_broker);
        brokers.max_by(better).expect("every row has a broker entry")
    }

    /// Returns the median of the per-round ratios.
    fn ratio(&self, peer: &Entry) -> f64 {
        let pairs = self.per_round(self.best()).into_iter().zip(self.per_round(peer));
        median(pairs.map(|(broker, peer)| broker / peer).collect())
    }

    fn values(&self, is_shown: impl Fn(System) -> bool) -> String {
        let shown = self.entries().filter(|entry| is_shown(entry.system));
        joined(
            shown.map(|entry| {
                with_variant(&abbreviate(median(self.per_round(entry))), entry.variant)
            }),
        )
    }

    fn ratios(&self) -> String {
        joined(self.peers().map(|peer| format!("{:.2} {}", self.ratio(peer), name(peer))))
    }

    fn goals(&self) -> impl Iterator<Item = (&'a Entry, &'a RatioGoal)> + use<'a> {
        let key = (self.value_index, self.spin);
        self.peers().flat_map(move |peer| {
            let goals = peer.goals.iter();
            goals
                .filter(move |goal| (goal.value_index, goal.spin) == key)
                .map(move |goal| (peer, goal))
        })
    }

    fn idle(&self) -> String {
        joined(self.entries().filter_map(|entry| {
            let samples = entry.samples.iter();
            let shares: Vec<f64> = samples.filter_map(|outcome| outcome.idle_fraction).collect();
            let share = (!shares.is_empty()).then(|| median(shares))?;
            Some(format!("{} {}", percent(share), name(entry)))
        }))
    }
}

fn describe_goal(peer: &Entry, goal: &RatioGoal) -> String {
    format!("{} x {}", goal.goal, name(peer))
}

fn name(entry: &Entry) -> String {
    let system = match entry.system {
        System::Broker(_) => "broker",
        System::Redis => "Redis",
        System::Nats => "NATS",
        System::JetStream => "JetStream",
    };
    with_variant(system, entry.variant)
}

fn with_variant(text: &str, variant: &str) -> String {
    if variant.is_empty() {
        return text.to_owned();
    }
    format!("{text} {variant}")
}

fn joined(parts: impl Iterator<Item = String>) -> String {
    parts.collect::<Vec<String>>().join("; ")
}

#[cfg(test)]
mod tests {
    use queen_loadtest::report::Goal;

    use super::*;
    use crate::commands::peers::rows::{Method, Metric, RowName, Sample};

    fn entry(system: System, variant: &'static str, values: [f64; 2]) -> Entry {
        let outcome = |value| Sample { values: vec![value], idle_fraction: Some(0.5) };
        Entry { samples: values.map(outcome).into(), ..Entry::new(system, variant, Method::Park) }
    }

    fn row(goal: Goal, spin: Spin) -> Row {
        let polling = System::Broker(Spin::Polling);
        let default = System::Broker(Spin::Default);
        Row {
            name: RowName::Pop1,
            label: "work".to_owned(),
            metric: Metric::Rate(1),
            spins: &[Spin::Polling, Spin::Default],
            entries: vec![
                entry(polling, "slow", [2.0, 2.0]),
                entry(default, "slow", [1.0, 1.0]),
                entry(polling, "fast", [30e3, 20e3]),
                entry(default, "fast", [9e3, 9e3]),
                entry(System::Nats, "", [10e3, 10e3]).goal_for(0, spin, goal),
            ],
        }
    }

    #[test]
    fn goal_uses_median_ratio_of_best_variant() {
        assert!(missed_goals(&[row(Goal::AtLeast(2.5), Spin::Polling)]).is_empty());
        assert_eq!(
            missed_goals(&[row(Goal::AtLeast(2.6), Spin::Polling)]),
            ["work, round trips/s: expected at least 2.6 x NATS, measured 2.50"]
        );
        assert!(missed_goals(&[row(Goal::AtMost(0.9), Spin::Default)]).is_empty());
    }

    #[test]
    fn goal_is_shown_for_its_spin_setting() {
        let text = table(&[row(Goal::AtLeast(3.0), Spin::Polling)], 700);
        let lines: Vec<&str> = text.lines().skip(2).collect();
        assert_eq!(lines.len(), 2);
        assert!(lines[0].starts_with(
            "| work | round trips/s | 700 | 2 slow; 25 k fast | 10 k |  | 2.50 NATS | \
             at least 3 x NATS | no |"
        ));
        assert!(lines[1].contains("| default | 1 slow; 9000 fast | 10 k |  | 0.90 NATS |  |  |"));
    }
}
