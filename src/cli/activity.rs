//! Reads and formats the broker's activity snapshot: the attention list, and the queues with their
//! rates. `top`, `status` and `queue` use it, and the dashboard reads the same routes.

use std::thread;
use std::time::{Duration, Instant};

use clap::ValueEnum;
use console::{measure_text_width, truncate_str};
use serde_json::Value;

use super::CliResult;
use super::admin::elements;
use super::client::{Client, escape};
use super::output::{self, text};

/// The most queues that the broker ranks.
pub(super) const QUEUES_MAX: u16 = 1_000;
/// Aligns continuation lines with the text after an item's severity.
pub(super) const INDENT: &str = "          ";
const FIRST_SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(3);
const FIRST_SNAPSHOT_POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, PartialEq, ValueEnum)]
pub(super) enum Sort {
    Rate,
    Depth,
    Lag,
    Consumers,
    DeadLetters,
    Fill,
    Name,
}

impl Sort {
    /// The value of the `sort` parameter. Except for `rate` and `name`, it is also a field's name.
    fn parameter(self) -> &'static str {
        match self {
            Sort::Rate => "rate",
            Sort::Depth => "depth",
            Sort::Lag => "lag",
            Sort::Consumers => "consumers",
            Sort::DeadLetters => "deadLetters",
            Sort::Fill => "fill",
            Sort::Name => "name",
        }
    }
}

/// Selects queues from the snapshot.
pub(super) struct Selection<'a> {
    /// Both classes if `None`.
    pub class: Option<&'a str>,
    pub sort: Sort,
    pub search: Option<&'a str>,
    pub limit: u16,
}

/// The class that `--ephemeral` selects.
pub(super) fn class(client: &Client) -> &'static str {
    if client.options.ephemeral { "ephemeral" } else { "durable" }
}

/// Reads a route of the snapshot. A broker that has just started has none, so this waits for it.
fn read(client: &Client, path: &str) -> CliResult<Value> {
    let deadline = Instant::now() + FIRST_SNAPSHOT_TIMEOUT;
    loop {
        let response: Value = client.get(path)?;
        if !response["sampledAt"].is_null() || Instant::now() >= deadline {
            return Ok(response);
        }
        thread::sleep(FIRST_SNAPSHOT_POLL_INTERVAL);
    }
}

pub(super) fn attention(client: &Client) -> CliResult<Value> {
    read(client, "activity/attention")
}

pub(super) fn queues(client: &Client, selection: &Selection<'_>) -> CliResult<Value> {
    let Selection { class, sort, search, limit } = selection;
    let mut path = format!("activity/queues?sort={}&limit={limit}", sort.parameter());
    for (name, value) in [("class", class), ("search", search)] {
        path.extend(value.map(|value| format!("&{name}={}", escape(value))));
    }
    read(client, &path)
}

/// Returns a queue's row, or null if it is unavailable.
pub(super) fn queue(client: &Client, name: &str) -> Value {
    let path = format!("activity/queues?class={}&queue={}", class(client), escape(name));
    read(client, &path).unwrap_or_default()["queues"][0].clone()
}

/// The heading of the attention list, which also covers the cases without items.
pub(super) fn attention_heading(attention: &Value) -> &'static str {
    if !elements(&attention["items"]).is_empty() {
        "Needs attention:"
    } else if attention["sampledAt"].is_null() {
        "Statistics are still loading."
    } else {
        "Nothing needs attention."
    }
}

/// Describes an item of the attention list in one line.
pub(super) fn problem(item: &Value) -> String {
    let mut line = format!("{:<8}  ", text(&item["severity"]));
    if item["queue"].is_string() {
        line += &format!("{} ({}): ", text(&item["queue"]), text(&item["class"]));
    }
    line += &text(&item["cause"]);
    if let Some(more @ 1..) = item["more"].as_u64() {
        line += &format!(" ({more} more like this)");
    }
    line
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

#[derive(Clone, Copy)]
struct QueueColumn {
    heading: &'static str,
    field: &'static str,
    format: fn(&Value) -> String,
}

/// Ordered by importance, because a narrow terminal omits the last ones.
const QUEUE_COLUMNS: [QueueColumn; 11] = [
    QueueColumn { heading: "CLASS", field: "class", format: text },
    QueueColumn { heading: "DEPTH", field: "depth", format: text },
    QueueColumn { heading: "IN/S", field: "pushedPerSecond", format: decimal },
    QueueColumn { heading: "OUT/S", field: "poppedPerSecond", format: decimal },
    QueueColumn { heading: "CONSUMERS", field: "consumers", format: text },
    QueueColumn { heading: "LAG", field: "lag", format: text },
    QueueColumn { heading: "FILL", field: "fill", format: percent },
    QueueColumn { heading: "DEAD", field: "deadLetters", format: text },
    QueueColumn { heading: "REJECTED/S", field: "rejectedPerSecond", format: decimal },
    QueueColumn { heading: "DROPPED/S", field: "droppedPerSecond", format: decimal },
    QueueColumn { heading: "WAIT (MS)", field: "waitMs", format: decimal },
];

/// Removes the middle of a name that exceeds `width`, because related names differ at their end.
fn shorten(name: &str, width: usize) -> String {
    let kept = name.char_indices().rev().take(width / 3).last();
    let end = kept.map_or("", |(index, _)| &name[index..]);
    truncate_str(name, width, &format!("...{end}")).into_owned()
}

/// Formats queues as a table. To fit `width`, it shortens long names and omits columns other than
/// the sort key.
pub(super) fn queue_table(queues: &[Value], sort: Sort, width: usize) -> String {
    let mut columns = QUEUE_COLUMNS.to_vec();
    loop {
        let headings = columns.iter().map(|column| column.heading);
        let rows = queues.iter().map(|queue| {
            let name = shorten(&text(&queue["queue"]), width / 3);
            let cells = columns.iter().map(|column| (column.format)(&queue[column.field]));
            Vec::from_iter([name].into_iter().chain(cells))
        });
        let table = output::table(&Vec::from_iter(["QUEUE"].into_iter().chain(headings)), rows);
        let is_too_wide = table.lines().any(|line| measure_text_width(line) > width);
        match columns.iter().rposition(|column| column.field != sort.parameter()) {
            Some(last) if is_too_wide => _ = columns.remove(last),
            _ => return table,
        }
    }
}

/// Describes the queues that a table of `shown` rows from `listing` omits.
pub(super) fn omitted(listing: &Value, shown: usize) -> Vec<String> {
    let mut lines = Vec::new();
    if listing["sampledAt"].is_null() {
        lines.push("Statistics are still loading, so queues may be missing.".to_owned());
    }
    let inboxes = &listing["inboxes"];
    if let Some(count @ 1..) = inboxes["count"].as_u64() {
        lines.push(format!(
            "Inboxes: {count}, with depth {}, {} in/s and {} out/s.",
            text(&inboxes["depth"]),
            decimal(&inboxes["pushedPerSecond"]),
            decimal(&inboxes["poppedPerSecond"]),
        ));
    }
    let unreachable = Vec::from_iter(elements(&listing["unreachable"]).iter().map(text));
    if !unreachable.is_empty() {
        lines.push(format!(
            "Missing the queues of unreachable brokers: {}.",
            unreachable.join(", ")
        ));
    }
    let total = listing["total"].as_u64().unwrap_or(0);
    if total > shown as u64 {
        lines.push(format!("Showing {shown} of {}.", output::count(total, "queue")));
    }
    lines
}
