//! Spawns, adopts, monitors and stops the postmaster, PostgreSQL's main process.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Child;
use std::time::{Duration, Instant};

use rustix::process::Signal;

use super::data_dir::DataDir;
use super::deadline::{sleep_poll_interval, wait_until};
use super::error::EmbeddedError;
use super::installation::Installation;
use super::pid_file::PidFile;
use super::probe::{self, ProbeResult};
use super::process::{ProcessId, server_processes};
use super::progress::StartupMonitor;
use super::server_log::ServerLog;
use super::socket_dir;
use super::{CLEANUP_TIMEOUT, PORT};

/// How the server was stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stopped {
    NotRunning,
    /// Clean shutdown with a checkpoint.
    Fast,
    /// Immediate shutdown; the next start runs crash recovery.
    Immediate,
    /// SIGKILL; the next start runs crash recovery.
    Killed,
    /// The process did not exit in time, even after SIGKILL.
    StillRunning,
}

#[derive(Debug)]
pub(super) enum StartupOutcome {
    Ready,
    /// The process exited before it became ready. Contains the exit status, if known.
    Exited(String),
}

#[derive(Debug)]
pub(super) struct Postmaster {
    pub(super) process: ProcessId,
    /// `None` for an adopted server, which is one that an earlier process started.
    child: Option<Child>,
    pub(super) socket_dir: Option<PathBuf>,
    pub(super) port: u16,
}

impl Postmaster {
    /// Starts the server without waiting for it to become ready.
    pub(super) fn spawn(
        dir: &DataDir,
        installation: &Installation,
        log: File,
        socket_dir: &Path,
    ) -> Result<Postmaster, EmbeddedError> {
        let program = installation.postgres();
        let spawn_error = |err| dir.account.spawn_error(&program, err);
        let mut command = dir.account.command(&program);
        command.arg("-D").arg(dir.cluster());
        // The broker depends on these, so they override postgresql.conf.
        let settings = [
            "listen_addresses=".to_owned(),
            format!("unix_socket_directories={}", socket_dir.display()),
            "unix_socket_permissions=0700".to_owned(),
            format!("port={PORT}"),
            "log_destination=stderr".to_owned(),
            "logging_collector=off".to_owned(),
            "lc_messages=C".to_owned(),
            "cluster_name=queen".to_owned(),
            // The default uses /dev/shm, where systemd removes a user's files at their last logout.
            "dynamic_shared_memory_type=mmap".to_owned(),
        ];
        for setting in settings {
            command.arg("-c").arg(setting);
        }
        command.stdout(log.try_clone().map_err(spawn_error)?).stderr(log);
        let child = command.spawn().map_err(spawn_error)?;
        let process = ProcessId::new(child.id()).expect("a child has a valid PID");
        Ok(Postmaster {
            process,
            child: Some(child),
            socket_dir: Some(socket_dir.to_owned()),
            port: PORT,
        })
    }

    /// Finds a running server through `postmaster.pid`.
    pub(super) fn find(cluster: &Path) -> Option<Postmaster> {
        let file = PidFile::read(cluster)?;
        file.process.is_server_of(cluster).then(|| Postmaster {
            process: file.process,
            child: None,
            socket_dir: file.socket_dir,
            port: file.port,
        })
    }

    pub(super) fn is_alive(&mut self, cluster: &Path) -> bool {
        self.exit_status(cluster).is_none()
    }

    /// Returns `None` while the process runs. Reaps an exited child, because the next server would
    /// mistake a zombie for a live postmaster.
    fn exit_status(&mut self, cluster: &Path) -> Option<String> {
        match &mut self.child {
            Some(child) => match child.try_wait() {
                Ok(status) => status.map(|status| status.to_string()),
                Err(err) => Some(err.to_string()),
            },
            None => (!self.process.is_server_of(cluster)).then(|| "process exited".to_owned()),
        }
    }

