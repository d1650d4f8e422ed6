//! Parses a client command, and reports the common options that would have no effect on it. Those
//! options are also left out of the command's help.

use clap::parser::ValueSource;
use clap::{ArgMatches, Command, CommandFactory, FromArgMatches};

use super::args::Options;
use super::command::Cli;
use super::token_file::TokenFile;
use super::{CliError, CliResult, lookup, output};
use queen_dial::unix::SocketPath;

/// Common options that select the data. Ignoring one could change the wrong data, so it is an error.
const SELECTING_OPTIONS: [&str; 4] = ["url", "token", "tenant", "ephemeral"];
/// Common options that cause only a warning if they have no effect.
const INTERACTION_OPTIONS: [&str; 2] = ["json", "yes"];
/// Commands on services and topics, which are ephemeral with or without `--ephemeral`.
const EPHEMERAL_COMMANDS: [&str; 5] = ["members", "request", "reply", "publish", "subscribe"];

const COMMANDS_HELP: &str = "\
Usage: queen [SETTINGS]  Run the broker
       queen COMMAND     Use the broker at --url or QUEEN_URL (default http://127.0.0.1:6632)

Calls:
  request                Call a service and print the reply
  reply                  Serve calls with a fixed reply, or forward them to an HTTP server
  services               List the services with their calls, failures and latency
  bench                  Measure the rate and latency of calls, topics or queues

Topics:
  publish, subscribe     Send messages to the current subscribers, or print them
  members                List the subscribers of a topic or the workers of a service

Queues and state:
  push, pop, tail        Store messages, consume them, or watch without consuming
  queue, group, dlq      Manage queues, consumer groups and dead letters
  kv, timer              Manage keys and scheduled messages

Operations:
  status, top            Show health, traffic and what needs attention, once or live
  connections            List or close the sessions of clients
  pause, resume          Stop and restart traffic
  token, grant, policy   Sign tokens; manage tenants' quotas and queue policies
  backup, restore        Copy the database to or from a file
  cpus, completions      Print a CPU layout for load tests, or a shell completion script
";

/// The text of `queen --help`.
pub(super) fn overview() -> String {
    let settings = queen_config::COMMON_SETTINGS.iter();
    let settings = String::from_iter(settings.map(|(name, text)| format!("  {name:23}{text}\n")));
    format!(
        "{COMMANDS_HELP}\nCommon settings, as variables or as flags such as --port and --bind-addr:\n\
         {settings}\n`queen help COMMAND` lists a command's arguments, and `queen help settings` all settings."
    )
}

/// Whether a common option has an effect on a command such as `queue delete`.
fn applies(option: &str, command: &str) -> bool {
    let first_word = command.split(' ').next().unwrap_or_default();
    let is_local = matches!(command, "token" | "backup" | "restore" | "cpus" | "completions");
    match option {
        "url" | "token" | "json" => !is_local,
        "tenant" => !matches!(
            first_word,
            "backup" | "restore" | "cpus" | "completions" | "grant" | "pause" | "resume"
        ),
        "ephemeral" => {
            EPHEMERAL_COMMANDS.contains(&command)
                || matches!(
                    first_word,
                    "queue" | "group" | "push" | "pop" | "tail" | "bench" | "top"
                ) && !matches!(
                    command,
                    "group seek" | "group show" | "group skip" | "group retry"
                )
        }
        "yes" => matches!(
            command,
            "queue delete"
                | "queue purge"
                | "group seek"
                | "group skip"
                | "group retry"
                | "group delete"
                | "dlq purge"
                | "pause"
        ),
        _ => true,
    }
}

fn hide_inapplicable_options(command: Command, path: &str) -> Command {
    if command.has_subcommands() {
        return command.mut_subcommands(|subcommand| {
            let path = format!("{path} {}", subcommand.get_name());
            hide_inapplicable_options(subcommand, path.trim_start())
        });
    }
    command.mut_args(|arg| {
        let option = arg.get_id().as_str();
        let is_implied = option == "ephemeral" && EPHEMERAL_COMMANDS.contains(&path);
        if arg.is_global_set() && (is_implied || !applies(option, path)) {
            arg.hide(true)
        } else {
            arg
        }
    })
}

/// Parses and checks the command line. For `--help` or a syntax error, prints the text and exits.
pub(super) fn parse() -> CliResult<Cli> {
    let mut definition = Cli::command().override_help(overview());
    // Copies the common options to each command.
    definition.build();
    let matches = hide_inapplicable_options(definition, "").get_matches();
    let mut cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    let mut words = Vec::new();
    let mut arguments = &matches;
    while let Some((word, inner)) = arguments.subcommand() {
        words.push(word);
        arguments = inner;
    }
    let command = words.join(" ");
    check_options(&command, arguments)?;
    if applies("url", &command) {
        for url in cli.options.urls() {
            SocketPath::from_url(url)
                .map_err(|error| CliError::Usage(format!("invalid URL: {error}")))?;
        }
        if arguments.value_source("token") != Some(ValueSource::CommandLine) {
            cli.options.token_file = TokenFile::from_env()?;
        }
        lookup::prefer_reachable_broker(&mut cli.options);
    }
    if applies("url", &command) && applies("tenant", &command) {
        lookup::require_tenancy(&cli.options)?;
    }
    let id = match command.as_str() {
        "request" | "reply" => "service",
        "publish" | "subscribe" => "topic",
        "members" => "name",
        _ => "queue",
    };
    if let Ok(Some(name)) = arguments.try_get_one::<String>(id) {
        warn_about_class(&command, &cli.options, name);
    }
    Ok(cli)
}

fn check_options(command: &str, arguments: &ArgMatches) -> CliResult {
    let reason = match command {
        "backup" | "restore" => ", which uses the whole database of DATABASE_URL or QUEEN_DATA_DIR",
        "pause" | "resume" => ", which affects all tenants",
        _ => "",
    };
    let options = SELECTING_OPTIONS.into_iter().chain(INTERACTION_OPTIONS);
    for option in options.filter(|option| !applies(option, command)) {
        let problem = format!("has no effect on `queen {command}`{reason}");
        match arguments.value_source(option) {
            Some(ValueSource::CommandLine) if SELECTING_OPTIONS.contains(&option) => {
                return Err(CliError::Usage(format!("--{option} {problem}")));
            }
            Some(ValueSource::CommandLine) => output::warn(format!("--{option} {problem}")),
            // A variable is set for many commands, so it is reported only where it could mislead.
            Some(ValueSource::EnvVariable) if !reason.is_empty() && option != "token" => {
                output::warn(format!("QUEEN_{} {problem}", option.to_uppercase()));
            }
            _ => {}
        }
    }
    Ok(())
}

/// Warns if `queue` exists only in the other class. Both classes may use a name, so the command
/// still runs.
fn warn_about_class(command: &str, options: &Options, queue: &str) {
    let is_always_ephemeral = EPHEMERAL_COMMANDS.contains(&command);
    let is_ephemeral = options.ephemeral || is_always_ephemeral;
    if !lookup::is_only_in_other_class(options, queue, is_ephemeral) {
        return;
    }
    let hint = if is_always_ephemeral {
        "a durable queue, not a service or topic"
    } else if is_ephemeral {
        "a durable queue; to use it, remove -e"
    } else if applies("ephemeral", command) {
        "an ephemeral queue; to use it, add -e"
    } else {
        "an ephemeral queue, but this command uses durable ones"
    };
    output::warn(format!("{queue} is {hint}"));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assert_documented(command: &Command) {
        let name = command.get_name();
        assert!(command.get_about().is_some(), "{name} has no help text");
        for arg in command.get_arguments() {
            assert!(arg.get_help().is_some(), "{} of {name} has no help text", arg.get_id());
        }
        command.get_subcommands().for_each(assert_documented);
    }

    #[test]
    fn every_command_and_argument_has_help_text() {
        assert_documented(&Cli::command());
    }

    #[test]
    fn overview_lists_every_command_on_one_screen() {
        let text = overview();
        assert!(text.lines().count() <= 40, "{text}");
        assert!(text.lines().all(|line| line.len() <= 100), "{text}");
        let rows = COMMANDS_HELP.lines().skip(2).filter_map(|line| line.strip_prefix("  "));
        let mut listed =
            Vec::from_iter(rows.flat_map(|row| row.split("  ").next().unwrap().split(", ")));
        let definition = Cli::command();
        let mut defined = Vec::from_iter(definition.get_subcommands().map(Command::get_name));
        listed.sort_unstable();
        defined.sort_unstable();
        assert_eq!(listed, defined);
    }
}
