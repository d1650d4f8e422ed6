//! Derives the broker's command line, its help and the tables in `docs/reference/configuration.md`
//! from [`Settings`].

use clap::builder::ValueParser;
use clap::{Arg, Command, CommandFactory};

use super::parse::{env_names, is_secret, validate};
use super::settings::Settings;

/// The settings in `queen --help` and at the top of the settings page, with a summary of each.
pub const COMMON_SETTINGS: [(&str, &str); 10] = [
    ("PORT", "Port to listen on (default 6632)"),
    ("QUEEN_BIND_ADDR", "Address to listen on (default 127.0.0.1); 0.0.0.0 for all interfaces"),
    ("QUEEN_MEMORY_BYTES", "Memory to use, such as 2GiB (default: the cgroup's limit)"),
    ("QUEEN_DURABLE", "Set to off to run without PostgreSQL and durable queues"),
    ("QUEEN_DATA_DIR", "Directory of embedded PostgreSQL (default ./queen-data, except for root)"),
    ("DATABASE_URL", "An external PostgreSQL server to use instead; has no flag"),
    ("JWT_SECRET", "The secret that signs tokens; turns on authentication, and has no flag"),
    ("JWT_ENABLED", "Set to off to listen beyond loopback without authentication"),
    ("QUEEN_TLS_CERT", "PEM file with a certificate chain; turns on TLS"),
    ("QUEEN_TLS_KEY", "PEM file with its private key"),
];

/// The text of `queen help settings`.
pub fn settings_help() -> String {
    command().render_help().to_string()
}

/// Builds the command line. It has no flags for secrets and accepts any string as a value, leaving
/// validation to [`Loader`](super::parse::Loader).
pub(super) fn command() -> Command {
    let mut command = Command::new("queen")
        .version(env!("CARGO_PKG_VERSION"))
        .about("The broker's settings. Each is a variable and a flag, which takes precedence.")
        .override_usage("queen [SETTINGS]")
        .disable_help_flag(true)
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
        let mut tables = "\n## Common settings\n\n| Variable | Purpose |\n|---|---|\n".to_owned();
        for (name, summary) in COMMON_SETTINGS {
            tables += &format!("| `{name}` | {summary}. |\n");
        }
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
    fn common_settings_exist_and_state_their_real_defaults() {
        let command = Settings::command();
        for (name, summary) in COMMON_SETTINGS {
            let arg = command.get_arguments().find(|arg| env_names(arg)[0] == name).expect(name);
            assert_eq!(is_secret(arg), summary.ends_with("has no flag"), "{name}");
            if let ([default], true) = (arg.get_default_values(), summary.contains("(default")) {
                assert!(summary.contains(&format!("(default {})", default.display())), "{name}");
            }
        }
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
