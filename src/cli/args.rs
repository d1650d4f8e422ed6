//! The options and arguments of the client commands, and the parsers of their values.

use std::num::NonZeroU16;
use std::time::Duration;

use clap::{Args, Subcommand};
use hyper::Uri;
use queen_config::{Unit, parse_duration};
use serde_json::Value;
use serde_json::value::RawValue;

use super::token_file::TokenFile;
use queen_types::QUEUE_MODE_GROUP;

/// Stands for the group of the pops that name none, in output and in arguments.
pub(super) const DEFAULT_GROUP_LABEL: &str = "(default)";

fn group_name(text: &str) -> Result<String, !> {
    Ok(if text == DEFAULT_GROUP_LABEL { QUEUE_MODE_GROUP } else { text }.to_owned())
}

/// A value that was read from a file often has its final line break.
fn trimmed(text: &str) -> Result<String, !> {
    Ok(queen_wire::text::trim(text).to_owned())
}

#[derive(Args, Clone)]
pub(super) struct Options {
    /// The broker to connect to (http://, https:// or unix:///PATH), or a comma-separated list
    #[arg(long, global = true, env = "QUEEN_URL", default_value = "http://127.0.0.1:6632")]
    #[arg(hide_env_values = true, value_parser = trimmed)]
    pub url: String,
    /// Bearer token. Prefer the variable or QUEEN_TOKEN_FILE, because other users can see flags
    #[arg(long, global = true, env = "QUEEN_TOKEN", hide_env_values = true, value_parser = trimmed)]
    pub token: Option<String>,
    /// Takes precedence over `token`.
    #[arg(skip)]
    pub token_file: Option<TokenFile>,
    /// Tenant UUID. `token` also accepts '*', for all tenants
    #[arg(long, global = true, env = "QUEEN_TENANT", value_parser = trimmed)]
    pub tenant: Option<String>,
    /// Use ephemeral queues instead of durable ones
    #[arg(long, short, global = true)]
    pub ephemeral: bool,
    /// Print one JSON value per line
    #[arg(long, global = true)]
    pub json: bool,
    /// Do not ask before deleting or skipping messages
    #[arg(long, short, global = true)]
    pub yes: bool,
}

#[derive(Subcommand)]
pub(super) enum GroupCommand {
    /// List groups with their pending messages
    List {
        /// List only those of this queue
        queue: Option<String>,
    },
    /// Show a durable group's progress and blocking message
    Show {
        /// Name of the queue
        queue: String,
        /// Name of the consumer group
        #[arg(default_value = DEFAULT_GROUP_LABEL, value_parser = group_name)]
        group: String,
    },
    /// Move a durable group to `start`, `end` or an ISO 8601 time
    Seek {
        /// Name of the queue
        queue: String,
        /// Name of the consumer group
        #[arg(value_parser = group_name)]
        group: String,
        /// `start`, `end` or a time such as 2026-01-31T12:00:00Z
        position: String,
        /// Create the group if it does not exist
        #[arg(long)]
        create: bool,
    },
    /// Move the message that blocks a durable group to the dead letters
    Skip {
        #[command(flatten)]
        blocker: BlockerArgs,
        /// If the stored message is damaged, skip it without a dead letter
        #[arg(long)]
        discard_damaged: bool,
    },
    /// Deliver the message that blocks a durable group again, without waiting
    Retry(BlockerArgs),
    /// Delete a group from a queue
    Delete {
        /// Name of the queue
        queue: String,
        /// Name of the consumer group
        #[arg(value_parser = group_name)]
        group: String,
    },
}

#[derive(clap::Args)]
pub(super) struct BlockerArgs {
    /// Name of the queue
    pub queue: String,
    /// Name of the consumer group
    #[arg(default_value = DEFAULT_GROUP_LABEL, value_parser = group_name)]
    pub group: String,
    /// The blocked partition, if there are several
    #[arg(long, value_name = "NAME")]
    pub partition: Option<String>,
    /// Act only on the message at this offset, even if it has not failed yet
    #[arg(long, requires = "partition")]
    pub offset: Option<u64>,
}

#[derive(Subcommand)]
pub(super) enum DlqCommand {
    /// List dead letters, newest first
    List {
        /// List only those of this queue
        queue: Option<String>,
    },
    /// Push a queue's dead letters again
    Replay {
        /// Name of the queue
        queue: String,
    },
    /// Delete a queue's dead letters
    Purge {
        /// Name of the queue
        queue: String,
    },
}

