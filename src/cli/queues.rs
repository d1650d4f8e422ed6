//! The commands that list, show, configure and purge queues, and show a consumer group.

use std::collections::{HashMap, HashSet};
use std::mem;

use clap::Args;
use serde_json::value::to_raw_value;
use serde_json::{Map, Value, json};

use super::activity::{self, ROWS_MAX, Selection, Sort};
use super::client::{Client, escape};
use super::json::{self, Json, elements};
use super::listing::{Listing, decimal, percent};
use super::output::{self, Column, NOT_COUNTED, Rows, confirm, count, text};
use super::{CliResult, lookup};

const DEFAULT_LIMIT: u16 = 50;
/// Durable options that are stored for the SDKs, and have no effect.
const INERT_OPTIONS: [&str; 4] =
    ["ttl", "priority", "retentionSinkHold", "retentionSinkHoldMaxSeconds"];

const EPHEMERAL_COLUMNS: &[Column] = &[
    ("QUEUE", "/queue"),
    ("TIER", "/tier"),
    ("PENDING", "/depth"),
    ("BYTES", "/bytes"),
    ("GROUPS", "/groups"),
    ("PUSHED/S", "/traffic/in"),
    ("POPPED/S", "/traffic/out"),
    ("CONSUMERS", "/traffic/consumers"),
];
const DURABLE_COLUMNS: &[Column] = &[
    ("QUEUE", "/name"),
    ("PARTITIONS", "/partitions"),
    ("PENDING", "/messages/pending"),
    ("LEASED", "/messages/processing"),
    ("DEAD LETTERS", "/messages/deadLetter"),
    ("PUSHED/S", "/traffic/in"),
    ("POPPED/S", "/traffic/out"),
    ("CONSUMERS", "/traffic/consumers"),
];

#[derive(Args)]
pub(super) struct ListArgs {
    /// List only the queues whose name starts with this text
    #[arg(conflicts_with_all = ["sort", "search", "limit"])]
    prefix: Option<String>,
    /// Rank the queues; highest first, except for names
    #[arg(long, short, value_enum)]
    sort: Option<Sort>,
    /// List only the queues whose name contains this text, in any case
    #[arg(long, value_name = "TEXT")]
    search: Option<String>,
    /// Maximum number of queues [default: 50 with --sort or --search, otherwise all]
    #[arg(long, short = 'n', value_parser = clap::value_parser!(u16).range(1..=i64::from(ROWS_MAX)))]
    limit: Option<u16>,
    /// With --ephemeral, also list the implicit queues that are empty
    #[arg(long, conflicts_with_all = ["sort", "search", "limit"])]
    all: bool,
}

pub(super) fn list(client: &Client, args: &ListArgs) -> CliResult {
    if args.sort.is_none() && args.search.is_none() && args.limit.is_none() {
        return list_all(client, args);
    }
    let selection = Selection {
        class: Some(activity::class(client)),
        sort: args.sort.unwrap_or(Sort::Name),
        search: args.search.as_deref(),
        limit: args.limit.unwrap_or(DEFAULT_LIMIT),
    };
    let listing = activity::queues(client, &selection)?;
    let queues = listing.rows();
    if client.options.json {
        queues.iter().try_for_each(output::json_value)?;
    } else {
        output::line(listing.table(queues.len(), usize::MAX))?;
    }
    listing.omitted(queues.len()).iter().for_each(output::warn);
    Ok(())
}

