//! The PostgreSQL server that faults are injected into. It runs outside the broker, which would
//! otherwise restart it.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::time::Duration;

use postgres::NoTls;
use queen_loadtest::interrupt::Interrupt;
use queen_loadtest::{LoadError, pin};
use queen_postgres::{EmbeddedConfig, EmbeddedPostgres};
use rustix::process::{Pid, Signal, kill_process, setpriority_process};

use super::disk::Disk;
use crate::commands::embedded_postgres::{self, STOP_TIMEOUT};

/// The highest nice value (setpriority(2)).
const LOWEST_PRIORITY: i32 = 19;

/// Applies to the current thread and its children, so that PostgreSQL does not delay the generator
/// when they share a core.
pub(crate) fn pin_with_low_priority(cpu: usize) -> Result<(), LoadError> {
    pin::pin(&[cpu])?;
    Ok(setpriority_process(None, LOWEST_PRIORITY).map_err(io::Error::from)?)
}

/// Dropping it stops the server and deletes its files.
#[derive(Debug)]
pub(crate) struct Database {
    // Declared before `disk` so that it is dropped first.
    server: EmbeddedPostgres,
    disk: Disk,
    interrupt: Interrupt,
}

impl Database {
    /// Initialises and starts a server, which inherits this thread's affinity and priority.
    pub(crate) fn create(interrupt: &Interrupt) -> Result<Database, LoadError> {
        let installations = embedded_postgres::installations()?;
        let disk = Disk::create()?;
        let config = EmbeddedConfig::new(disk.data().join("postgres"), installations);
        let mut database = Database {
            server: EmbeddedPostgres::open(config).map_err(io::Error::other)?,
            disk,
            interrupt: interrupt.clone(),
        };
        database.start()?;
        Ok(database)
    }

    pub(crate) fn disk(&self) -> &Disk {
        &self.disk
    }

    /// Returns the broker's connection settings, which stay valid across restarts.
    pub(crate) fn env_vars(&self) -> Vec<(&'static str, String)> {
        let address = self.server.address().expect("PostgreSQL was started");
        vec![
            ("PG_HOST", self.socket_link().display().to_string()),
            ("PG_PORT", address.port.to_string()),
            ("PG_USER", address.user.to_owned()),
            ("PG_DATABASE", address.database.to_owned()),
        ]
    }

    /// A stable symlink to the socket directory, which changes on every start.
    fn socket_link(&self) -> PathBuf {
        self.disk.root().join("socket")
    }

    /// Starts the server if necessary and waits until it accepts connections.
    pub(crate) fn start(&mut self) -> Result<(), LoadError> {
        embedded_postgres::start(&mut self.server, &self.interrupt)?;
        let address = self.server.address().expect("PostgreSQL was started");
        let link = self.socket_link();
        match fs::remove_file(&link) {
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error.into()),
            _ => symlink(address.socket_dir, link)?,
        }
        Ok(())
    }

    pub(crate) fn stop(&mut self) {
        self.server.stop(STOP_TIMEOUT);
    }

    pub(crate) fn is_running(&mut self) -> bool {
        self.server.is_running()
    }

    /// Signals the postmaster before its children, so that it cannot fork one that is missed.
    pub(crate) fn signal_all(&self, signal: Signal) {
        let Some(postmaster) = self.postmaster() else {
            return;
        };
        send(postmaster, signal);
        for process in children(postmaster) {
            send(process, signal);
        }
    }

    /// Terminates the oldest client backend. Returns false if there is none.
    pub(crate) fn terminate_session(&self) -> bool {
        let oldest = self.postmaster().and_then(|postmaster| {
            let sessions = children(postmaster).into_iter().filter(|&process| is_session(process));
            sessions.min_by_key(|process| process.as_raw_nonzero())
        });
        oldest.inspect(|&process| send(process, Signal::TERM)).is_some()
    }

    /// Forces a new WAL segment to consume disk space. Returns false on failure, which is expected
    /// once the disk is full.
    pub(crate) fn switch_wal(&self) -> bool {
        let Some(address) = self.server.address() else {
            return false;
        };
        let client = embedded_postgres::client_config(&address)
            .connect_timeout(Duration::from_secs(1))
            .connect(NoTls);
        // The switch does nothing unless WAL was written, so assign a transaction id first.
        let text = "SELECT txid_current(); SELECT pg_switch_wal()";
        client.is_ok_and(|mut client| client.batch_execute(text).is_ok())
    }

    fn postmaster(&self) -> Option<Pid> {
        Pid::from_raw(i32::try_from(self.server.pid()?).ok()?)
    }
}

impl Drop for Database {
    fn drop(&mut self) {
        // The server may still be suspended.
        self.signal_all(Signal::CONT);
        self.stop();
    }
}

/// Ignores errors, because the process may have exited.
fn send(process: Pid, signal: Signal) {
    let _ = kill_process(process, signal);
}

fn children(process: Pid) -> Vec<Pid> {
    let number = process.as_raw_nonzero();
    let path = format!("/proc/{number}/task/{number}/children");
    let text = fs::read_to_string(path).unwrap_or_default();
    text.split_whitespace().filter_map(|number| Pid::from_raw(number.parse().ok()?)).collect()
}

/// Recognises client backends by `[local]` in their process title.
fn is_session(process: Pid) -> bool {
    let path = format!("/proc/{}/cmdline", process.as_raw_nonzero());
    fs::read(path).is_ok_and(|title| String::from_utf8_lossy(&title).contains("[local]"))
}