#[derive(Subcommand)]
pub(super) enum KvCommand {
    /// List the namespaces, or the keys of one
    List {
        /// List the keys of this namespace
        namespace: Option<String>,
        /// List only names that start with this
        prefix: Option<String>,
    },
    /// Print a value
    Get {
        /// Namespace of the key
        namespace: String,
        /// The key
        key: String,
    },
    /// Write a value
    Put {
        /// Namespace of the key
        namespace: String,
        /// The key
        key: String,
        /// The value, as JSON
        #[arg(value_parser = json)]
        value: Box<RawValue>,
        /// Lifetime, such as 10m, rounded up to seconds; unlimited if omitted
        #[arg(long, value_parser = duration)]
        ttl: Option<Duration>,
    },
    /// Delete a key
    Delete {
        /// Namespace of the key
        namespace: String,
        /// The key
        key: String,
    },
}

#[derive(Subcommand)]
pub(super) enum TimerCommand {
    /// List a queue's pending timers
    List {
        /// If omitted, lists the queues that have timers
        queue: Option<String>,
    },
    /// Push a payload after a delay such as 90s
    Schedule {
        /// The durable queue to push to
        queue: String,
        /// Name of the timer; it replaces a pending timer of that name
        key: String,
        /// Time until the push, such as 90s
        #[arg(value_parser = duration)]
        delay: Duration,
        /// The message, as JSON
        #[arg(value_parser = json)]
        payload: Box<RawValue>,
    },
    /// Cancel a timer
    Cancel {
        /// Name of the queue
        queue: String,
        /// Name of the timer
        key: String,
    },
}

#[derive(Subcommand)]
pub(super) enum PolicyCommand {
    /// List policies
    List,
    /// Create or replace a policy for the queues that match a regular expression
    Set {
        /// Name of the policy
        name: String,
        /// Regular expression for the names of the queues
        pattern: String,
        /// Defaults of durable queues: leaseTime, retryLimit, retryDelay, maxDeliveries,
        /// dedupWindowSeconds and retentionSeconds. For ephemeral queues: groupExpiresMs.
        /// Times may have a unit, as in leaseTime=2m
        #[arg(value_parser = assignment, value_name = "NAME=VALUE")]
        defaults: Vec<(String, Value)>,
        /// Lifetime of a message, such as 30s
        #[arg(long, value_parser = duration)]
        message_ttl: Option<Duration>,
        /// Time without consumers after which a queue is deleted
        #[arg(long, value_parser = duration)]
        expires: Option<Duration>,
        /// The queues to consider
        #[arg(long, value_parser = ["all", "ephemeral", "durable"])]
        class: String,
        /// Of the policies that match, the highest applies
        #[arg(long, default_value = "0")]
        priority: i32,
    },
    /// Delete a policy
    Delete {
        /// Name of the policy
        name: String,
    },
}

#[derive(Subcommand)]
pub(super) enum GrantCommand {
    /// List grants
    List,
    /// Create or replace a grant, with limits such as maxQueues=100
    Set {
        /// UUID of the tenant
        tenant_id: String,
        /// Limits to set. Sizes may have a unit, as in maxBytes=1GiB
        #[arg(value_parser = assignment, value_name = "NAME=VALUE")]
        limits: Vec<(String, Value)>,
    },
    /// Delete a grant
    Delete {
        /// UUID of the tenant
        tenant_id: String,
    },
}

#[derive(Args)]
pub(super) struct PushArgs {
    /// Name of the queue
    pub queue: String,
    /// The message, as JSON; if omitted, each line of standard input is one
    #[arg(value_parser = json)]
    pub payload: Option<Box<RawValue>>,
    /// The partition, within which messages keep their order
    #[arg(long, short, default_value = "Default")]
    pub partition: String,
}

#[derive(Args)]
pub(super) struct PublishArgs {
    /// Name of the topic
    pub topic: String,
    /// The message, as JSON; if omitted, each line of standard input is one
    #[arg(value_parser = json)]
    pub payload: Option<Box<RawValue>>,
}

#[derive(Args)]
pub(super) struct SubscribeArgs {
    /// Name of the topic
    pub topic: String,
    /// Exit after this many messages
    #[arg(long, short = 'n')]
    pub count: Option<usize>,
}

#[derive(Args)]
pub(super) struct PopArgs {
    /// Name of the queue
    pub queue: String,
    /// Consumer group; a new one starts at the oldest message
    #[arg(long, short, default_value = DEFAULT_GROUP_LABEL, value_parser = group_name)]
    pub group: String,
    /// Maximum number of messages
    #[arg(long, short = 'n', default_value = "1")]
    pub count: usize,
    /// How long to wait for a message, such as 5s
    #[arg(long, short, default_value = "0s", value_parser = duration)]
    pub wait: Duration,
}

#[derive(Args)]
pub(super) struct TailArgs {
    /// Name of the queue
    pub queue: String,
    /// Also print the stored messages of a durable queue
    #[arg(long)]
    pub from_start: bool,
    /// Exit after this many messages
    #[arg(long, short = 'n')]
    pub count: Option<usize>,
}

