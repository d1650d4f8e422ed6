//! Creates the PostgreSQL cluster (its data files) atomically: `initdb` runs in a staging directory
//! that is renamed on success.

use std::fs;
use std::io::{BufRead, BufReader, PipeReader};
use std::path::Path;
use std::process::{Child, Command};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread;
use std::time::Instant;

use rustix::process::{Pid, Signal, kill_process_group};

use super::data_dir::DataDir;
use super::deadline::{POLL_INTERVAL, wait_until};
use super::error::EmbeddedError;
use super::installation::Installation;
use super::process::server_processes;
use super::progress::{Progress, StartupMonitor};
use super::server_log::{mentions_full_disk, summarize_errors};
use super::{CLEANUP_TIMEOUT, USER, restore, settings};

/// The file in the data directory from which nss_wrapper reads users while `initdb` runs.
const PASSWD_NAME: &str = "initdb-passwd";

pub(super) fn create(
    dir: &DataDir,
    installation: &Installation,
    is_for_restore: bool,
    monitor: &mut StartupMonitor<'_>,
) -> Result<(), EmbeddedError> {
    monitor.begin_phase(&format!(
        "creating an embedded PostgreSQL {} cluster in {} as user {}",
        installation.version(),
        dir.cluster().display(),
        dir.account.name
    ))?;
    let staging = dir.create_staging_dir()?;
    let created = run_initdb(dir, installation, &staging, monitor)
        .and_then(|()| settings::append(dir, &staging))
        .and_then(|()| if is_for_restore { restore::begin(dir, &staging) } else { Ok(()) });
    let _ = fs::remove_file(dir.path().join(PASSWD_NAME));
    let finished = created.and_then(|()| dir.install_cluster(&staging));
    if finished.is_err() {
        remove(&staging);
    }
    finished
}

/// Removes the staging directories of interrupted creations and kills processes still using them.
pub(super) fn remove_incomplete(dir: &DataDir) {
    for staging in dir.staging_dirs() {
        tracing::info!(dir = %staging.display(), "removing incomplete PostgreSQL cluster");
        remove(&staging);
    }
}

fn remove(staging: &Path) {
    for process in server_processes(staging) {
        process.signal(Signal::KILL);
    }
    let mut last_error = None;
    // Retry, because a surviving process may create files during the removal.
    let deadline = Instant::now() + CLEANUP_TIMEOUT;
    let removed = wait_until(deadline, || match fs::remove_dir_all(staging) {
        Ok(()) => true,
        Err(err) => {
            let gone = err.kind() == std::io::ErrorKind::NotFound;
            last_error = Some(err);
            gone
        }
    });
    if !removed {
        let err = last_error.map(|err| err.to_string()).unwrap_or_default();
        tracing::warn!(dir = %staging.display(), %err, "failed to remove staging directory");
    }
}

fn run_initdb(
    dir: &DataDir,
    installation: &Installation,
    staging: &Path,
    monitor: &mut StartupMonitor<'_>,
) -> Result<(), EmbeddedError> {
    let program = installation.initdb();
    let spawn_error = |err| dir.account.spawn_error(&program, err);
    // If the broker dies, initdb gets SIGPIPE on its next write.
    let (output, writer) = std::io::pipe().map_err(spawn_error)?;
    let mut command = dir.account.command(&program);
    command
        .arg("--pgdata")
        .arg(staging)
        .args(["--username", USER, "--encoding", "UTF8", "--locale", "C"])
        .args(["--data-checksums", "--auth-local", "trust", "--auth-host", "reject"])
        .stdout(writer.try_clone().map_err(spawn_error)?)
        .stderr(writer);
    provide_user_name(dir, &mut command)?;
    let child = command.spawn().map_err(spawn_error)?;
    // Close our copies of the write end, so that the reader sees EOF.
    drop(command);
    let lines = read_lines(output).map_err(spawn_error)?;
    let mut initdb = Initdb { child, lines };
    let transcript = initdb.collect_output(monitor);
    let transcript = transcript.inspect_err(|_| initdb.kill())?;
    let status = initdb.child.wait().map_err(spawn_error)?;
    if status.success() {
        return Ok(());
    }
    if mentions_full_disk(&transcript) {
        return Err(EmbeddedError::DiskFull { dir: dir.path().to_owned() });
    }
    if transcript.contains("could not look up effective user ID") {
        return Err(EmbeddedError::UnknownUser { uid: dir.account.uid });
    }
    Err(EmbeddedError::CreationFailed {
        dir: dir.path().to_owned(),
        output: format!("{status}; {}", summarize_initdb_errors(&transcript)),
    })
}

