//! Logging setup: one text or JSON line per event on stderr.

use std::io::{self, IsTerminal};

use tracing_subscriber::EnvFilter;

/// Installs the global logger. `filter` uses `RUST_LOG` syntax, for example
/// `info,queen_net=debug`; an empty filter means `info`.
///
/// # Errors
/// The filter is invalid or a logger is already installed.
pub fn init_logging(filter: &str, as_json: bool) -> Result<(), String> {
    let filter = EnvFilter::builder()
        .parse(if filter.trim().is_empty() { "info" } else { filter })
        .map_err(|err| format!("invalid log filter {filter:?}: {err}"))?;
    let logs = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(io::stderr)
        .with_ansi(io::stderr().is_terminal())
        .with_target(false)
        // A failed write to stderr would be reported with `eprintln!`, which would panic.
        .log_internal_errors(false);
    let started = if as_json {
        logs.json().flatten_event(true).try_init()
    } else {
        logs.compact().try_init()
    };
    started.map_err(|err| format!("cannot initialize logging: {err}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_filter_is_an_error() {
        let err = init_logging("queen=loud", false).unwrap_err();
        assert!(err.contains("queen=loud"), "{err}");
    }
}
