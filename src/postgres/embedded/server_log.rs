//! Rotates the server's log file and extracts the cause of startup failures from it. The log is a
//! file rather than a pipe because the server may outlive the broker.

use std::fs::{self, File, OpenOptions};
use std::io::{Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};

use super::data_dir::{DataDir, open_nofollow};
use super::error::EmbeddedError;

/// A larger log is rotated at the next server start; one old file is kept.
const ROTATE_BYTES: u64 = 8 * 1024 * 1024;
/// How much of the end of the log is searched for errors.
const TAIL_BYTES: u64 = 64 * 1024;
const SUMMARY_LINES_MAX: usize = 12;

const FILE_NAME: &str = "postgres.log";
const ROTATED_NAME: &str = "postgres.log.1";

const ERROR_MARKERS: [&str; 8] = [
    "FATAL:",
    "PANIC:",
    "ERROR:",
    "DETAIL:",
    "HINT:",
    "could not",
    // Errors in postgresql.conf are logged at LOG level, before the FATAL line.
    " in file \"",
    "for parameter \"",
];

const DISK_FULL_MARKERS: [&str; 2] = ["No space left on device", "Disk quota exceeded"];

/// The part of the log written after the byte offset `start`, which covers one startup attempt.
#[derive(Debug)]
pub(super) struct ServerLog {
    path: PathBuf,
    start: u64,
}

impl ServerLog {
    /// Skips everything logged so far.
    pub(super) fn from_end(dir: &DataDir) -> ServerLog {
        let path = dir.path().join(FILE_NAME);
        let start = file_size(&path);
        ServerLog { path, start }
    }

    /// Opens the log for appending, rotating it first if it is too large.
    pub(super) fn open(dir: &DataDir) -> Result<(ServerLog, File), EmbeddedError> {
        let path = dir.path().join(FILE_NAME);
        let io_error = |err| dir.io_error("writing", &path, err);
        if file_size(&path) > ROTATE_BYTES {
            fs::rename(&path, dir.path().join(ROTATED_NAME)).map_err(io_error)?;
        }
        let mut options = OpenOptions::new();
        let file = open_nofollow(options.append(true).create(true), &path).map_err(io_error)?;
        dir.account.chown_file(&file).map_err(io_error)?;
        Ok((ServerLog::from_end(dir), file))
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn bytes(&self) -> u64 {
        file_size(&self.path)
    }

    pub(super) fn error_summary(&self) -> String {
        summarize_errors(&self.text())
    }

    pub(super) fn reports_disk_full(&self) -> bool {
        mentions_full_disk(&self.text())
    }

    pub(super) fn has_no_errors(&self) -> bool {
        let text = self.text();
        !ERROR_MARKERS.iter().any(|marker| text.contains(marker))
    }

    /// Whether startup failed because other processes still use the cluster.
    pub(super) fn reports_in_use(&self) -> bool {
        let text = self.text();
        ["pre-existing shared memory block", "already exists"]
            .iter()
            .any(|part| text.contains(part))
    }

    fn text(&self) -> String {
        let mut bytes = Vec::new();
        let from = self.bytes().saturating_sub(TAIL_BYTES);
        let read = File::open(&self.path).and_then(|mut file| {
            file.seek(SeekFrom::Start(from.max(self.start)))?;
            file.take(TAIL_BYTES).read_to_end(&mut bytes)
        });
        match read {
            Ok(_) => String::from_utf8_lossy_owned(bytes),
            Err(err) => format!("(cannot be read: {err})"),
        }
    }
}

fn file_size(path: &Path) -> u64 {
    fs::metadata(path).map_or(0, |metadata| metadata.len())
}

pub(super) fn mentions_full_disk(output: &str) -> bool {
    DISK_FULL_MARKERS.iter().any(|words| output.contains(words))
}

/// Joins the last error lines of `text`, or its last lines if none looks like an error.
pub(super) fn summarize_errors(text: &str) -> String {
    let lines = text.lines().map(str::trim_end);
    let lines: Vec<&str> = lines.filter(|line| !line.is_empty()).collect();
    let is_error = |line: &&&str| ERROR_MARKERS.iter().any(|marker| line.contains(marker));
    let errors: Vec<&str> = lines.iter().filter(is_error).copied().collect();
    let chosen = if errors.is_empty() { &lines } else { &errors };
    let chosen = &chosen[chosen.len().saturating_sub(SUMMARY_LINES_MAX)..];
    if chosen.is_empty() {
        return "(no output)".to_owned();
    }
    chosen.join("; ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summary_prefers_error_lines() {
        let text = "1 LOG:  starting\n\n2 FATAL:  no\n2 HINT:  try\n3 LOG:  database system is shut down\n";
        assert_eq!(summarize_errors(text), "2 FATAL:  no; 2 HINT:  try");
        assert_eq!(summarize_errors("one\ntwo\n"), "one; two");
        assert_eq!(summarize_errors(""), "(no output)");
        let many: String = (0..100).map(|number| format!("{number}\n")).collect();
        assert!(summarize_errors(&many).ends_with("98; 99"));
        assert_eq!(summarize_errors(&many).matches("; ").count(), SUMMARY_LINES_MAX - 1);
    }
}
