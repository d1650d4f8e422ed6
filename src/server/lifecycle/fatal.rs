//! Fatal errors with their exit codes, and the panic hook.

use std::{backtrace, fmt, panic, process, thread};

use queen_net::listener::ListenError;

/// An error that terminates the process. Exit codes are distinct and follow `sysexits.h` where
/// possible.
#[derive(Debug, thiserror::Error)]
pub enum Fatal {
    #[error(
        "invalid configuration:\n  - {}\nrun `queen help settings` for all settings and their values",
        .errors.join("\n  - ")
    )]
    Configuration { errors: Vec<String> },
    #[error(transparent)]
    Listen(#[from] ListenError),
    #[error("the I/O driver {driver} is unavailable: {err}; set QUEEN_IO=auto")]
    DriverUnavailable {
        /// `uring`, `epoll` or `glommio`.
        driver: &'static str,
        err: std::io::Error,
    },
    #[error("cannot use embedded PostgreSQL: {message}")]
    EmbeddedPostgres { message: String },
    /// The server's version, settings or schema are unsupported.
    #[error("cannot use the PostgreSQL server: {message}")]
    IncompatibleDatabase { message: String },
    /// An OS call failed, for example to create a thread or a descriptor.
    #[error("{operation}: {err}")]
    System { operation: &'static str, err: std::io::Error },
    #[error("shutdown took longer than {limit_ms} ms; in-flight requests were dropped")]
    DrainTimeout { limit_ms: u64 },
    #[error("shutdown forced by SIGINT; in-flight requests were dropped")]
    SecondSignal,
}

impl Fatal {
    pub(crate) const fn exit_code(&self) -> i32 {
        match self {
            Fatal::Configuration { .. } => 78,
            Fatal::Listen(ListenError::InUse { .. } | ListenError::SocketInUse { .. }) => 69,
            Fatal::Listen(ListenError::Other { .. } | ListenError::Socket { .. }) => 68,
            Fatal::DriverUnavailable { .. } => 72,
            Fatal::System { .. } => 71,
            Fatal::EmbeddedPostgres { .. } => 73,
            Fatal::IncompatibleDatabase { .. } => 76,
            Fatal::DrainTimeout { .. } => 75,
            Fatal::SecondSignal => 130,
        }
    }

    /// Prints the error to stderr and exits.
    pub fn exit(&self) -> ! {
        print_error(format_args!("{self}"));
        process::exit(self.exit_code());
    }
}

/// Unlike `eprintln!`, neither blocks if stderr is full nor panics if it is closed.
fn print_error(message: fmt::Arguments<'_>) {
    queen_metrics::finish_logging(&format!("queen: {message}\n"));
}

/// Makes a panic on any thread print a backtrace and abort. A broker that survived the loss of a
/// shard could never serve that shard's queues again.
pub fn abort_on_panic() {
    panic::set_hook(Box::new(|panic| {
        let current = thread::current();
        let name = current.name().unwrap_or("unnamed");
        let trace = backtrace::Backtrace::force_capture();
        print_error(format_args!("this is a bug; thread {name}: {panic}\n{trace}"));
        process::abort();
    }));
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io;
    use std::net::SocketAddr;

    fn all_errors() -> Vec<Fatal> {
        let address = SocketAddr::from(([127, 0, 0, 1], 6632));
        let err = || io::Error::from(io::ErrorKind::PermissionDenied);
        vec![
            Fatal::Configuration {
                errors: vec!["PORT: not a number".into(), "QUEEN_IO: unknown".into()],
            },
            ListenError::InUse { address }.into(),
            ListenError::Other { address, source: err() }.into(),
            Fatal::DriverUnavailable { driver: "uring", err: err() },
            Fatal::System { operation: "starting a shard thread", err: err() },
            Fatal::EmbeddedPostgres { message: "the data directory is locked".into() },
            Fatal::IncompatibleDatabase { message: "fsync is off".into() },
            Fatal::DrainTimeout { limit_ms: 10_000 },
            Fatal::SecondSignal,
        ]
    }

    #[test]
    fn exit_codes_are_distinct() {
        let mut codes: Vec<i32> = all_errors().iter().map(Fatal::exit_code).collect();
        codes.sort_unstable();
        let count = codes.len();
        codes.dedup();
        assert_eq!(codes.len(), count);
        assert!(codes.iter().all(|exit_code| (1..=255).contains(exit_code)));
    }

    #[test]
    fn messages_include_details() {
        let message: Vec<String> = all_errors().iter().map(Fatal::to_string).collect();
        assert!(
            message[0].contains("PORT: not a number") && message[0].contains("QUEEN_IO: unknown")
        );
        assert!(message[1].contains("127.0.0.1:6632") && message[1].contains("ss -ltnp"));
    }
}