    /// Waits until the server accepts connections or exits. Log output and "starting up" responses
    /// reset the stall timeout.
    pub(super) fn wait_until_ready(
        &mut self,
        cluster: &Path,
        log: &ServerLog,
        monitor: &mut StartupMonitor<'_>,
    ) -> Result<StartupOutcome, EmbeddedError> {
        let mut last_progress = Instant::now();
        let mut log_bytes = log.bytes();
        let mut reported = false;
        loop {
            if let Some(status) = self.exit_status(cluster) {
                return Ok(StartupOutcome::Exited(status));
            }
            monitor.check_cancelled()?;
            match self.probe(cluster) {
                ProbeResult::Ready => return Ok(StartupOutcome::Ready),
                ProbeResult::Rejected(response) => {
                    let log = log.path().to_owned();
                    return Err(EmbeddedError::Rejected { response, log });
                }
                ProbeResult::NotReady => {
                    last_progress = Instant::now();
                    if !reported {
                        monitor.begin_phase(
                            "waiting for PostgreSQL to finish startup, recovery or shutdown",
                        )?;
                        reported = true;
                    }
                }
                ProbeResult::NoResponse => {}
            }
            let bytes = log.bytes();
            if bytes != log_bytes {
                log_bytes = bytes;
                last_progress = Instant::now();
            }
            monitor.check_stalled(last_progress, "PostgreSQL", || log.error_summary())?;
            sleep_poll_interval();
        }
    }

    fn probe(&mut self, cluster: &Path) -> ProbeResult {
        if self.socket_dir.is_none() {
            // The server was adopted before it had created its socket.
            let file = PidFile::read(cluster).filter(|file| file.process == self.process);
            self.socket_dir = file.and_then(|file| file.socket_dir);
        }
        let Some(dir) = &self.socket_dir else {
            return ProbeResult::NoResponse;
        };
        probe::probe(dir, self.port)
    }

    /// Whether the socket listed in `postmaster.pid` was deleted, for example by a /tmp cleaner,
    /// which leaves the server unreachable.
    pub(super) fn has_lost_socket(&self, cluster: &Path) -> bool {
        let file = PidFile::read(cluster).filter(|file| file.process == self.process);
        file.is_some_and(|file| {
            let dir = file.socket_dir.as_ref();
            dir.is_some_and(|dir| !socket_dir::socket_path(dir, file.port).exists())
        })
    }

    /// Tries fast shutdown, immediate shutdown and SIGKILL, all within `limit`.
    pub(super) fn stop(&mut self, cluster: &Path, limit: Duration) -> Stopped {
        let started = Instant::now();
        for (signal, deadline, stopped) in [
            (Signal::INT, started + limit * 7 / 10, Stopped::Fast),
            (Signal::QUIT, started + limit * 9 / 10, Stopped::Immediate),
            (Signal::KILL, started + limit, Stopped::Killed),
        ] {
            self.process.signal(signal);
            if stopped == Stopped::Killed {
                kill_orphans(cluster, Duration::ZERO);
            }
            if wait_until(deadline, || !self.is_alive(cluster)) {
                return stopped;
            }
        }
        Stopped::StillRunning
    }
}

/// Kills leftover backends, which would block a new server. Returns whether all exited in time.
/// Must not be called while a postmaster owns the cluster.
pub(super) fn kill_orphans(cluster: &Path, limit: Duration) -> bool {
    wait_until(Instant::now() + limit, || {
        let orphans = server_processes(cluster);
        for process in &orphans {
            process.signal(Signal::KILL);
        }
        orphans.is_empty()
    })
}

/// Kills the orphans of a dead server, and removes its `postmaster.pid` if that has no PID, as after
/// a power cut, or one that an unrelated process has reused. PostgreSQL would otherwise fail to start.
pub(super) fn clean_up_dead_server(dir: &DataDir) -> Result<(), EmbeddedError> {
    let cluster = dir.cluster();
    let path = PidFile::path(&cluster);
    let is_stale = match PidFile::read(&cluster) {
        Some(file) if file.process.is_server_of(&cluster) => false,
        Some(file) => kill_orphans(&cluster, CLEANUP_TIMEOUT) && file.process.is_alive(),
        // Without a PID, a live server cannot be told from orphans, so nothing is killed.
        None => path.exists() && server_processes(&cluster).is_empty(),
    };
    if is_stale {
        tracing::info!("removing stale postmaster.pid; no server uses the cluster");
        std::fs::remove_file(&path).map_err(|err| dir.io_error("removing", &path, err))?;
    }
    Ok(())
}
