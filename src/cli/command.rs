//! The list of client commands.

use std::path::PathBuf;

use clap::{Parser, Subcommand};

use super::admin::QueueCommand;
use super::args::{
    DlqCommand, GrantCommand, GroupCommand, KvCommand, Options, PolicyCommand, PopArgs,
    PublishArgs, PushArgs, ReplyArgs, RequestArgs, SubscribeArgs, TailArgs, TimerCommand,
};
use super::bench::BenchArgs;
use super::connections::ConnectionsCommand;
use super::cpus::CpusArgs;
use super::status::Switch;
use super::token::TokenArgs;
use super::top::TopArgs;

/// Client commands. Without one, `queen` runs the broker.
#[derive(Parser)]
#[command(name = "queen", version)]
pub(super) struct Cli {
    #[command(flatten, next_help_heading = "Common options")]
    pub options: Options,
    #[command(subcommand)]
    pub command: Command,
}

#[derive(Subcommand)]
pub(super) enum Command {
    /// Show health, what needs attention, and the services and topics
    Status,
    /// Watch what needs attention, and the services, topics and queues
    Top(TopArgs),
    /// List the services with their calls, failures and latency
    Services {
        /// Show this service with its workers
        name: Option<String>,
    },
    /// Pause parts of the broker for all tenants
    Pause {
        /// The parts to pause
        #[arg(required = true, value_enum, value_name = "SWITCH")]
        switches: Vec<Switch>,
    },
    /// Resume paused parts of the broker
    Resume {
        /// The parts to resume; all if omitted
        #[arg(value_enum, value_name = "SWITCH")]
        switches: Vec<Switch>,
    },
    /// List, inspect, configure and delete queues
    #[command(subcommand)]
    Queue(QueueCommand),
    /// Push one payload, or each line of standard input
    Push(PushArgs),
    /// Print messages, then acknowledge them
    Pop(PopArgs),
    /// Print new messages without taking them from consumer groups
    Tail(TailArgs),
    /// Send one payload, or each line of standard input, to a topic's current subscribers
    Publish(PublishArgs),
    /// Print the messages of a topic as they arrive
    Subscribe(SubscribeArgs),
    /// List the subscribers and workers of a service or topic
    Members {
        /// Name of the service or topic
        name: String,
    },
    /// List the sessions of clients, or close one
    Connections {
        #[command(subcommand)]
        command: Option<ConnectionsCommand>,
    },
    /// Call a service and print the reply
    Request(RequestArgs),
    /// Serve calls with a fixed reply, or forward them to an HTTP server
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
    /// Manage the options of queues by name pattern
    #[command(subcommand)]
    Policy(PolicyCommand),
    /// Manage the tenants' ephemeral quotas
    #[command(subcommand)]
    Grant(GrantCommand),
    /// Sign a token with JWT_SECRET
    Token(TokenArgs),
    /// Measure calls, fan-out or push/pop on temporary services, topics or queues
    Bench(BenchArgs),
    /// Dump the database of DATABASE_URL or QUEEN_DATA_DIR to a new file
    Backup {
        /// The file to create
        file: PathBuf,
    },
    /// Load a backup into a database that has no broker data
    Restore {
        /// A file that `queen backup` wrote
        file: PathBuf,
    },
    /// Divide this host's CPUs between a broker and a load generator
    Cpus(CpusArgs),
    /// Print a completion script
    Completions {
        /// The shell that will read the script
        shell: clap_complete::Shell,
    },
}
