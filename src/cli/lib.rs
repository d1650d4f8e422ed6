//! The entry point. Plain `queen` runs the broker, and `queen COMMAND` runs a client or a tool.
//!
//! `command` lists the commands, `client` sends their HTTP requests and `output` prints the results.

mod activity;
mod admin;
mod allocator;
mod args;
mod backup;
mod backup_database;
mod backup_tools;
mod bench;
mod bridge;
mod client;
mod command;
mod connections;
mod cpus;
mod groups;
mod input;
mod invocation;
mod json;
mod listing;
mod lookup;
mod messages;
mod output;
mod pop;
mod producer;
mod queues;
mod request_reply;
mod services;
mod signals;
mod status;
mod token;
mod token_file;
mod top;

use std::ffi::OsString;
use std::io::{self, Write};
use std::{env, process};

use clap::error::ErrorKind;
use clap::{CommandFactory, Parser};

use self::client::Client;
use self::command::{Cli, Command};
use self::signals::Signals;
use queen_config::{self as config, Config, ConfigError, Host};
use queen_server::fatal::{self, Fatal};
use queen_server::{self as server, startup};

/// Why a command failed. `docs/reference/cli.md` lists the exit codes.
#[derive(Debug, thiserror::Error)]
enum CliError {
    /// The operation failed for a reason that no other variant covers.
    #[error("{0}")]
    Failed(String),
    /// The arguments or the input are invalid.
    #[error("{0}")]
    Usage(String),
    #[error("{0}")]
    NotFound(String),
    /// The broker responded with 401 or 403.
    #[error("{0}")]
    Denied(String),
    /// The broker responded with 429. A retry may succeed.
    #[error("{0}")]
    Overloaded(String),
    /// The broker is unreachable or cannot serve the request now, or a reply timed out. A retry may succeed.
    #[error("{0}")]
    Unavailable(String),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("unexpected JSON: {0}")]
    Json(#[from] serde_json::Error),
    #[error(transparent)]
    Broker(#[from] Fatal),
}

impl CliError {
    fn no_session() -> CliError {
        let message = "cannot open a session; check the connection limits and any proxy";
        CliError::Unavailable(message.to_owned())
    }
}

impl From<queen_rpc::Error> for CliError {
    fn from(error: queen_rpc::Error) -> CliError {
        use queen_rpc::Error::{Invalid, Rejected, Unavailable};
        let variant = match error {
            Rejected { status: 400, .. } | Invalid(_) => CliError::Usage,
            Rejected { status: 401 | 403, .. } => CliError::Denied,
            Unavailable(_) => CliError::Unavailable,
            _ => CliError::Failed,
        };
        variant(error.to_string())
    }
}

type CliResult<T = ()> = Result<T, CliError>;

/// Runs the broker or a client command. On failure, exits with the error's exit code.
pub fn main() {
    fatal::abort_on_panic();
    let result = if env::args_os().skip(1).take(2).eq(["help", "settings"]) {
        output::line(config::settings_help().trim_end())
    } else if is_client_invocation() {
        invocation::parse().and_then(run)
    } else {
        serve()
    };
    let Err(error) = result else {
        return;
    };
    let code = match &error {
        CliError::Broker(fatal) => fatal.exit(),
        // A closed pipe, as in `queen tail orders | head`, is not a failure.
        CliError::Io(error) if error.kind() == io::ErrorKind::BrokenPipe => return,
        CliError::Failed(_) | CliError::Io(_) | CliError::Json(_) => 1,
        CliError::Usage(_) => 2,
        CliError::NotFound(_) => 3,
        CliError::Denied(_) => 4,
        CliError::Overloaded(_) | CliError::Unavailable(_) => 5,
    };
    output::warn(error);
    process::exit(code);
}

/// Whether the first argument is a command or one of the client's options.
fn is_client_invocation() -> bool {
    env::args_os().nth(1).is_some_and(|first| {
        let error = Cli::try_parse_from(env::args_os().take(2)).err();
        !first.as_encoded_bytes().starts_with(b"-")
            || !matches!(
                error.map(|error| error.kind()),
                Some(
                    ErrorKind::UnknownArgument | ErrorKind::DisplayHelp | ErrorKind::DisplayVersion
                )
            )
    })
}

fn serve() -> CliResult {
    if env::args_os().any(|argument| argument == "-h" || argument == "--help") {
        return output::line(invocation::overview());
    }
    let mut config = load_config(env::args_os())?;
    config.fit_open_files(config::raise_open_files_limit());
    allocator::fit_to(config.memory.bytes);
    Ok(startup::serve(&config)?)
}

fn run(Cli { options, command }: Cli) -> CliResult {
    let client = &Client::new(options);
    // These commands read the broker's own environment variables.
    let config = || load_config(env::args_os().take(1));
    match command {
        Command::Status => status::status(client),
        Command::Top(args) => top::run(client, &args),
        Command::Services { name: None } => services::list(client),
        Command::Services { name: Some(name) } => services::show(client, &name),
        Command::Pause { switches } => status::pause(client, &switches),
        Command::Resume { switches } => status::resume(client, switches),
        Command::Queue(command) => admin::queue(client, command),
        Command::Group(command) => groups::group(client, command),
        Command::Dlq(command) => admin::dlq(client, command),
        Command::Kv(command) => admin::kv(client, command),
        Command::Timer(command) => admin::timer(client, command),
        Command::Policy(command) => admin::policy(client, command),
        Command::Grant(command) => admin::grant(client, command),
        Command::Push(args) => Signals::defer(|signals| messages::push(client, &args, signals)),
        Command::Pop(args) => Signals::defer(|signals| pop::run(client, &args, signals)),
        Command::Tail(args) => messages::tail(client, &args),
        Command::Publish(args) => {
            Signals::defer(|signals| messages::publish(client, &args, signals))
        }
        Command::Subscribe(args) => messages::subscribe(client, &args.topic, args.count),
        Command::Members { name } => admin::members(client, &name),
        Command::Connections { command } => connections::run(client, command),
        Command::Request(args) => request_reply::request(client, &args),
        Command::Reply(args) => request_reply::reply(client, &args),
        Command::Bench(args) => Signals::defer(|signals| bench::run(client, &args, signals)),
        Command::Cpus(args) => cpus::run(&args),
        Command::Token(args) => token::issue(&args, client.options.tenant.as_deref()),
        Command::Backup { file } => backup::backup(&config()?, &file),
        Command::Restore { file } => backup::restore(&config()?, &file),
        Command::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Cli::command(), "queen", &mut script);
            Ok(io::stdout().write_all(&script)?)
        }
    }
}

/// Calls `action` with the properties of this machine.
fn with_host<T>(action: impl FnOnce(&Host<'_>) -> T) -> CliResult<T> {
    let usable_cpus = server::usable_cpus()
        .map_err(|err| Fatal::System { operation: "reading the CPU affinity mask", err })?;
    Ok(action(&Host {
        cgroup: config::CgroupLimits::detect(),
        usable_cpus: &usable_cpus,
        cpuset: &server::cpuset,
        read_file: &config::read_system_file,
        has_postgres: &startup::has_postgres,
    }))
}

/// Loads the broker's configuration. For `--version`, prints the text and exits.
fn load_config(arguments: impl Iterator<Item = OsString>) -> CliResult<Config> {
    match with_host(|host| Config::load(arguments, |name| env::var_os(name), host))? {
        Ok(mut config) => {
            config.warn_about_unknown_variables(env::vars_os());
            Ok(config)
        }
        Err(ConfigError::Version(text)) => {
            io::stdout().write_all(text.as_bytes())?;
            process::exit(0)
        }
        Err(ConfigError::Invalid(errors)) => Err(Fatal::Configuration { errors }.into()),
    }
}
