//! The PostgreSQL faults that can be injected.

use std::time::{Duration, Instant};

use clap::ValueEnum;
use queen_loadtest::LoadError;
use rustix::process::Signal;

use super::database::Database;

/// Time between stopping and starting the server in a restart loop.
const RESTART_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Fault {
    /// The server is shut down.
    Stopped,
    /// All processes are suspended (SIGSTOP), so connections open but get no response.
    Hanging,
    /// The server is stopped and started repeatedly.
    Restarted,
    /// Sessions are terminated as they reconnect.
    Sessions,
    /// No space is left for data or WAL.
    DiskFull,
}

impl Fault {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Fault::Stopped => "stopped",
            Fault::Hanging => "hanging",
            Fault::Restarted => "restarted",
            Fault::Sessions => "sessions killed",
            Fault::DiskFull => "disk full",
        }
    }

    /// Returns whether the database is unusable for the whole duration of the fault.
    pub(crate) fn is_continuous(self) -> bool {
        match self {
            Fault::Stopped | Fault::Hanging | Fault::DiskFull => true,
            Fault::Restarted | Fault::Sessions => false,
        }
    }

    pub(crate) fn begin(self, database: &mut Database) -> Result<(), LoadError> {
        match self {
            Fault::Stopped | Fault::Restarted => database.stop(),
            Fault::Hanging => database.signal_all(Signal::STOP),
            Fault::DiskFull => database.disk().fill()?,
            Fault::Sessions => {}
        }
        Ok(())
    }

    /// Called periodically while the fault is active. `last_toggle` is the time of the latest stop
    /// or start.
    pub(crate) fn sustain(
        self,
        database: &mut Database,
        last_toggle: &mut Instant,
    ) -> Result<(), LoadError> {
        match self {
            Fault::Restarted if last_toggle.elapsed() >= RESTART_INTERVAL => {
                if database.is_running() {
                    database.stop();
                } else {
                    database.start()?;
                }
                *last_toggle = Instant::now();
            }
            Fault::Sessions => {
                database.terminate_session();
            }
            Fault::DiskFull => {
                database.switch_wal();
                // Remove any space that PostgreSQL has freed.
                database.disk().fill()?;
            }
            Fault::Stopped | Fault::Hanging | Fault::Restarted => {}
        }
        Ok(())
    }

    /// Clears the fault and waits until the server accepts connections.
    pub(crate) fn end(self, database: &mut Database) -> Result<(), LoadError> {
        match self {
            Fault::Hanging => database.signal_all(Signal::CONT),
            Fault::DiskFull => database.disk().restore_capacity()?,
            Fault::Stopped | Fault::Restarted | Fault::Sessions => {}
        }
        database.start()
    }
}
