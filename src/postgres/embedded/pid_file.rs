//! Parses `postmaster.pid`, the lock file of a running PostgreSQL server.

use std::fs;
use std::path::{Path, PathBuf};

use super::process::ProcessId;

const FILE_NAME: &str = "postmaster.pid";

/// The contents of `postmaster.pid`. The server fills in the file during startup, so it may be
/// incomplete.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PidFile {
    pub(super) process: ProcessId,
    /// `None` until the socket has been created.
    pub(super) socket_dir: Option<PathBuf>,
    pub(super) port: u16,
}

impl PidFile {
    pub(super) fn path(cluster: &Path) -> PathBuf {
        cluster.join(FILE_NAME)
    }

    /// Returns `None` if the file is missing or has no valid PID.
    pub(super) fn read(cluster: &Path) -> Option<PidFile> {
        parse(&fs::read_to_string(PidFile::path(cluster)).ok()?)
    }
}

/// The lines are: PID (negative in single-user mode), data directory, start time, port, socket
/// directory, listen address, shared memory key and status.
fn parse(text: &str) -> Option<PidFile> {
    let mut lines = text.lines();
    let pid: i64 = lines.next()?.trim().parse().ok()?;
    let process = ProcessId::new(u32::try_from(pid.unsigned_abs()).ok()?)?;
    let port = lines.nth(2).and_then(|line| line.trim().parse().ok());
    let socket_dir = lines.next().map(str::trim).filter(|line| !line.is_empty());
    Some(PidFile {
        process,
        socket_dir: socket_dir.map(PathBuf::from),
        port: port.unwrap_or(super::PORT),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_partial_files() {
        let whole = "4711\n/data/cluster\n1700000000\n5433\n/tmp/queen-1\n\n  1234 5\nready   \n";
        let expected = PidFile {
            process: ProcessId::new(4711).unwrap(),
            socket_dir: Some("/tmp/queen-1".into()),
            port: 5433,
        };
        assert_eq!(parse(whole), Some(expected.clone()));
        let early = parse("4711\n/data/cluster\n1700000000\n5433\n\n").unwrap();
        assert_eq!(early, PidFile { socket_dir: None, ..expected.clone() });
        assert_eq!(parse("-4711\n/d\n1\n5433\n").unwrap().process, expected.process);
        assert_eq!(parse(""), None);
        assert_eq!(parse("0\n"), None);
        assert_eq!(parse("text\n"), None);
    }
}
