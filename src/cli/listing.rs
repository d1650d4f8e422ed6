//! Formats the rows of the activity routes as tables that fit a terminal.

use console::{measure_text_width, truncate_str};
use serde_json::Value;

use super::json::elements;
use super::output::{self, text};

/// A heading, the JSON pointer of the value in each row, and its format.
type Column = (&'static str, &'static str, fn(&Value) -> String);

/// How the response of one route is shown.
pub(super) struct Layout {
    /// What a row describes.
    noun: &'static str,
    /// The field of the response that has the rows.
    rows_field: &'static str,
    /// The name, and then the others by importance, because a narrow terminal omits the last ones.
    columns: &'static [Column],
    /// What is missing if the broker has no room for further statistics.
    when_capped: &'static str,
}

pub(super) const SERVICES: Layout = Layout {
    noun: "service",
    rows_field: "services",
    when_capped: "the calls of further services count under *",
    columns: &[
        ("SERVICE", "/service", text),
        ("CALLS/S", "/callsPerSecond", decimal),
        ("FAILURES/S", "/failuresPerSecond", decimal),
        ("APP ERRORS", "", application_errors),
        ("CANCELLED/S", "/cancelledPerSecond", decimal),
        ("WORKERS", "/workers", text),
        ("SLOTS", "", slots),
        ("WAIT P99", "/waitMs/p99", milliseconds),
        ("HANDLER P99", "/handlerMs/p99", milliseconds),
        ("LAST ERROR", "/lastError/code", text),
        ("WAITING", "/waiting", text),
    ],
};

pub(super) const WORKERS: Layout = Layout {
    noun: "worker",
    rows_field: "workerList",
    when_capped: "further workers are missing",
    columns: &[
        ("WORKER", "/id", text),
        ("CLIENT", "/client", text),
        ("STATE", "/avoided", worker_state),
        ("CALLS/S", "/callsPerSecond", decimal),
        ("FAILURES/S", "/failuresPerSecond", decimal),
        ("APP ERRORS", "", application_errors),
        ("CANCELLED/S", "/cancelledPerSecond", decimal),
        ("SLOTS", "", slots),
        ("HANDLER MEAN", "/handlerMeanMs", milliseconds),
        ("SUBJECT", "/subject", text),
        ("LABEL", "/label", text),
    ],
};

pub(super) const TOPICS: Layout = Layout {
    noun: "topic",
    rows_field: "queues",
    when_capped: "further topics are missing",
    columns: &[
        ("TOPIC", "/queue", text),
        ("SUBSCRIBERS", "/subscribers", text),
        ("PUBLISHED/S", "/publishedPerSecond", decimal),
        ("LOST/S", "/lostPerSecond", decimal),
        ("DELIVERED/S", "/deliveredPerSecond", decimal),
        ("GAPS/S", "/gapsPerSecond", decimal),
    ],
};

pub(super) const QUEUES: Layout = Layout {
    noun: "queue",
    rows_field: "queues",
    when_capped: "only `queen queue list [PREFIX]` has all durable queues",
    columns: &[
        ("QUEUE", "/queue", text),
        ("CLASS", "/class", text),
        ("PENDING", "/lag", text),
        ("PUSHED/S", "/pushedPerSecond", decimal),
        ("POPPED/S", "/poppedPerSecond", decimal),
        ("CONSUMERS", "/consumers", text),
        ("FILL", "/fill", percent),
        ("DEAD LETTERS", "/deadLetters", text),
        ("REJECTED/S", "/rejectedPerSecond", decimal),
        ("DROPPED/S", "/droppedPerSecond", decimal),
        ("MEAN WAIT", "/waitMs", milliseconds),
        ("STORED", "/depth", text),
    ],
};

/// A response with ranked rows.
pub(super) struct Listing {
    pub layout: &'static Layout,
    /// The `sort` parameter of the request.
    pub sort: &'static str,
    pub response: Value,
}

impl Listing {
    pub(super) fn rows(&self) -> &[Value] {
        elements(&self.response[self.layout.rows_field])
    }

    /// Formats the first `shown` rows. To fit `width`, it shortens long names and omits columns
    /// other than the sort key.
    pub(super) fn table(&self, shown: usize, width: usize) -> String {
        let mut columns = self.layout.columns.to_vec();
        loop {
            let rows = self.rows()[..shown].iter().map(|row| {
                let mut cells = Vec::from_iter(columns.iter().map(|(heading, pointer, format)| {
                    let uncounted =
                        output::uncounted_cell(heading).filter(|_| row["partial"] == true);
                    uncounted
                        .unwrap_or_else(|| format(row.pointer(pointer).unwrap_or(&Value::Null)))
                }));
                cells[0] = shorten(&cells[0], width / 3);
                cells
            });
            let table = output::table(&Vec::from_iter(columns.iter().map(|column| column.0)), rows);
            let is_too_wide = table.lines().any(|line| measure_text_width(line) > width);
            let is_optional = |column: &Column| column.1.strip_prefix('/') != Some(self.sort);
            match columns.iter().rposition(is_optional) {
                Some(last @ 1..) if is_too_wide => _ = columns.remove(last),
                _ => return table,
            }
        }
    }

