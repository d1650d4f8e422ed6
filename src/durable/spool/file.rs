//! Names the files of a spool, and finds the entries that each contains without changing it.
//!
//! ```text
//! name      series "_" identity "_" number of the first entry ".spool"
//! ```
//!
//! Version 0.1.0 named a file after its first entry alone, and kept one identity in a separate
//! file. Such files form series 0.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{Access, AtFlags, CWD, access, accessat};
use uuid::Uuid;

use super::format::{
    ENTRY_HEADER_BYTES, HEADER_BYTES, header, intact_entries, is_incomplete_entry, parse_header,
};

pub(super) const SPOOL_EXTENSION: &str = "spool";
pub(super) const DAMAGED_EXTENSION: &str = "damaged";
pub(super) const EXPIRED_EXTENSION: &str = "expired";

/// Sorts in the order of replay.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct FileName {
    /// Orders the identities of one directory, even if the clock was set back.
    pub(super) series: u64,
    pub(super) identity: Uuid,
    /// The number of the first entry.
    pub(super) first: u64,
}

impl FileName {
    fn parse(path: &Path) -> Option<FileName> {
        let parts = Vec::from_iter(path.file_stem()?.to_str()?.split('_'));
        match parts[..] {
            [first] => Some(FileName { first: first.parse().ok()?, ..FileName::default() }),
            [series, identity, first] => Some(FileName {
                series: series.parse().ok()?,
                identity: identity.parse().ok()?,
                first: first.parse().ok()?,
            }),
            _ => None,
        }
    }

    pub(super) fn path_in(self, dir: &Path) -> PathBuf {
        let FileName { series, identity, first } = self;
        dir.join(format!("{series:010}_{identity}_{first:020}.{SPOOL_EXTENSION}"))
    }
}

#[derive(Debug)]
pub(super) struct SpoolFile {
    pub(super) path: PathBuf,
    /// The [`directory_id`] of the directory in which it was found or created.
    pub(super) dir_id: (u64, u64),
    pub(super) name: FileName,
    /// The number after that of its last entry.
    pub(super) end: u64,
    pub(super) bytes: u64,
    pub(super) is_damaged: bool,
}

impl SpoolFile {
    /// The number of entries, including damaged ones.
    pub(super) fn entries(&self) -> u64 {
        self.end - self.name.first
    }

    /// Sets `end` after the last intact entry. Replay must not move the position further, because
    /// another copy of the file may have the entries that follow.
    fn find_end(&mut self) -> io::Result<()> {
        let bytes = fs::read(&self.path)?;
        let first = self.name.first;
        let last = intact_entries(&bytes, first).last();
        if last.is_none() && parse_header(&bytes) != Some(first) {
            // A crash while the file was created leaves a part of the header.
            self.is_damaged = !header(first).starts_with(&bytes);
            return Ok(());
        }
        self.end = last.as_ref().map_or(first, |last| last.number + 1);
        let tail = &bytes[last.map_or(HEADER_BYTES as usize, |last| last.end)..];
        self.is_damaged = !is_incomplete_entry(tail, self.end);
        Ok(())
    }
}

/// Lists the spool files in the order of replay. Reads only the last of each series, because the
/// others end where their successors start.
pub(super) fn inspect(dir: &Path) -> io::Result<Vec<SpoolFile>> {
    let dir_id = directory_id(dir)?;
    let mut files = Vec::new();
    for path in list(dir, SPOOL_EXTENSION)? {
        let parsed = FileName::parse(&path);
        let name = parsed.unwrap_or_default();
        let bytes = fs::metadata(&path)?.len();
        let is_damaged = parsed.is_none();
        files.push(SpoolFile { path, dir_id, name, end: name.first, bytes, is_damaged });
    }
    files.sort_by_key(|file| file.name);
    let mut successor: Option<FileName> = None;
    for file in files.iter_mut().rev().filter(|file| !file.is_damaged) {
        let name = file.name;
        match successor.filter(|next| next.series == name.series && next.identity == name.identity)
        {
            Some(next) => file.end = next.first,
            None => file.find_end()?,
        }
        if file.entries() > 0 {
            successor = Some(name);
        }
    }
    Ok(files)
}

/// Returns the number of entries and their size in bytes, without locking the directory. If the
/// files cannot be read, returns the most entries that they can contain.
pub(super) fn measure(dir: &Path) -> (u64, u64) {
    if let Ok(files) = inspect(dir) {
        let entries = files.iter().map(SpoolFile::entries).sum();
        return (entries, files.iter().map(|file| file.bytes).sum());
    }
    let paths = list(dir, SPOOL_EXTENSION).unwrap_or_default();
    let bytes: u64 = paths.iter().flat_map(fs::metadata).map(|metadata| metadata.len()).sum();
    (bytes / ENTRY_HEADER_BYTES as u64, bytes)
}

/// The device and inode of a readable directory.
pub(super) fn directory_id(dir: &Path) -> io::Result<(u64, u64)> {
    fs::File::open(dir)?.metadata().map(id_of)
}

/// Whether `path` is known to name the open `file`, and not a copy of it.
pub(super) fn is_at(file: &fs::File, path: &Path) -> bool {
    let ids = (file.metadata().map(id_of), fs::metadata(path).map(id_of));
    matches!(ids, (Ok(open), Ok(named)) if open == named)
}

fn id_of(metadata: fs::Metadata) -> (u64, u64) {
    (metadata.dev(), metadata.ino())
}

/// Checks that this process may list `dir` and create files in it.
pub(super) fn check_access(dir: &Path) -> io::Result<()> {
    let mode = Access::READ_OK | Access::WRITE_OK | Access::EXEC_OK;
    // Only the first call honours capabilities, but older container runtimes forbid it.
    Ok(accessat(CWD, dir, mode, AtFlags::EACCESS).or_else(|_| access(dir, mode))?)
}

/// The directory itself or, if it is known to be missing, the one in which it would be created.
pub(super) fn nearest_existing(dir: &Path) -> &Path {
    let is_missing = |path: &&Path| {
        fs::symlink_metadata(path).is_err_and(|err| err.kind() == io::ErrorKind::NotFound)
    };
    dir.ancestors().find(|path| !is_missing(path)).unwrap_or(Path::new("."))
}

/// The files with this extension, sorted by name.
pub(super) fn list(dir: &Path, extension: &str) -> io::Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.extension().is_some_and(|found| found == extension) {
            paths.push(path);
        }
    }
    paths.sort();
    Ok(paths)
}