/// Lists the queues with their current counts. The table adds the traffic of the busiest ones, and
/// leaves out those that are only a service or topic.
fn list_all(client: &Client, args: &ListArgs) -> CliResult {
    let prefix = args.prefix.as_deref();
    let (route, name, columns) = if client.options.ephemeral {
        ("ephemeral/queues?limit=1000&", "queue", EPHEMERAL_COLUMNS)
    } else {
        ("resources/queues?", "name", DURABLE_COLUMNS)
    };
    let mut path = route.to_owned();
    path.extend(prefix.map(|prefix| format!("prefix={}", escape(prefix))));
    if client.options.json {
        return client.list(&path, "queues", columns);
    }
    let class = Some(activity::class(client));
    let selection = Selection { class, sort: Sort::Rate, search: prefix, limit: ROWS_MAX };
    // The list is useful without rates, and the next request reports any lasting error.
    let busiest = activity::queues(client, &selection);
    let traffic: HashMap<&Value, &Value> =
        busiest.iter().flat_map(Listing::rows).map(|row| (&row["queue"], row)).collect();
    let others = client
        .options
        .ephemeral
        .then(|| [activity::services, activity::topics].map(|read| read(client, prefix, ROWS_MAX)));
    let others = others.iter().flatten().flatten().flat_map(Listing::rows);
    // A mistaken call is enough for a name to be listed as a service.
    let is_unserved = |row: &Value| row["workers"] == 0 && row["outcomes"]["ok"] == 0;
    let others = others.filter(|row| !is_unserved(row));
    let names = others.map(|row| row.get("service").unwrap_or(&row["queue"]));
    let hidden: HashSet<&Value> = names.filter(|name| !traffic.contains_key(name)).collect();
    let mut rows = Rows::new(&client.options, columns);
    let mut empty_implicit = Vec::new();
    let mut next_path = Some(path.clone());
    while let Some(page_path) = next_path {
        let mut page: Value = client.get(&page_path)?;
        next_path =
            page["nextAfter"].as_str().map(|after| format!("{path}&after={}", escape(after)));
        let mut queues = page["queues"].as_array_mut().map(mem::take).unwrap_or_default();
        queues.retain(|queue| queue["partitions"] != 0 || !hidden.contains(&queue[name]));
        for queue in &mut queues {
            if let Some(row) = traffic.get(&queue[name]).copied() {
                queue["traffic"] = json!({
                    "in": decimal(&row["pushedPerSecond"]),
                    "out": decimal(&row["poppedPerSecond"]),
                    "consumers": row["consumers"],
                });
            }
        }
        empty_implicit.extend(queues.extract_if(.., |queue| is_empty_implicit(queue)));
        rows.add(&to_raw_value(&queues)?)?;
    }
    if args.all {
        rows.add(&to_raw_value(&empty_implicit)?)?;
    }
    rows.finish()?;
    if args.all || empty_implicit.is_empty() {
        return Ok(());
    }
    let omitted = count(empty_implicit.len() as u64, "empty implicit queue");
    output::line(format!("{omitted} not shown; pass --all to list every queue."))
}

/// Request/reply leaves such a queue behind for each inbox, so they can far outnumber the others.
fn is_empty_implicit(queue: &Value) -> bool {
    queue["tier"] == "implicit" && queue["depth"] == 0
}

/// Returns the counts and the options of a queue.
fn describe(client: &Client, name: &str) -> CliResult<Json> {
    if !client.options.ephemeral {
        return client.get(&client.queue_path(name));
    }
    let mut depth: Value = client.get(&format!("ephemeral/queues/{}/depth", escape(name)))?;
    if let Some(row) = lookup::ephemeral_queue(client, name)? {
        depth["options"] = row["options"].clone();
        depth["depth"] = row["depth"].clone();
    }
    Ok(to_raw_value(&depth)?)
}

/// The description of a durable queue has only the first page of its partitions.
fn partition_count(client: &Client, name: &str, description: &Value) -> CliResult<String> {
    if client.options.ephemeral || description["nextAfter"].is_null() {
        return Ok(elements(&description["partitions"]).len().to_string());
    }
    let status: Value = client.get(&format!("status/queues/{}?limit=1", escape(name)))?;
    Ok(text(&status["queue"]["partitions"]))
}

