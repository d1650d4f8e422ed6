//! Derives the user-facing command line, and the tables in `docs/reference/configuration.md`, from
//! [`Settings`].

use clap::builder::ValueParser;
use clap::{Arg, Command, CommandFactory};

use super::parse::{env_names, is_secret, validate};
use super::settings::Settings;

/// Builds the command line. It has no flags for secrets and accepts any string as a value, leaving
/// validation to [`Loader`](super::parse::Loader).
pub(super) fn command() -> Command {
    let mut command = Command::new("queen")
        .version(env!("CARGO_PKG_VERSION"))
        .about("HTTP/JSON message broker with ephemeral queues in RAM and durable queues in PostgreSQL")
        .override_usage("queen [OPTIONS]    run the broker\n       queen <COMMAND>    use a broker; `queen -h` lists the commands")
        .next_line_help(true);
    let mut secrets = "Sizes and durations may have a unit, such as 1GiB or 30s.\n\n\
        Secrets (environment only, because other users can see flags):"
        .to_owned();
    for arg in Settings::command().get_arguments() {
        let names = env_names(arg).join(", ");
        let help = description(arg);
        let values =
            accepted_values(arg).map(|values| format!(" [values: {values}]")).unwrap_or_default();
        if is_secret(arg) {
            secrets += &format!("\n  {names}\n          {help}{values}");
            continue;
        }
        let flag = arg
            .clone()
            .env(None)
            .value_parser(ValueParser::string())
            .value_name("VALUE")
            // Report a negative number as out of range rather than as an unknown flag.
            .allow_hyphen_values(true)
            .help(format!("{help}\n[env: {names}]{values}"));
        command = command.arg(flag);
    }
    command.after_help(secrets)
}

fn description(arg: &Arg) -> String {
    format!("{}.", arg.get_help().expect("every setting has a doc comment"))
}

/// Describes the values that a setting accepts, using its parser's error for an invalid value.
/// Returns `None` for free-form text.
fn accepted_values(arg: &Arg) -> Option<String> {
    validate(arg, "?").err()
}

#[cfg(test)]
mod tests {
    use std::{env, fs};

    use super::*;

    fn markdown_tables() -> String {
        let mut tables = String::new();
        let mut heading = None;
        let command = Settings::command();
        for arg in command.get_arguments() {
            if heading != arg.get_help_heading() {
                heading = arg.get_help_heading();
                tables += &format!("\n## {}\n\n", heading.unwrap());
                tables += "| Variable | Default | Values | Description |\n|---|---|---|---|\n";
            }
            let default = arg.get_default_values().first();
            tables += &format!(
                "| `{}`{} | {} | {} | {} |\n",
                env_names(arg).join("`, alias `"),
                if is_secret(arg) { " (secret)" } else { "" },
                default.map_or(String::new(), |value| format!("`{}`", value.display())),
                accepted_values(arg).as_deref().unwrap_or("text"),
                description(arg),
            );
        }
        tables
    }

    #[test]
    fn configuration_docs_are_current() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/configuration.md");
        let page = fs::read_to_string(path).unwrap();
        let (intro, rest) = page.split_once("-->\n").expect("start marker");
        let (_, notes) = rest.split_once("<!--").expect("end marker");
        let expected = format!("{intro}-->\n{}\n<!--{notes}", markdown_tables());
        if env::var("UPDATE_DOCS").is_ok_and(|value| value == "1") {
            fs::write(path, expected).unwrap();
        } else {
            assert!(page == expected, "{path} is stale; rerun with UPDATE_DOCS=1");
        }
    }
}