    /// Whether the broker has no room for the statistics of further names.
    pub(super) fn is_capped(&self) -> bool {
        self.response["capped"] == true
    }

    /// Describes what a table of `shown` rows omits.
    pub(super) fn omitted(&self, shown: usize) -> Vec<String> {
        let (response, noun) = (&self.response, self.layout.noun);
        let mut lines = Vec::new();
        if response["durableUnavailable"] == true {
            lines.push("Durable queues are missing, because they cannot be read now.".to_owned());
        } else if response["sampledAt"].is_null() {
            lines.push(format!("Statistics are still loading, so {noun}s may be missing."));
        }
        let inboxes = &response["inboxes"];
        if let Some(count @ 1..) = inboxes["count"].as_u64() {
            lines.push(format!(
                "Inboxes: {count}, with {} pending, {} pushed/s and {} popped/s.",
                text(&inboxes["depth"]),
                decimal(&inboxes["pushedPerSecond"]),
                decimal(&inboxes["poppedPerSecond"]),
            ));
        }
        let unreachable = Vec::from_iter(elements(&response["unreachable"]).iter().map(text));
        if !unreachable.is_empty() {
            let brokers = unreachable.join(", ");
            lines.push(format!("Missing the {noun}s of unreachable brokers: {brokers}."));
        }
        let total = response["total"].as_u64().unwrap_or(0);
        if total > shown as u64 {
            let bound = if self.is_capped() { "at least " } else { "" };
            lines.push(format!("Showing {shown} of {bound}{}.", output::count(total, noun)));
        }
        if self.is_capped() {
            lines.push(format!("Statistics are capped: {}.", self.layout.when_capped));
        }
        lines
    }

    /// An empty line, the table of `shown` rows, and what that omits.
    pub(super) fn section(&self, shown: usize, width: usize) -> Vec<String> {
        let mut lines = vec![String::new()];
        lines.extend(self.table(shown, width).lines().map(str::to_owned));
        lines.extend(self.omitted(shown));
        lines
    }

    /// The most lines that a section has besides its rows.
    pub(super) fn other_lines(&self) -> usize {
        2 + self.omitted(0).len()
    }
}

/// Removes the middle of a name that exceeds `width`, because related names differ at their end.
fn shorten(name: &str, width: usize) -> String {
    let kept = name.char_indices().rev().take(width / 3).last();
    let end = kept.map_or("", |(index, _)| &name[index..]);
    truncate_str(name, width, &format!("...{end}")).into_owned()
}

/// Formats a rate or a mean, with a decimal place only if it is small.
pub(super) fn decimal(value: &Value) -> String {
    match value.as_f64() {
        None => "-".to_owned(),
        Some(number) if number > 0.0 && number < 10.0 => format!("{:.1}", number.max(0.1)),
        Some(number) => format!("{number:.0}"),
    }
}

pub(super) fn percent(fraction: &Value) -> String {
    fraction.as_f64().map_or("-".to_owned(), |fraction| format!("{:.0}%", fraction * 100.0))
}

/// Formats a number of milliseconds with a unit, such as `58µs`, `12ms` or `2.9s`.
pub(super) fn milliseconds(value: &Value) -> String {
    match value.as_f64() {
        None => "-".to_owned(),
        Some(ms) if ms > 0.0 && ms < 0.9995 => format!("{:.0}µs", ms * 1_000.0),
        Some(ms) if ms < 999.5 => decimal(value) + "ms",
        Some(ms) => decimal(&Value::from(ms / 1_000.0)) + "s",
    }
}

/// The slots of a service or worker that are in use, and their total.
pub(super) fn slots(row: &Value) -> String {
    format!("{}/{}", text(&row["running"]), text(&row["slots"]))
}

/// Their share of the recent calls of a service or worker.
pub(super) fn application_errors(row: &Value) -> String {
    let rates = row["applicationErrorsPerSecond"].as_f64().zip(row["callsPerSecond"].as_f64());
    percent(&rates.filter(|(_, calls)| *calls > 0.0).map(|(errors, calls)| errors / calls).into())
}

fn worker_state(is_avoided: &Value) -> String {
    if *is_avoided == true { "avoided after failures" } else { "normal" }.to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_have_a_unit() {
        for (ms, expected) in
            [(0.058, "58µs"), (1.42, "1.4ms"), (12.3, "12ms"), (999.7, "1.0s"), (2_940.0, "2.9s")]
        {
            assert_eq!(milliseconds(&Value::from(ms)), expected);
        }
        assert_eq!(milliseconds(&Value::Null), "-");
    }
}