pub(super) fn show(client: &Client, name: &str) -> CliResult {
    let response = describe(client, name)?;
    if client.options.json {
        return output::json_line(&response);
    }
    let queue: Value = serde_json::from_str(response.get())?;
    let at = |pointer: &str| text(queue.pointer(pointer).unwrap_or(&Value::Null));
    let counted = |text| if queue["partial"] == true { NOT_COUNTED.to_owned() } else { text };
    let mut fields = vec![("Queue", format!("{name} ({})", activity::class(client)))];
    if client.options.ephemeral {
        let dropped = ["bounds", "ttl", "retry", "abandoned"]
            .map(|cause| format!("{cause} {}", text(&queue["drops"][cause])));
        fields.extend([
            ("Tier", at("/tier")),
            ("Pending messages", at("/depth")),
            ("Ready messages", at("/pending")),
            ("Bytes", at("/bytes")),
            ("Groups", elements(&queue["groups"]).len().to_string()),
            ("Dropped", dropped.join(", ")),
        ]);
    } else {
        let expired = ["dlq", "forwarded", "dropped"].map(|fate| text(&queue["expired"][fate]));
        let [dead, forwarded, dropped] = expired;
        fields.extend([
            ("Created", at("/createdAt")),
            ("Namespace", at("/namespace")),
            ("Task", at("/task")),
            ("Pending messages", counted(at("/totals/pending"))),
            ("Leased messages", counted(at("/totals/processing"))),
            ("Stored messages", counted(at("/totals/total"))),
            ("Purged but stored", counted(at("/totals/purged"))),
            ("Dead letters", at("/totals/deadLetter")),
            ("Bytes", counted(at("/retainedBytes"))),
            ("Expired", format!("{dead} dead-lettered, {forwarded} forwarded, {dropped} dropped")),
        ]);
    }
    let traffic = activity::queue(client, name);
    fields.extend([
        ("Partitions", counted(partition_count(client, name, &queue)?)),
        ("Waiting pops", at("/waiting")),
        ("Consumers", text(&traffic["consumers"])),
        ("Fill", percent(&traffic["fill"])),
        ("Pushed per second", decimal(&traffic["pushedPerSecond"])),
        ("Popped per second", decimal(&traffic["poppedPerSecond"])),
        ("Rejected per second", decimal(&traffic["rejectedPerSecond"])),
    ]);
    if !client.options.ephemeral {
        fields.extend([
            ("Completed per second", decimal(&traffic["completedPerSecond"])),
            ("Failed per second", decimal(&traffic["failedPerSecond"])),
            ("Last error", at("/lastError/message")),
            ("Last error at", at("/lastError/timestamp")),
        ]);
    }
    output::fields(fields)?;
    print_options(&queue, "options")
}

pub(super) fn configure(client: &Client, name: &str, changes: Map<String, Value>) -> CliResult {
    let (path, options) = if client.options.ephemeral {
        ("ephemeral/configure", with_declared_options(client, name, changes)?)
    } else {
        ("configure", changes)
    };
    let response: Json = client.post(path, json!({"queue": name, "options": options}))?;
    let sentence = format!("Configured the {} queue {name}.", activity::class(client));
    output::result(&client.options, &response, &sentence)?;
    if client.options.json {
        return Ok(());
    }
    let field = if client.options.ephemeral { "effective" } else { "options" };
    print_options(&serde_json::from_str(response.get())?, field)
}

/// Adds the options that an ephemeral queue already has, because the route replaces all of them.
/// Those of a policy or a default are left out, so that the queue keeps following their source.
fn with_declared_options(
    client: &Client,
    name: &str,
    mut changes: Map<String, Value>,
) -> CliResult<Map<String, Value>> {
    let row = lookup::ephemeral_queue(client, name)?.unwrap_or_default();
    for (option, value) in row["declaredOptions"].as_object().into_iter().flatten() {
        // The listing says `ttlMs` for an option that can also be written as `ttlSeconds`.
        let in_seconds = option.strip_suffix("Ms").map(|stem| format!("{stem}Seconds"));
        if value.is_null() || in_seconds.is_some_and(|alias| changes.contains_key(&alias)) {
            continue;
        }
        let change = changes.entry(option).or_insert_with(|| value.clone());
        if let (Value::Object(changed), Value::Object(declared)) = (change, value) {
            for (member, value) in declared {
                changed.entry(member).or_insert_with(|| value.clone());
            }
        }
    }
    Ok(changes)
}

