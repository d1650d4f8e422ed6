//! Inspects and signals processes that are not our children, using /proc (see proc(5)).

use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::process::{Pid, Signal, kill_process};

/// Command name of the postmaster and all its backends.
const SERVER_NAME: &str = "postgres";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ProcessId(Pid);

impl ProcessId {
    /// Returns `None` if `pid` is zero or out of range.
    pub(super) fn new(pid: u32) -> Option<ProcessId> {
        let raw = i32::try_from(pid).ok()?;
        Pid::from_raw(raw).map(ProcessId)
    }

    pub(super) fn number(self) -> u32 {
        self.0.as_raw_nonzero().get().unsigned_abs()
    }

    fn path(self, file: &str) -> PathBuf {
        PathBuf::from(format!("/proc/{}/{file}", self.number()))
    }

    /// Whether the process exists and is not a zombie.
    pub(super) fn is_alive(self) -> bool {
        fs::read_to_string(self.path("stat"))
            .is_ok_and(|stat| name_and_state(&stat).is_some_and(|(_, state)| !has_exited(state)))
    }

    /// Whether this is a live PostgreSQL process whose working directory is `cluster`.
    pub(super) fn is_server_of(self, cluster: &Path) -> bool {
        let Ok(stat) = fs::read_to_string(self.path("stat")) else {
            return false;
        };
        let is_postgres = name_and_state(&stat)
            .is_some_and(|(name, state)| name == SERVER_NAME && !has_exited(state));
        if !is_postgres {
            return false;
        }
        let same_file = |left: &fs::Metadata, right: &fs::Metadata| {
            (left.dev(), left.ino()) == (right.dev(), right.ino())
        };
        match (fs::metadata(self.path("cwd")), fs::metadata(cluster)) {
            (Ok(left), Ok(right)) => same_file(&left, &right),
            // Without CAP_SYS_PTRACE even root cannot read `cwd`, so fall back to the command line.
            _ => fs::read(self.path("cmdline")).is_ok_and(|line| has_argument(&line, cluster)),
        }
    }

    /// Failures are only logged, because callers poll for the process to exit.
    pub(super) fn signal(self, signal: Signal) {
        if let Err(err) = kill_process(self.0, signal) {
            tracing::debug!(pid = self.number(), %err, "failed to send signal");
        }
    }
}

/// Lists all PostgreSQL processes running in `cluster`.
pub(super) fn server_processes(cluster: &Path) -> Vec<ProcessId> {
    let Ok(entries) = fs::read_dir("/proc") else {
        return Vec::new();
    };
    entries
        .flatten()
        .filter_map(|entry| ProcessId::new(entry.file_name().to_str()?.parse().ok()?))
        .filter(|process| process.is_server_of(cluster))
        .collect()
}

/// Parses `/proc/<pid>/stat`. The name is in parentheses and may itself contain parentheses.
fn name_and_state(stat: &str) -> Option<(&str, char)> {
    let (_, rest) = stat.split_once('(')?;
    let (name, rest) = rest.rsplit_once(") ")?;
    Some((name, rest.chars().next()?))
}

/// Whether a process state from `/proc/<pid>/stat` means zombie or dead.
fn has_exited(state: char) -> bool {
    matches!(state, 'Z' | 'X')
}

fn has_argument(line: &[u8], path: &Path) -> bool {
    line.split(|byte| *byte == 0).any(|argument| argument == path.as_os_str().as_bytes())
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::*;
    use crate::embedded::deadline::wait_until;

    #[test]
    fn parses_names_with_parentheses() {
        assert_eq!(name_and_state("12 (postgres) S 1 12"), Some(("postgres", 'S')));
        assert_eq!(name_and_state("12 (a) Z (b) Z 1"), Some(("a) Z (b", 'Z')));
        assert_eq!(name_and_state(""), None);
    }

    #[test]
    fn own_process_is_alive_but_not_postgres() {
        let process = ProcessId::new(std::process::id()).unwrap();
        assert!(process.is_alive());
        assert!(!process.is_server_of(&std::env::current_dir().unwrap()));
        assert_eq!(ProcessId::new(0), None);
        assert_eq!(ProcessId::new(u32::MAX), None);
    }

    #[test]
    fn zombie_is_not_alive() {
        let mut child = std::process::Command::new("true").spawn().unwrap();
        let process = ProcessId::new(child.id()).unwrap();
        let deadline = Instant::now() + Duration::from_secs(10);
        assert!(wait_until(deadline, || !process.is_alive()));
        child.wait().unwrap();
    }

    #[test]
    fn matches_whole_arguments() {
        let line = b"/bin/postgres\0-D\0/data/my cluster\0";
        assert!(has_argument(line, Path::new("/data/my cluster")));
        assert!(!has_argument(line, Path::new("/data/my")));
    }
}
