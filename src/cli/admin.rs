//! Client commands that inspect and change queues, members, dead letters, keys,
//! timers, policies and grants (per-tenant quotas). `run` in the crate root calls one per
//! invocation, and `output` prints its result.

use std::collections::HashMap;

use base64::prelude::{BASE64_STANDARD, Engine};
use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};
use uuid::Uuid;

use super::args::{DlqCommand, GrantCommand, KvCommand, PolicyCommand, TimerCommand, assignment};
use super::client::{Client, PAGE_ROWS, escape};
use super::json::{self, Json};
use super::output::{self, confirm};
use super::{CliError, CliResult, queues};

#[derive(clap::Subcommand)]
pub(super) enum QueueCommand {
    /// List, rank and search queues
    List(queues::ListArgs),
    /// Show a queue's options and counts
    Show {
        /// Name of the queue
        queue: String,
    },
    /// Create a queue or set its options, such as leaseTime=60
    Configure {
        /// Name of the queue
        queue: String,
        /// Options to change; null removes one. Sizes and durations may have a unit, as in maxBytes=1MiB or ttlMs=30s
        #[arg(value_parser = assignment, value_name = "NAME=VALUE")]
        settings: Vec<(String, Value)>,
    },
    /// Discard a queue's messages, and keep its options
    Purge {
        /// Name of the queue
        queue: String,
    },
    /// Delete a queue with its messages
    Delete {
        /// Name of the queue
        queue: String,
    },
}

/// Formats an optional query parameter as `name=value`, or returns an empty string.
pub(super) fn filter(name: &str, value: Option<String>) -> String {
    value.map(|value| format!("{name}={}", escape(&value))).unwrap_or_default()
}

pub(super) fn members(client: &Client, name: &str) -> CliResult {
    client.list(
        &format!("ephemeral/queues/{}/members?limit={PAGE_ROWS}", escape(name)),
        "members",
        &[("ID", "/id"), ("KIND", "/kind"), ("SUBJECT", "/subject"), ("LABEL", "/label")],
    )
}

pub(super) fn queue(client: &Client, command: QueueCommand) -> CliResult {
    match command {
        QueueCommand::List(args) => queues::list(client, &args),
        QueueCommand::Show { queue } => queues::show(client, &queue),
        QueueCommand::Configure { queue, settings } => {
            queues::configure(client, &queue, settings.into_iter().collect())
        }
        QueueCommand::Purge { queue } => queues::purge(client, &queue),
        QueueCommand::Delete { queue } => {
            confirm(&client.options, &format!("delete {queue} with its messages"))?;
            let sentence = format!("Deleted the queue {queue}.");
            client.remove(&client.queue_path(&queue), "deleted", "queue", &sentence)
        }
    }
}

pub(super) fn dlq(client: &Client, command: DlqCommand) -> CliResult {
    let (method, path, counter, queue) = match command {
        DlqCommand::List { queue } => {
            let columns = [
                ("ID", "/id"),
                ("QUEUE", "/queue"),
                ("GROUP", "/consumerGroup"),
                ("FAILED", "/failedAt"),
                ("ERROR", "/errorMessage"),
                ("PAYLOAD", "/data"),
            ];
            return client.list(
                &format!("dlq?limit={PAGE_ROWS}&{}", filter("queue", queue)),
                "messages",
                &columns,
            );
        }
        DlqCommand::Replay { queue } => ("POST", "dlq/replay", "replayed", queue),
        DlqCommand::Purge { queue } => {
            confirm(&client.options, &format!("delete the dead letters of {queue}"))?;
            ("DELETE", "dlq", "deleted", queue)
        }
    };
    let progress = output::progress("{spinner} {human_pos} dead letters", 0);
    let verb = if counter == "replayed" { "Replayed" } else { "Deleted" };
    let summary = |total| format!("{verb} {} of {queue}", output::count(total, "dead letter"));
    let mut orphaned = 0;
    // Process only the dead letters that exist now. Otherwise, messages that fail again would be
    // replayed forever.
    if let Some(to) = dead_letters_end(client, &queue)? {
        loop {
            let response = client.call::<Value>(method, path, json!({"queue": queue, "to": to}));
            // A replay ends this way when its queue is full.
            if let Err(CliError::Overloaded(cause) | CliError::Unavailable(cause)) = &response {
                let listing = format!("dlq?limit=1&queue={}&to={to}", escape(&queue));
                let left = json::at(&client.get::<Json>(&listing)?, "/total").to_string();
                let done = summary(progress.position());
                return Err(CliError::Unavailable(format!("{done}, with {left} left: {cause}")));
            }
            let response = response?;
            progress.inc(response[counter].as_u64().unwrap_or(0));
            orphaned = response["orphaned"].as_u64().unwrap_or(0);
            if response["more"] != true || response[counter] == 0 {
                break;
            }
        }
    }
    let total = progress.position();
    drop(progress);
    let mut counts = json!({counter: total});
    let mut sentence = format!("{}.", summary(total));
    if counter == "replayed" {
        counts["orphaned"] = orphaned.into();
    }
    if orphaned > 0 {
        sentence += &format!(
            " Left {} of deleted groups; create a group again to replay its own.",
            output::count(orphaned, "dead letter")
        );
    }
    output::result(&client.options, &counts, &sentence)
}