/// Prints the options that are in effect, under the names that `queue configure` takes.
fn print_options(response: &Value, field: &str) -> CliResult {
    let is_unset = |name: &str| elements(&response["unsetOptions"]).contains(&json!(name));
    let describe = |name: &str, value| match name {
        "retryLimit" if is_unset(name) => format!("unset: 20 with `work`, otherwise {value}"),
        "retryDelay" if is_unset(name) => "unset: grows with each retry, up to 60000".to_owned(),
        _ => value,
    };
    let options = response[field].as_object().into_iter().flatten();
    let rows = options
        .filter(|(name, _)| !INERT_OPTIONS.contains(&name.as_str()))
        .filter(|(_, value)| !value.is_null() && value.as_str() != Some(""))
        .map(|(name, value)| vec![name.clone(), describe(name, text(value))]);
    output::line(format!("\n{}", output::table(&["OPTION", "VALUE"], rows)))
}

pub(super) fn purge(client: &Client, name: &str) -> CliResult {
    confirm(&client.options, &format!("discard the messages of {name}"))?;
    let (response, counter): (Value, _) = if client.options.ephemeral {
        // A reset of a missing queue succeeds, which would hide a misspelled name.
        client.get::<Json>(&format!("ephemeral/queues/{}/depth", escape(name)))?;
        (client.post("ephemeral/reset", json!({"queue": name}))?, "dropped")
    } else {
        (client.post(&format!("{}/purge", client.queue_path(name)), "{}")?, "purged")
    };
    let messages = count(response[counter].as_u64().unwrap_or(0), "message");
    let mut sentence = format!("Discarded {messages} from {name}.");
    if !client.options.ephemeral {
        sentence += " They count as stored until they have left the deduplication window.";
    }
    output::result(&client.options, &response, &sentence)
}

pub(super) fn show_group(client: &Client, queue: &str, group: &str) -> CliResult {
    // The payload may be JSON that `Value` rejects.
    let response: Json = client.get(&client.group_path(queue, group))?;
    if client.options.json {
        return output::json_line(&response);
    }
    let at = |pointer: &str| output::cell(json::at(&response, pointer));
    let time = |pointer: &str| json::decode(&response, pointer).map(output::seconds);
    let names = [("Group", output::group_label(group.to_owned())), ("Queue", queue.to_owned())];
    if json::decode(&response, "/partial") == Some(true) {
        return output::fields(names.into_iter().chain([("State", NOT_COUNTED.to_owned())]));
    }
    output::fields(names.into_iter().chain([
        ("State", at("/state")),
        ("Pending messages", at("/totalLag")),
        ("Oldest pending message", time("/maxTimeLag").unwrap_or_default()),
        ("No progress for", time("/noProgressSeconds").unwrap_or_default()),
        ("Last ack", json::decode(&response, "/lastAckAt").unwrap_or("none".to_owned())),
        ("Leases", at("/members")),
    ]))?;
    if json::members(json::at(&response, "/blocking")).is_none() {
        return Ok(());
    }
    output::line("\nBlocking message:")?;
    output::fields([
        ("Partition", at("/blocking/partition")),
        ("Offset", at("/blocking/offset")),
        ("Transaction ID", at("/blocking/transactionId")),
        ("Created", at("/blocking/createdAt")),
        ("Attempts", at("/blocking/attempts")),
        ("Last error", json::decode(&response, "/blocking/lastError").unwrap_or_default()),
        ("Leased until", at("/blocking/leasedUntil")),
        ("Payload", at("/blocking/data")),
    ])
}
