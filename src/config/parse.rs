//! Merges flags and environment variables into typed [`Settings`].
//!
//! clap's own environment handling has no aliases, does not treat empty variables as unset and
//! stops at the first error. Values are therefore collected as strings and validated one at a time.

use std::collections::HashMap;
use std::error::Error as _;
use std::ffi::{OsStr, OsString};
use std::net::SocketAddr;

use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Args, Command, CommandFactory, FromArgMatches};

use super::settings::{ENV_ALIASES, Settings};
use queen_wire::text;

/// Another program has the same value, in which white space may be intended.
const VERBATIM_SETTINGS: [&str; 2] = ["JWT_SECRET", "PG_PASSWORD"];

/// Accumulates errors and warnings while the configuration is built.
#[derive(Default)]
pub(super) struct Loader {
    /// Maps each explicitly set setting, by variable name, to the flag, variable or alias that set
    /// it.
    sources: HashMap<String, String>,
    /// The variable name and error of each invalid value. It is dropped if the setting is unused.
    invalid_values: Vec<(String, String)>,
    pub(super) errors: Vec<String>,
    pub(super) warnings: Vec<String>,
}

impl Loader {
    /// Parses all settings. An invalid value is recorded as an error and replaced by the default.
    pub(super) fn parse(
        &mut self,
        flags: &ArgMatches,
        env: &impl Fn(&str) -> Option<OsString>,
    ) -> Settings {
        let mut valid_args = vec!["queen".to_owned()];
        for arg in Settings::command().get_arguments() {
            let Some((source, value)) = read_flag(arg, flags).or_else(|| self.read_env(arg, env))
            else {
                continue;
            };
            let name = env_names(arg)[0].to_owned();
            match to_argument(arg, &value) {
                Ok(argument) => valid_args.push(argument),
                Err(expected) => {
                    self.invalid_values.push((name.clone(), format!("{source} must be {expected}")))
                }
            }
            self.sources.insert(name, source);
        }
        let matches =
            Settings::command().mut_args(|arg| arg.env(None)).try_get_matches_from(valid_args);
        matches
            .and_then(|matches| Settings::from_arg_matches(&matches))
            .expect("every value was validated")
    }

    /// Returns the name and value of the setting's variable or, if that is unset, of its alias.
    fn read_env(
        &mut self,
        arg: &Arg,
        env: &impl Fn(&str) -> Option<OsString>,
    ) -> Option<(String, OsString)> {
        let mut found = None;
        for name in env_names(arg) {
            let value = env(name).unwrap_or_default();
            match &found {
                _ if text::trim(&value.to_string_lossy()).is_empty() => {}
                _ if is_service_link(name, &value) => {
                    self.warnings.push(service_link_warning(name))
                }
                None => found = Some((name.to_owned(), value)),
                Some((primary, used)) if value != *used => {
                    self.warnings.push(format!("{name} is ignored because {primary} is set"));
                }
                Some(_) => {}
            }
        }
        found
    }

    /// Whether the user supplied a value, valid or not.
    pub(super) fn is_set(&self, name: &str) -> bool {
        self.sources.contains_key(name)
    }

    /// Whether a setting of the group has an invalid value, and has not been marked as unused.
    pub(super) fn has_invalid<Group: Args>(&self) -> bool {
        let names = group_names::<Group>();
        self.invalid_values.iter().any(|(name, _)| names.contains(name))
    }

    /// The setting's name as the user wrote it, for error messages.
    pub(super) fn source(&self, name: &'static str) -> &str {
        self.sources.get(name).map_or(name, String::as_str)
    }

    /// Marks settings as unused, so that their values may be invalid. Adds one warning that lists
    /// those that are set.
    pub(super) fn warn_ignored(&mut self, reason: &str, names: &[&str]) {
        self.invalid_values.retain(|(name, _)| !names.contains(&name.as_str()));
        let ignored: Vec<&str> = names.iter().copied().filter(|name| self.is_set(name)).collect();
        if !ignored.is_empty() {
            let verb = if ignored.len() == 1 { "is" } else { "are" };
            self.warnings.push(format!("{reason}: {} {verb} ignored", ignored.join(", ")));
        }
    }

    /// Like [`Loader::warn_ignored`], but warns only about the settings with invalid values.
    pub(super) fn ignore_invalid(&mut self, reason: &str, names: &[impl AsRef<str>]) {
        let is_invalid = |name: &&str| self.invalid_values.iter().any(|(other, _)| other == name);
        let invalid = Vec::from_iter(names.iter().map(AsRef::as_ref).filter(is_invalid));
        self.warn_ignored(reason, &invalid);
    }

