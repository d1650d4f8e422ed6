//! The `status`, `pause` and `resume` commands, which concern the whole broker.

use clap::ValueEnum;
use queen_types::QUEUE_MODE_GROUP;
use serde_json::{Value, json};

use super::activity::{self, INDENT, Overview};
use super::client::Client;
use super::json::elements;
use super::output::{self, confirm, text};
use super::{CliError, CliResult};

/// The most services, and the most topics, that `status` shows.
const ROWS: u16 = 10;

/// The names are those in the `paused` field of `/health`.
#[derive(Clone, Copy, ValueEnum)]
pub(super) enum Switch {
    /// Durable pushes are spooled, and timers do not fire
    Pushes,
    /// Durable pops are rejected
    Pops,
    /// Requests for ephemeral queues are rejected
    Ephemeral,
    /// KV and lock requests are rejected
    Kv,
    /// New timers are rejected
    TimerScheduling,
    /// Due timers stay pending
    TimerFiring,
}

impl Switch {
    fn subject(self) -> &'static str {
        match self {
            Switch::Pushes => "durable pushes",
            Switch::Pops => "durable pops",
            Switch::Ephemeral => "ephemeral queues",
            Switch::Kv => "the key-value store",
            Switch::TimerScheduling => "timer scheduling",
            Switch::TimerFiring => "timer firing",
        }
    }

    fn set(self, client: &Client, is_paused: bool) -> CliResult {
        // On the first two routes, `enabled` refers to maintenance mode.
        let (route, body) = match self {
            Switch::Pushes => ("maintenance", json!({"enabled": is_paused})),
            Switch::Pops => ("maintenance/pop", json!({"enabled": is_paused})),
            Switch::Ephemeral => ("ephemeral", json!({"enabled": !is_paused})),
            Switch::Kv => ("kv-timers", json!({"kvEnabled": !is_paused})),
            Switch::TimerScheduling => ("kv-timers", json!({"timersScheduleEnabled": !is_paused})),
            Switch::TimerFiring => ("kv-timers", json!({"timersFireEnabled": !is_paused})),
        };
        let response: Value = client.post(&format!("system/{route}"), body)?;
        if response["mirrored"] == false {
            output::warn(
                "the switch is not stored in a database, so it applies only to this broker",
            );
        }
        let verb = if is_paused { "Paused" } else { "Resumed" };
        let sentence = format!("{verb} {} for all tenants.", self.subject());
        output::result(&client.options, &response, &sentence)
    }
}

pub(super) fn pause(client: &Client, switches: &[Switch]) -> CliResult {
    let subjects = Vec::from_iter(switches.iter().map(|switch| switch.subject()));
    confirm(&client.options, &format!("pause {} for all tenants", subjects.join(" and ")))?;
    switches.iter().try_for_each(|switch| switch.set(client, true))
}

/// Without `switches`, resumes all that are paused.
pub(super) fn resume(client: &Client, mut switches: Vec<Switch>) -> CliResult {
    if switches.is_empty() {
        let health: Value = client.get("/health")?;
        for name in elements(&health["paused"]) {
            switches.push(Switch::from_str(&text(name), false).map_err(CliError::Failed)?);
        }
    }
    if switches.is_empty() && !client.options.json {
        return output::line("Nothing is paused.");
    }
    switches.iter().try_for_each(|switch| switch.set(client, false))
}

/// Only the health determines the exit code. It needs no token, unlike the rest.
pub(super) fn status(client: &Client) -> CliResult {
    let mut health: Value = client.get("/health")?;
    if !health["status"].is_string() {
        return Err(CliError::Failed("the server is not a broker; check QUEEN_URL".to_owned()));
    }
    if !client.options.json {
        print_health(&health)?;
    }
    match Overview::read(client, None, ROWS) {
        Ok(overview) if client.options.json => overview.add_to(&mut health),
        Ok(overview) => print_overview(&overview)?,
        Err(error) => output::warn(format!("cannot read the attention list: {error}")),
    }
    if client.options.json {
        output::json_value(&health)?;
    }
    match text(&health["status"]).as_str() {
        "healthy" => Ok(()),
        "paused" => Err(CliError::Failed("the broker is paused; run `queen resume`".to_owned())),
        status => Err(CliError::Failed(format!("the broker is {status}"))),
    }
}

fn print_health(health: &Value) -> CliResult {
    let paused = Vec::from_iter(elements(&health["paused"]).iter().map(text));
    output::fields([
        ("Status", text(&health["status"])),
        ("Reason", text(&health["reason"])),
        ("Paused", paused.join(", ")),
        ("Database", text(&health["database"])),
        ("Role", text(&health["role"])),
        ("Spooled messages", text(&health["buffered"])),
        ("Version", text(&health["version"])),
    ])
}

fn print_overview(overview: &Overview) -> CliResult {
    output::line(format!("\n{}", activity::attention_heading(&overview.attention)))?;
    for item in elements(&overview.attention["items"]) {
        output::line(activity::problem(item))?;
        output::line(format!("{INDENT}{}", text(&item["remedy"])))?;
        for command in next_commands(item).unwrap_or_default() {
            output::line(format!("{INDENT}$ queen {command}"))?;
        }
    }
    for listing in overview.listings() {
        output::line(listing.section(listing.rows().len(), usize::MAX).join("\n"))?;
    }
    Ok(())
}

/// The commands that show more about an item of the attention list, or remedy it.
fn next_commands(item: &Value) -> Option<Vec<String>> {
    let command = match item["kind"].as_str()? {
        "paused" => return Some(vec!["resume".to_owned()]),
        "no_workers" | "failing_service" | "service_timeouts" | "overloaded_service" => "services",
        "lost_messages" => "members",
        "failing_group" => "queue show",
        _ if item["class"] == "ephemeral" => "queue show -e",
        _ if item["group"].is_string() => "group show",
        "dead_letters" => "dlq list",
        "late_timers" => "timer list",
        _ => "queue show",
    };
    let group =
        item["group"].as_str().filter(|&it| command == "group show" && it != QUEUE_MODE_GROUP);
    let names = [Some(item["queue"].as_str()?), group].into_iter().flatten();
    // Without the separator, such a name would be parsed as an option.
    let separator = if names.clone().any(|name| name.starts_with('-')) { " --" } else { "" };
    let arguments = Vec::from_iter(names.map(quote)).join(" ");
    let mut commands = vec![command];
    if item["kind"] == "stuck_group" {
        commands.extend(["group retry", "group skip"]);
    }
    Some(commands.iter().map(|command| format!("{command}{separator} {arguments}")).collect())
}

/// Quotes a name, so that a command is safe to paste into a POSIX shell.
fn quote(name: &str) -> String {
    if name.chars().all(|char| char.is_ascii_alphanumeric() || "._-/:".contains(char)) {
        return name.to_owned();
    }
    format!("'{}'", output::printable(name).replace('\'', r"'\''"))
}
