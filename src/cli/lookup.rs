//! Checks the names that a command was given, because the broker creates a misspelt queue or group
//! on first use, and ignores the tenant if tenancy is off or a proxy sets it.

use std::time::Duration;

use serde_json::Value;

use super::args::Options;
use super::client::{Client, escape};
use super::json::elements;
use super::output::group_label;
use super::{CliError, CliResult, activity};
use queen_types::{TenantId, closest_name};

/// A hint is optional, so a slow database must not delay the command for long.
const HINT_TIMEOUT: Duration = Duration::from_secs(3);

/// Moves the first broker that responds to the front of the list.
pub(super) fn prefer_reachable_broker(options: &mut Options) {
    let mut urls = options.urls();
    let responds = |url: &&str| {
        let options = Options { url: (*url).to_owned(), ..options.clone() };
        Client::with_timeout(options, HINT_TIMEOUT).get::<Value>("/livez").is_ok()
    };
    if urls.len() > 1
        && let Some(index) = urls.iter().position(responds)
    {
        urls.swap(0, index);
        options.url = urls.join(",");
    }
}

/// Returns the queue's row of the listing, if the queue exists.
pub(super) fn ephemeral_queue(client: &Client, queue: &str) -> CliResult<Option<Value>> {
    let page: Value = client.get(&format!("ephemeral/queues?limit=1&prefix={}", escape(queue)))?;
    Ok(page["queues"].get(0).filter(|row| row["queue"] == queue).cloned())
}

fn has_durable_queue(client: &Client, queue: &str) -> CliResult<bool> {
    let page: Value = client.get(&format!("resources/queues?limit=1&prefix={}", escape(queue)))?;
    Ok(page["queues"][0]["name"] == queue)
}

/// Whether `queue` is known to exist only in the class that the command does not use.
pub(super) fn is_only_in_other_class(options: &Options, queue: &str, is_ephemeral: bool) -> bool {
    let client = Client::with_timeout(options.clone(), HINT_TIMEOUT);
    // This order avoids a database query if the command uses the right class.
    ephemeral_queue(&client, queue).is_ok_and(|row| row.is_some() != is_ephemeral)
        && has_durable_queue(&client, queue).unwrap_or(false) == is_ephemeral
}

/// Whether `name` is known to have workers or recent calls.
pub(super) fn is_service(options: Options, name: &str) -> bool {
    let client = Client::with_timeout(options, HINT_TIMEOUT);
    let is_worker = |member: &Value| member["kind"] != "subscriber";
    // The snapshot lacks a worker that has just started, and a scoped token cannot list members.
    let page = client.get::<Value>(&format!("ephemeral/queues/{}/members", escape(name)));
    page.is_ok_and(|page| elements(&page["members"]).iter().any(is_worker))
        || activity::service(&client, name).is_ok_and(|found| !found.rows().is_empty())
}

pub(super) fn require_durable_queue(client: &Client, queue: &str) -> CliResult {
    if has_durable_queue(client, queue)? {
        return Ok(());
    }
    Err(CliError::NotFound(format!("no durable queue {queue}; see `queen queue list`")))
}

pub(super) fn require_group(client: &Client, queue: &str, group: &str) -> CliResult {
    // One page holds more groups than a queue may have.
    let page: Value = client.get(&format!("consumer-groups?queue={}", escape(queue)))?;
    let names = elements(&page).iter().filter_map(|row| row["name"].as_str());
    if names.clone().any(|name| name == group) {
        return Ok(());
    }
    let remedy = match closest_name(group, names) {
        Some(name) => format!("did you mean {name}? To create it, add --create"),
        None => "to create it, add --create".to_owned(),
    };
    let label = group_label(group.to_owned());
    Err(CliError::NotFound(format!("{queue} has no group {label}; {remedy}")))
}

/// Fails if the broker would ignore the tenant, so that the command could act on another
/// tenant's data. Only then does a request with a malformed tenant header succeed.
pub(super) fn require_tenancy(options: &Options) -> CliResult {
    let Some(tenant) = &options.tenant else {
        return Ok(());
    };
    if TenantId::parse(tenant) == Some(TenantId::DEFAULT) {
        return Ok(());
    }
    let probe = Client::new(Options { tenant: Some("probe".to_owned()), ..options.clone() });
    // This route needs no grant or database, and cannot be paused.
    if probe.get::<Value>("activity/queues?limit=1").is_err() {
        return Ok(());
    }
    let text = "the tenant would be ignored, because QUEEN_TENANCY_HEADER is off or a proxy replaces \
                x-queen-tenant; remove --tenant and QUEEN_TENANT";
    Err(CliError::Usage(text.to_owned()))
}