    /// Returns the invalid values of the settings in use, followed by the other errors.
    pub(super) fn into_errors(self) -> Vec<String> {
        self.invalid_values.into_iter().map(|(_, error)| error).chain(self.errors).collect()
    }
}

/// Returns `--flag=value` if the value is valid. The error completes "NAME must be ...".
fn to_argument(arg: &Arg, value: &OsStr) -> Result<String, String> {
    let value = value.to_str().ok_or("UTF-8")?;
    let is_verbatim = VERBATIM_SETTINGS.contains(&env_names(arg)[0]);
    let value = if is_verbatim { value } else { text::trim(value) };
    match validate(arg, value) {
        Ok(()) => Ok(format!("{}={value}", flag_name(arg))),
        Err(expected) if is_secret(arg) => Err(expected),
        Err(expected) => {
            let excerpt: String = value.chars().take(80).collect();
            Err(format!("{expected}, not {excerpt:?}"))
        }
    }
}

fn read_flag(arg: &Arg, flags: &ArgMatches) -> Option<(String, OsString)> {
    let id = arg.get_id().as_str();
    if is_secret(arg) || flags.value_source(id) != Some(ValueSource::CommandLine) {
        return None;
    }
    Some((flag_name(arg), flags.get_one::<String>(id)?.into()))
}

/// Runs the setting's value parser. The error describes the accepted values.
pub(super) fn validate(arg: &Arg, value: &str) -> Result<(), String> {
    Command::new("queen")
        .arg(arg.clone())
        .try_get_matches_from(["queen", &format!("{}={value}", flag_name(arg))])
        .map(drop)
        .map_err(|err| err.source().map_or("non-empty".to_owned(), ToString::to_string))
}

pub(super) fn is_secret(arg: &Arg) -> bool {
    arg.is_hide_set()
}

fn flag_name(arg: &Arg) -> String {
    format!("--{}", arg.get_long().expect("every setting declares `long`"))
}

/// The setting's environment variable, followed by its aliases.
pub(super) fn env_names(arg: &Arg) -> Vec<&str> {
    let name = arg.get_env().and_then(|name| name.to_str()).expect("every setting declares `env`");
    let aliases = ENV_ALIASES.iter().filter(|(primary, _)| *primary == name);
    [name].into_iter().chain(aliases.map(|(_, alias)| *alias)).collect()
}

/// The environment variables of one group of settings, without aliases.
pub(super) fn group_names<Group: Args>() -> Vec<String> {
    let command = Group::augment_args(Command::new("queen"));
    command.get_arguments().map(|arg| env_names(arg)[0].to_owned()).collect()
}

/// Names of all environment variables that the broker reads, including aliases.
pub(super) fn setting_names() -> Vec<String> {
    Settings::command().get_arguments().flat_map(env_names).map(str::to_owned).collect()
}

/// Whether this is the variable `SERVICE_PORT=tcp://ADDRESS:PORT`, which Kubernetes sets for every
/// service in a pod's namespace.
pub(super) fn is_service_link(name: &str, value: &OsStr) -> bool {
    let url = value.to_str().and_then(|value| value.split_once("://"));
    name.ends_with("_PORT")
        && url.is_some_and(|(protocol, address)| {
            ["tcp", "udp", "sctp"].contains(&protocol) && address.parse::<SocketAddr>().is_ok()
        })
}

pub(super) fn service_link_warning(name: &str) -> String {
    format!(
        "{name} is a Kubernetes service link and is ignored; set `enableServiceLinks: false` in \
         the pod's spec"
    )
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn flags_match_variable_names() {
        for arg in Settings::command().get_arguments() {
            let name = env_names(arg)[0].trim_start_matches("QUEEN_");
            assert_eq!(arg.get_long().unwrap(), name.to_lowercase().replace('_', "-"));
        }
    }

    #[test]
    fn every_size_and_duration_accepts_a_unit() {
        for arg in Settings::command().get_arguments() {
            let name = env_names(arg)[0];
            let value = match name.rsplit('_').next() {
                _ if name == "QUEEN_MEMORY_BYTES" => "1GiB",
                _ if name.contains("_BYTES") => "1MiB",
                Some("US" | "MS") => "100ms",
                Some("S" | "DAYS") => "1d",
                _ => continue,
            };
            assert_eq!(validate(arg, value), Ok(()), "{name}");
        }
    }

    #[test]
    fn names_are_unique() {
        let names = setting_names();
        let unique: HashSet<&str> = names.iter().map(String::as_str).collect();
        assert_eq!(unique.len(), names.len());
        assert!(ENV_ALIASES.iter().all(|(_, alias)| unique.contains(alias)));
    }
}
