//! Reads the broker's activity snapshot: the attention list, and the services, topics and queues
//! with their rates. The dashboard reads the same routes.

use std::thread;
use std::time::{Duration, Instant};

use clap::ValueEnum;
use serde_json::Value;

use super::CliResult;
use super::client::{Client, escape};
use super::json::elements;
use super::listing::{Layout, Listing, QUEUES, SERVICES, TOPICS};
use super::output::text;

/// The most rows that the broker ranks.
pub(super) const ROWS_MAX: u16 = 1_000;
/// Aligns continuation lines with the text after an item's severity.
pub(super) const INDENT: &str = "          ";
const FIRST_SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(3);
const FIRST_SNAPSHOT_POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, PartialEq, ValueEnum)]
pub(super) enum Sort {
    Rate,
    Pending,
    Stored,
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
            Sort::Pending => "lag",
            Sort::Stored => "depth",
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
        let is_loading = response["sampledAt"].is_null() && response["durableUnavailable"] != true;
        if !is_loading || Instant::now() >= deadline {
            return Ok(response);
        }
        #[expect(clippy::disallowed_methods, reason = "polls for the first snapshot")]
        thread::sleep(FIRST_SNAPSHOT_POLL_INTERVAL);
    }
}

/// The part of the snapshot that both `status` and `top` show.
pub(super) struct Overview {
    pub attention: Value,
    services: Listing,
    topics: Listing,
}

impl Overview {
    /// `search` and `limit` apply to the services and the topics.
    pub(super) fn read(client: &Client, search: Option<&str>, limit: u16) -> CliResult<Overview> {
        Ok(Overview {
            attention: read(client, "activity/attention")?,
            services: services(client, search, limit)?,
            topics: topics(client, search, limit)?,
        })
    }

    /// The services and the topics, if there are any.
    pub(super) fn listings(&self) -> impl Iterator<Item = &Listing> {
        [&self.services, &self.topics].into_iter().filter(|listing| !listing.rows().is_empty())
    }

    /// Adds the fields for `--json`.
    pub(super) fn add_to(&self, object: &mut Value) {
        object["attention"] = self.attention["items"].clone();
        object["services"] = self.services.rows().into();
        object["topics"] = self.topics.rows().into();
    }
}

fn list(
    client: &Client,
    layout: &'static Layout,
    sort: &'static str,
    mut path: String,
    search: Option<&str>,
) -> CliResult<Listing> {
    path += &format!("&sort={sort}");
    path.extend(search.map(|search| format!("&search={}", escape(search))));
    Ok(Listing { layout, sort, response: read(client, &path)? })
}

/// Those with the most failures come first, and then the busiest.
pub(super) fn services(client: &Client, search: Option<&str>, limit: u16) -> CliResult<Listing> {
    list(client, &SERVICES, "failures", format!("activity/services?limit={limit}"), search)
}

/// Has at most one row, which includes the workers.
pub(super) fn service(client: &Client, name: &str) -> CliResult<Listing> {
    list(client, &SERVICES, "name", format!("activity/services?service={}", escape(name)), None)
}

pub(super) fn topics(client: &Client, search: Option<&str>, limit: u16) -> CliResult<Listing> {
    let mut topics =
        list(client, &TOPICS, "rate", format!("activity/topics?limit={limit}"), search)?;
    // The rows include the inboxes, so their summary would repeat them.
    topics.response["inboxes"].take();
    Ok(topics)
}

pub(super) fn queues(client: &Client, selection: &Selection<'_>) -> CliResult<Listing> {
    let mut path = format!("activity/queues?limit={}", selection.limit);
    path.extend(selection.class.map(|class| format!("&class={class}")));
    list(client, &QUEUES, selection.sort.parameter(), path, selection.search)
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
