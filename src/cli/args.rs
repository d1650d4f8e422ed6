//! The client commands and their arguments. The doc comments become `--help`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser, Subcommand};
use serde_json::Value;
use serde_json::value::RawValue;

use super::token::TokenArgs;

/// Client commands. Without one, `queen` runs the broker; see `queen --help`.
#[derive(Parser)]
#[command(name = "queen", version)]
pub(super) struct Cli {
    #[command(flatten, next_help_heading = "Common options")]
    pub options: Options,
    #[command(subcommand)]
    pub command: Command,
}

#[derive(Args, Clone)]
pub(super) struct Options {
    /// The broker to connect to
    #[arg(long, global = true, env = "QUEEN_URL", default_value = "http://127.0.0.1:6632")]
    #[arg(hide_env_values = true)]
    pub url: String,
    /// Bearer token. Prefer the variable, because other users can see flags
    #[arg(long, global = true, env = "QUEEN_TOKEN", hide_env_values = true)]
    pub token: Option<String>,
    /// Tenant UUID
    #[arg(long, global = true, env = "QUEEN_TENANT")]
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
pub(super) enum Command {
    /// Show the broker's health; fails unless it is healthy
    Status,
    /// List, inspect, configure and delete queues
    #[command(subcommand)]
    Queue(QueueCommand),
    /// Push one payload, or each line of standard input
    Push(PushArgs),
    /// Print messages, then acknowledge them
    Pop(PopArgs),
    /// Print new messages without taking them from consumer groups
    Tail(TailArgs),
    /// List the subscribers and workers of an ephemeral queue
    Members { queue: String },
    /// Send a request to an ephemeral queue and print the reply
    Request(RequestArgs),
    /// Reply to the requests on an ephemeral queue
    Reply(ReplyArgs),
    /// List, move and delete consumer groups
    #[command(subcommand)]
    Group(GroupCommand),
    /// List, replay and delete dead letters
    #[command(subcommand)]
    Dlq(DlqCommand),
    /// Read and write the key-value store
    #[command(subcommand)]
    Kv(KvCommand),
    /// List, schedule and cancel timers
    #[command(subcommand)]
    Timer(TimerCommand),
    /// Manage the TTL and expiry of queues by name pattern
    #[command(subcommand)]
    Policy(PolicyCommand),
    /// Manage the tenants' ephemeral quotas
    #[command(subcommand)]
    Grant(GrantCommand),
    /// Sign a token with JWT_SECRET
    Token(TokenArgs),
    /// Measure pushes and pops on a temporary queue
    Bench(BenchArgs),
    /// Dump the database of DATABASE_URL or QUEEN_DATA_DIR to a new file
    Backup { file: PathBuf },
    /// Load a backup into a database that has no broker data
    Restore { file: PathBuf },
    /// Print a completion script
    Completions { shell: clap_complete::Shell },
}

impl Command {
    /// Whether the command would act on durable data in spite of `--ephemeral`.
    pub(super) fn rejects_ephemeral(&self) -> bool {
        matches!(
            self,
            Command::Dlq(_)
                | Command::Kv(_)
                | Command::Timer(_)
                | Command::Policy(_)
                | Command::Group(GroupCommand::Seek { .. })
                | Command::Backup { .. }
                | Command::Restore { .. }
        )
    }
}

#[derive(Subcommand)]
pub(super) enum QueueCommand {
    /// List queues, or those whose name starts with a prefix
    List { prefix: Option<String> },
    /// Show a queue's options and counts
    Show { queue: String },
    /// Create a queue or set its options, such as leaseTime=60
    Configure {
        queue: String,
        #[arg(value_parser = assignment, value_name = "NAME=VALUE")]
        settings: Vec<(String, Value)>,
    },
    /// Delete a queue with its messages
    Delete { queue: String },
}

#[derive(Subcommand)]
pub(super) enum GroupCommand {
    /// List groups with their lag
    List { queue: Option<String> },
    /// Move a durable group to `start`, `end` or an ISO 8601 time
    Seek { queue: String, group: String, position: String },
    /// Delete a group from a queue
    Delete { queue: String, group: String },
}

#[derive(Subcommand)]
pub(super) enum DlqCommand {
    /// List dead letters, newest first
    List { queue: Option<String> },
    /// Push a queue's dead letters again
    Replay { queue: String },
    /// Delete a queue's dead letters
    Purge { queue: String },
}

#[derive(Subcommand)]
pub(super) enum KvCommand {
    /// List the namespaces, or the keys of one
    List { namespace: Option<String>, prefix: Option<String> },
    /// Print a value
    Get { namespace: String, key: String },
    /// Write a value
    Put {
        namespace: String,
        key: String,
        #[arg(value_parser = json)]
        value: Box<RawValue>,
        /// Lifetime, such as 10m; unlimited if omitted
        #[arg(long, value_parser = duration)]
        ttl: Option<Duration>,
    },
    /// Delete a key
    Delete { namespace: String, key: String },
}

#[derive(Subcommand)]
pub(super) enum TimerCommand {
    /// List a queue's pending timers
    List { queue: String },
    /// Push a payload after a delay such as 90s
    Schedule {
        queue: String,
        key: String,
        #[arg(value_parser = duration)]
        delay: Duration,
        #[arg(value_parser = json)]
        payload: Box<RawValue>,
    },
    /// Cancel a timer
    Cancel { queue: String, key: String },
}

#[derive(Subcommand)]
pub(super) enum PolicyCommand {
    /// List policies
    List,
    /// Create or replace a policy for the queues that match a regular expression
    Set {
        name: String,
        pattern: String,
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
    Delete { name: String },
}

#[derive(Subcommand)]
pub(super) enum GrantCommand {
    /// List grants
    List,
    /// Create or replace a grant, with limits such as maxQueues=100
    Set {
        tenant_id: String,
        #[arg(value_parser = assignment, value_name = "NAME=VALUE")]
        limits: Vec<(String, Value)>,
    },
    /// Delete a grant
    Delete { tenant_id: String },
}

#[derive(Args)]
pub(super) struct PushArgs {
    pub queue: String,
    #[arg(value_parser = json)]
    pub payload: Option<Box<RawValue>>,
    #[arg(long, short, default_value = "Default")]
    pub partition: String,
    /// Store the messages only for an ephemeral queue's current groups, evicting old ones if it is full
    #[arg(long)]
    pub publish: bool,
}

#[derive(Args)]
pub(super) struct PopArgs {
    pub queue: String,
    /// Consumer group; a new one starts at the oldest message
    #[arg(long, short, default_value = "__QUEUE_MODE__")]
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
    pub queue: String,
    #[arg(value_parser = json)]
    pub payload: Box<RawValue>,
    #[arg(long, default_value = "5s", value_parser = duration)]
    pub timeout: Duration,
    /// Wait until the timeout if the queue has no responder
    #[arg(long)]
    pub wait: bool,
}

#[derive(Args)]
pub(super) struct ReplyArgs {
    pub queue: String,
    /// The reply; each request is echoed if omitted
    #[arg(value_parser = json)]
    pub payload: Option<Box<RawValue>>,
    /// Exit after this many requests
    #[arg(long, short = 'n')]
    pub count: Option<usize>,
}

#[derive(Args)]
pub(super) struct BenchArgs {
    #[arg(long, short = 'n', default_value = "100000")]
    pub messages: u64,
    #[arg(long, default_value = "4", value_parser = clap::value_parser!(u64).range(1..=1024))]
    pub connections: u64,
    /// Messages per request
    #[arg(long, default_value = "100", value_parser = clap::value_parser!(u64).range(1..=10_000))]
    pub batch: u64,
    #[arg(long, default_value = "256")]
    pub payload_bytes: u16,
}

pub(super) fn json(text: &str) -> Result<Box<RawValue>, String> {
    serde_json::from_str(text)
        .map_err(|error| format!("not JSON ({error}); quote text as '\"text\"'"))
}

pub(super) fn duration(text: &str) -> Result<Duration, &'static str> {
    let days = jiff::SpanRelativeTo::days_are_24_hours();
    text.parse::<jiff::Span>()
        .and_then(|span| span.to_duration(days))
        .ok()
        .and_then(|signed| signed.try_into().ok())
        .ok_or("expected a duration such as 500ms, 30s, 2h or 7d")
}

/// Parses `NAME=VALUE`. A value that is not valid JSON is taken as a string.
fn assignment(text: &str) -> Result<(String, Value), &'static str> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE")?;
    Ok((name.to_owned(), serde_json::from_str(value).unwrap_or_else(|_| value.into())))
}