/// Unlike the server, `initdb` requires its user to have a name, which a container's user may lack.
/// The library nss_wrapper supplies one. If it is not installed, the dynamic linker only warns, and
/// `initdb` may still find the user in a source such as LDAP.
fn provide_user_name(dir: &DataDir, initdb: &mut Command) -> Result<(), EmbeddedError> {
    let Some(entry) = dir.account.missing_passwd_entry() else {
        return Ok(());
    };
    let path = dir.path().join(PASSWD_NAME);
    dir.write_file(&path, &entry).map_err(|err| dir.io_error("writing", &path, err))?;
    initdb
        .env("LD_PRELOAD", "libnss_wrapper.so")
        .env("NSS_WRAPPER_PASSWD", path)
        .env("NSS_WRAPPER_GROUP", "/dev/null");
    Ok(())
}

/// Extracts initdb's diagnostics, falling back to its last lines.
fn summarize_initdb_errors(transcript: &str) -> String {
    let errors: Vec<&str> = transcript
        .lines()
        .filter(|line| ["error:", "hint:", "detail:"].iter().any(|marker| line.contains(marker)))
        .collect();
    summarize_errors(&if errors.is_empty() { transcript.to_owned() } else { errors.join("\n") })
}

/// Reads lines on a background thread, so that the caller can wait with a timeout.
fn read_lines(output: PipeReader) -> std::io::Result<Receiver<String>> {
    let (sender, lines) = mpsc::channel();
    let mut output = BufReader::new(output).lines().map_while(Result::ok);
    thread::Builder::new()
        .name("initdb-output".into())
        .spawn(move || output.try_for_each(|line| sender.send(line)))?;
    Ok(lines)
}

/// A running `initdb` process and its combined standard output and standard error.
struct Initdb {
    child: Child,
    lines: Receiver<String>,
}

impl Initdb {
    /// Reports progress until initdb closes its output, then returns all of the output.
    fn collect_output(
        &mut self,
        monitor: &mut StartupMonitor<'_>,
    ) -> Result<String, EmbeddedError> {
        let mut transcript = String::new();
        let mut last_output = Instant::now();
        loop {
            match self.lines.recv_timeout(POLL_INTERVAL) {
                Ok(line) => {
                    last_output = Instant::now();
                    if line.contains(" ... ") {
                        monitor.notify(Progress::Initdb(&line))?;
                    }
                    transcript.push_str(&line);
                    transcript.push('\n');
                }
                Err(RecvTimeoutError::Disconnected) => return Ok(transcript),
                Err(RecvTimeoutError::Timeout) => {
                    monitor.check_cancelled()?;
                    monitor
                        .check_stalled(last_output, "initdb", || summarize_errors(&transcript))?;
                }
            }
        }
    }

    /// Kills initdb's process group and reaps it.
    fn kill(&mut self) {
        let group = Pid::from_child(&self.child);
        if let Err(err) = kill_process_group(group, Signal::KILL) {
            tracing::debug!(%err, "initdb already exited");
        }
        if let Err(err) = self.child.wait() {
            tracing::warn!(%err, "failed to wait for initdb");
        }
    }
}