#[derive(Args)]
pub(super) struct RequestArgs {
    /// Name of the service
    pub service: String,
    /// The request, as JSON
    #[arg(value_parser = json)]
    pub payload: Box<RawValue>,
    /// How long to wait for the whole reply
    #[arg(long, default_value = "5s", value_parser = duration)]
    pub timeout: Duration,
    /// Fail if no worker has started the call by then; a shorter limit also starts it sooner
    #[arg(long, value_parser = duration)]
    pub max_wait: Option<Duration>,
    /// Prefer the same worker for all calls with this key
    #[arg(long, value_name = "KEY")]
    pub routing_key: Option<String>,
    /// Wait until the timeout if the service has no worker
    #[arg(long)]
    pub wait: bool,
    /// A header for the handler; may be repeated
    #[arg(long = "header", short = 'H', value_name = "NAME: VALUE", value_parser = header)]
    pub headers: Vec<(String, String)>,
    /// Print an object with the reply's headers and payload
    #[arg(long, short)]
    pub include: bool,
}

#[derive(Args)]
pub(super) struct ReplyArgs {
    /// Name of the service
    pub service: String,
    /// The reply; each request is echoed if omitted
    #[arg(value_parser = json)]
    pub payload: Option<Box<RawValue>>,
    /// Exit after this many requests
    #[arg(long, short = 'n')]
    pub count: Option<usize>,
    /// Forward each request to this URL as a POST, and reply with the response
    #[arg(long, value_name = "URL", value_parser = http_url)]
    #[arg(conflicts_with_all = ["payload", "count"])]
    pub http: Option<Uri>,
    /// With --http, read the data of each Server-Sent Event as JSON instead of as a string
    #[arg(long, requires = "http", conflicts_with_all = ["payload", "count"])]
    pub json_events: bool,
    /// Requests to accept at once [default: 1]; --http needs the number that its server can handle
    #[arg(long, value_name = "N", conflicts_with = "count")]
    pub slots: Option<NonZeroU16>,
}

fn header(text: &str) -> Result<(String, String), &'static str> {
    let header = text.split_once(':').filter(|(name, _)| !name.trim().is_empty());
    let (name, value) = header.ok_or("expected 'name: value'")?;
    Ok((name.trim().to_owned(), value.trim().to_owned()))
}

fn http_url(text: &str) -> Result<Uri, &'static str> {
    const EXPECTED: &str = "expected a URL such as http://127.0.0.1:8000/quote";
    let url: Uri = text.parse().map_err(|_| EXPECTED)?;
    let (Some("http" | "https"), Some(authority)) = (url.scheme_str(), url.authority()) else {
        return Err(EXPECTED);
    };
    if authority.as_str().contains('@') {
        return Err("a user name or password in the URL is not supported");
    }
    // `Uri` treats an invalid port as a missing one.
    let is_port_valid = authority.port().is_some() || authority.as_str() == authority.host();
    if authority.host().is_empty() || !is_port_valid {
        return Err(EXPECTED);
    }
    Ok(url)
}

pub(super) fn json(text: &str) -> Result<Box<RawValue>, String> {
    serde_json::from_str(queen_wire::text::without_bom(text)).map_err(not_json)
}

pub(super) fn not_json(problem: impl std::fmt::Display) -> String {
    format!("not JSON ({problem}); quote text as '\"text\"'")
}

pub(super) fn duration(text: &str) -> Result<Duration, &'static str> {
    parse_duration(text).ok_or("expected a duration such as 500ms, 30s, 2h or 7d")
}

pub(super) fn payload_bytes(text: &str) -> Result<u16, &'static str> {
    let bytes = Unit::Bytes.parse(text).and_then(|bytes| bytes.try_into().ok());
    bytes.ok_or("expected a size below 64KiB")
}

/// Parses `NAME=VALUE`. A value that is not valid JSON is a number with a unit if the option has
/// one, and otherwise a string.
pub(super) fn assignment(text: &str) -> Result<(String, Value), String> {
    let (name, text) = text.split_once('=').ok_or("expected NAME=VALUE")?;
    let value = match (serde_json::from_str::<Value>(text), unit_of(name)) {
        (Ok(value), _) => value,
        (Err(_), None) => text.into(),
        (Err(_), Some(unit)) => {
            let number = unit.parse(text);
            number.ok_or_else(|| format!("{name} must be a whole number of {unit}"))?.into()
        }
    };
    Ok((name.to_owned(), value))
}

/// The unit of a queue option or a grant's limit.
fn unit_of(name: &str) -> Option<Unit> {
    match name {
        "leaseTime" | "delayedProcessing" | "windowBuffer" | "ttl" => Some(Unit::Seconds),
        "retryDelay" | "minPopWaitTime" => Some(Unit::Milliseconds),
        _ if name.ends_with("Seconds") => Some(Unit::Seconds),
        _ if name.ends_with("Ms") => Some(Unit::Milliseconds),
        _ if name.ends_with("Bytes") => Some(Unit::Bytes),
        _ => None,
    }
}
