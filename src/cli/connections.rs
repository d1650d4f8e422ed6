//! `queen connections`: lists and closes the sessions of clients.

use clap::Subcommand;
use serde_json::Value;

use super::CliResult;
use super::client::{Client, PAGE_ROWS, escape};
use super::json::elements;
use super::output::{self, text};

/// A cell names this many services or topics.
const NAMES_MAX: usize = 3;

#[derive(Subcommand)]
pub(super) enum ConnectionsCommand {
    /// List the sessions on all brokers, oldest first
    List {
        /// List only those with this in their address, subject, name, library, services or topics
        #[arg(long)]
        search: Option<String>,
    },
    /// Close a session. The client libraries then reconnect
    Close {
        /// The id that `queen connections list` prints
        id: String,
    },
}

pub(super) fn run(client: &Client, command: Option<ConnectionsCommand>) -> CliResult {
    match command {
        None => list(client, ""),
        Some(ConnectionsCommand::List { search }) => list(client, &search.unwrap_or_default()),
        Some(ConnectionsCommand::Close { id }) => {
            let result = client.delete(&format!("activity/connections/{}", escape(&id)))?;
            output::result(&client.options, &result, &format!("Closed the connection {id}."))
        }
    }
}

fn list(client: &Client, search: &str) -> CliResult {
    let path = format!("activity/connections?limit={PAGE_ROWS}&search={}", escape(search));
    let mut connections = Vec::new();
    let mut after = String::new();
    loop {
        let page: Value = client.get(&format!("{path}&after={}", escape(&after)))?;
        for broker in elements(&page["unreachable"]) {
            output::warn(format!(
                "broker {} does not respond; its sessions are missing",
                text(broker)
            ));
        }
        connections.extend_from_slice(elements(&page["connections"]));
        match page["next"].as_str() {
            Some(next) => after = next.to_owned(),
            None => break,
        }
    }
    if client.options.json {
        return connections.iter().try_for_each(output::json_value);
    }
    let headings = [
        "ID",
        "NAME",
        "ADDRESS",
        "SUBJECT",
        "LIBRARY",
        "AGE",
        "SERVES",
        "SUBSCRIBES",
        "CALLS",
        "UNSENT BYTES",
    ];
    output::line(output::table(&headings, connections.iter().map(row)))
}

fn row(connection: &Value) -> Vec<String> {
    let field = |name: &str| text(&connection[name]);
    let version = connection["version"].as_str().map(|version| format!(" {version}"));
    vec![
        field("id"),
        field("name"),
        field("address"),
        field("subject"),
        field("library") + &version.unwrap_or_default(),
        output::seconds((connection["ageMs"].as_u64().unwrap_or(0) / 1_000) as f64),
        names(&connection["serves"]),
        names(&connection["subscribes"]),
        field("calls"),
        field("unsentBytes"),
    ]
}

fn names(names: &Value) -> String {
    let names = elements(names);
    let shown = Vec::from_iter(names.iter().take(NAMES_MAX).map(text)).join(", ");
    match names.len() {
        0 => text(&Value::Null),
        1..=NAMES_MAX => shown,
        _ => format!("{shown}, ..."),
    }
}