/// Returns the time 1 ms after the queue's newest dead letter failed, or `None` if it has none.
fn dead_letters_end(client: &Client, queue: &str) -> CliResult<Option<String>> {
    let page: Json = client.get(&format!("dlq?limit=1&queue={}", escape(queue)))?;
    let newest = json::decode::<[Json; 1]>(&page, "/messages");
    Ok(newest.and_then(|[newest]| {
        let failed_at: Timestamp = json::decode::<&str>(&newest, "/failedAt")?.parse().ok()?;
        Some((failed_at + SignedDuration::from_millis(1)).to_string())
    }))
}

pub(super) fn kv(client: &Client, command: KvCommand) -> CliResult {
    let path = |namespace: &str, key: &str| format!("kv/{}/{}", escape(namespace), escape(key));
    match command {
        KvCommand::List { namespace: None, .. } => client.list("resources/kv/namespaces?", "namespaces", &[("NAMESPACE", "/namespace"), ("KEYS", "/rows")]),
        KvCommand::List { namespace, prefix } => client.list_pages(
            "rows",
            &[("KEY", "/key"), ("VERSION", "/version"), ("EXPIRES", "/expiresAt"), ("VALUE", "/value")],
            |after| client.post("resources/kv/list", json!({"namespace": namespace, "prefix": prefix, "after": after, "limit": PAGE_ROWS})),
        ),
        KvCommand::Get { namespace, key } => {
            let row: HashMap<String, Json> = client.get(&path(&namespace, &key))?;
            output::json_line(row.get("value").ok_or(CliError::NotFound("no such key".to_owned()))?)
        }
        KvCommand::Put { namespace, key, value, ttl } => {
            let lifetime = ttl.map_or(r#""forever":true"#.to_owned(), |ttl| format!(r#""ttlSeconds":{}"#, ttl.as_millis().div_ceil(1_000)));
            let body = format!(r#"{{"value":{value},{lifetime}}}"#);
            let response: Json = client.call("PUT", &path(&namespace, &key), body)?;
            let version = json::at(&response, "/version");
            let sentence = format!("Stored the key {key} in {namespace} as version {version}.");
            output::result(&client.options, &response, &sentence)
        }
        KvCommand::Delete { namespace, key } => {
            let sentence = format!("Deleted the key {key} from {namespace}.");
            client.remove(&path(&namespace, &key), "applied", "key", &sentence)
        }
    }
}

pub(super) fn timer(client: &Client, command: TimerCommand) -> CliResult {
    match command {
        TimerCommand::List { queue: None } => client.list(
            "resources/timers?",
            "queues",
            &[("QUEUE", "/queue"), ("TIMERS", "/timers"), ("NEXT DUE", "/nextDueAt")],
        ),
        TimerCommand::List { queue: Some(queue) } => client.list(
            &format!("timers/{}?limit={PAGE_ROWS}", escape(&queue)),
            "rows",
            &[
                ("KEY", "/timerKey"),
                ("PARTITION", "/partition"),
                ("DUE", "/deliverAt"),
                ("ERROR", "/lastError"),
            ],
        ),
        TimerCommand::Schedule { queue, key, delay, payload } => {
            let timer = json!({
                "op": "schedule", "queue": queue, "timerKey": key, "delayMs": delay.as_millis() as u64,
                "txn": Uuid::now_v7().to_string(), "payload": BASE64_STANDARD.encode(payload.get()),
            });
            let response: Value = client.post("timers", json!([timer]))?;
            let result = &response["results"][0];
            let verb = if result["status"] == "rescheduled" { "Rescheduled" } else { "Scheduled" };
            let due = output::text(&result["deliverAt"]);
            let sentence = format!("{verb} the timer {key} of {queue} for {due}.");
            output::result(&client.options, result, &sentence)
        }
        TimerCommand::Cancel { queue, key } => {
            let path = format!("timers/{}/{}", escape(&queue), escape(&key));
            client.remove(&path, "ok", "timer", &format!("Cancelled the timer {key} of {queue}."))
        }
    }
}

pub(super) fn policy(client: &Client, command: PolicyCommand) -> CliResult {
    match command {
        PolicyCommand::List => client.list(
            "policies?",
            "policies",
            &[
                ("NAME", "/name"),
                ("PATTERN", "/pattern"),
                ("CLASS", "/class"),
                ("PRIORITY", "/priority"),
                ("TTL (MS)", "/definition/message-ttl"),
                ("EXPIRES (MS)", "/definition/expires"),
                ("GROUP EXPIRES (MS)", "/definition/groupExpiresMs"),
                ("LEASE (S)", "/definition/leaseTime"),
                ("RETRIES", "/definition/retryLimit"),
                ("DELAY (MS)", "/definition/retryDelay"),
                ("DELIVERIES", "/definition/maxDeliveries"),
                ("DEDUP (S)", "/definition/dedupWindowSeconds"),
                ("RETENTION (S)", "/definition/retentionSeconds"),
            ],
        ),
        PolicyCommand::Set { name, pattern, defaults, message_ttl, expires, class, priority } => {
            let [ttl_ms, expires_ms] =
                [message_ttl, expires].map(|time| time.map(|time| time.as_millis() as u64));
            let mut definition = json!({"message-ttl": ttl_ms, "expires": expires_ms});
            for (option, value) in defaults {
                definition[option] = value;
            }
            let policy = json!({"pattern": pattern, "class": class, "priority": priority, "definition": definition});
            let response: Json =
                client.call("PUT", &format!("policies/{}", escape(&name)), policy)?;
            let sentence =
                format!("Set the policy {name} for {class} queues that match `{pattern}`.");
            output::result(&client.options, &response, &sentence)
        }
        PolicyCommand::Delete { name } => {
            let sentence = format!("Deleted the policy {name}.");
            client.remove(&format!("policies/{}", escape(&name)), "deleted", "policy", &sentence)
        }
    }
}

pub(super) fn grant(client: &Client, command: GrantCommand) -> CliResult {
    let path = |tenant: &str| format!("system/grants/{}", escape(tenant));
    match command {
        GrantCommand::List => client.list(
            "system/grants?",
            "grants",
            &[
                ("TENANT", "/tenant"),
                ("ENABLED", "/enabled"),
                ("BYTES", "/maxBytes"),
                ("QUEUES", "/maxQueues"),
                ("RATE", "/maxMessagesPerSecond"),
            ],
        ),
        GrantCommand::Set { tenant_id, limits } => {
            let response: Json = client.call("PUT", &path(&tenant_id), Value::from_iter(limits))?;
            let sentence = format!("Set the grant of tenant {tenant_id}.");
            output::result(&client.options, &response, &sentence)
        }
        GrantCommand::Delete { tenant_id } => {
            let sentence = format!("Deleted the grant of tenant {tenant_id}.");
            client.remove(&path(&tenant_id), "deleted", "grant", &sentence)
        }
    }
}
