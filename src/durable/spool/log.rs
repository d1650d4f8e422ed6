//! The files of one spool: appending with fsync, reading, deleting, and recovery after a crash.
//!
//! A crash can leave the last entry incomplete. It was never acknowledged and is discarded. Any
//! other missing entry means that the file is damaged. Its intact entries are still replayed, and
//! it is then renamed instead of deleted.

use std::collections::VecDeque;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use rustix::fs::FlockOperation;
use uuid::Uuid;

use super::format::{
    ENTRY_HEADER_BYTES, HEADER_BYTES, IntactEntry, header, intact_entries, is_incomplete_entry,
    parse_header,
};
use crate::types::SpoolEntry;
use queen_types::limits::SPOOL_PAYLOAD_BYTES_MAX;

/// Kept small because every replay batch reads the whole file in which it starts.
const FILE_ROTATION_BYTES: u64 = 2 * 1024 * 1024;

pub(super) const LOCK_TIMEOUT_MS: u64 = 1_000;

const IDENTITY_FILE: &str = "identity";
const DAMAGED_EXTENSION: &str = "damaged";

#[derive(Debug, thiserror::Error)]
pub(crate) enum SpoolError {
    #[error("the spool is full (limit {bytes_max} bytes)")]
    Full { bytes_max: u64 },
    #[error("a payload over {SPOOL_PAYLOAD_BYTES_MAX} bytes cannot be spooled; send a smaller one")]
    TooLarge,
    #[error("replay is blocked: spool entry {number} {text}")]
    Undecryptable {
        number: u64,
        /// The cause and its remedy.
        text: &'static str,
    },
    /// The database's replay position is past the end of the spool.
    #[error(
        "the spool is an outdated copy (the database has replayed {position} entries); move its \
         directory away and restart the broker"
    )]
    Outdated { position: u64 },
    /// A disk error, or another broker has locked the directory.
    #[error("the spool cannot be used: {0}")]
    Io(#[from] io::Error),
}

/// The log files in one exclusively locked directory.
#[derive(Debug)]
pub(crate) struct Spool {
    dir: PathBuf,
    identity: Uuid,
    /// Held as long as the spool is open.
    _lock: File,
    bytes_max: u64,
    files: VecDeque<SpoolFile>,
    /// The last file, or `None` if the next append must open one.
    writer: Option<File>,
    /// The number of the next entry.
    next: u64,
    /// Damaged files that have been renamed.
    damaged: Vec<PathBuf>,
}

#[derive(Debug)]
struct SpoolFile {
    path: PathBuf,
    /// The number of its first entry.
    first: u64,
    bytes: u64,
    is_damaged: bool,
}

impl SpoolFile {
    fn mark_damaged(&mut self) {
        if !std::mem::replace(&mut self.is_damaged, true) {
            tracing::error!("{}", damage_text(&self.path));
        }
    }
}

impl Spool {
    /// Opens or creates the spool in `dir`, waiting up to `lock_timeout` for another broker to
    /// release it.
    pub(crate) fn open(dir: &Path, bytes_max: u64, lock_timeout: Duration) -> io::Result<Spool> {
        fs::create_dir_all(dir)?;
        let lock = lock_dir(dir, lock_timeout)?;
        let mut spool = Spool {
            dir: dir.to_owned(),
            identity: Uuid::nil(),
            _lock: lock,
            bytes_max,
            files: VecDeque::new(),
            writer: None,
            next: 0,
            damaged: list_files(dir, DAMAGED_EXTENSION)?,
        };
        for path in list_files(dir, "spool")? {
            spool.recover_file(path)?;
        }
        // Must follow recovery: if no file was readable, numbering restarts under a new identity.
        spool.identity = load_identity(dir, spool.files.is_empty())?;
        Ok(spool)
    }

    /// Registers an existing file and truncates an incomplete last entry.
    fn recover_file(&mut self, path: PathBuf) -> io::Result<()> {
        let bytes = fs::read(&path)?;
        let name = path.file_stem().and_then(|name| name.to_str());
        let Some(first) = name.and_then(|name| name.parse().ok()) else {
            return self.set_aside(&path);
        };
        let last = intact_entries(&bytes, first).last();
        if last.is_none() && parse_header(&bytes) != Some(first) {
            // A crash while the file was created leaves a part of the header.
            return if header(first).starts_with(&bytes) {
                fs::remove_file(&path)
            } else {
                self.set_aside(&path)
            };
        }
        let (mut next, mut complete) =
            last.map_or((first, HEADER_BYTES as usize), |last| (last.number + 1, last.end));
        let tail = &bytes[complete..];
        if !is_incomplete_entry(tail, next) {
            // The lost entries may have been replayed, so their numbers must not be used again.
            next += (tail.len() / ENTRY_HEADER_BYTES) as u64;
            complete = bytes.len();
        } else if !tail.is_empty() {
            tracing::warn!(
                path = %path.display(),
                bytes = tail.len(),
                "incomplete record at end of spool file; it was never acknowledged"
            );
            let file = OpenOptions::new().write(true).open(&path)?;
            file.set_len(complete as u64)?;
            file.sync_all()?;
        }
        // If the previous file overlaps this one, its extra entries come from a failed write and
        // were never acknowledged.
        self.next = next;
        self.files.push_back(SpoolFile { path, first, bytes: complete as u64, is_damaged: false });
        Ok(())
    }

    /// Keeps a damaged file for the operator.
    fn set_aside(&mut self, path: &Path) -> io::Result<()> {
        let renamed = path.with_extension(DAMAGED_EXTENSION);
        fs::rename(path, &renamed)?;
        tracing::error!("{}", damage_text(&renamed));
        self.damaged.push(renamed);
        Ok(())
    }

    /// Describes a damaged file, until the operator has removed them all.
    pub(crate) fn damage(&self) -> Option<String> {
        let in_use = self.files.iter().filter(|file| file.is_damaged);
        let mut paths = in_use.map(|file| &file.path).chain(&self.damaged);
        paths.find(|path| path.exists()).map(|path| damage_text(path))
    }

    /// The key under which the database stores this spool's replay position.
    pub(crate) fn identity(&self) -> Uuid {
        self.identity
    }

    /// The number of the oldest entry; equal to [`Self::next`] if the spool is empty.
    pub(crate) fn first(&self) -> u64 {
        self.files.front().map_or(self.next, |file| file.first)
    }

    /// The number of the next entry.
    pub(crate) fn next(&self) -> u64 {
        self.next
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.files.iter().map(|file| file.bytes).sum()
    }

    /// Appends the entries and waits for fsync.
    ///
    /// # Errors
    /// If the spool is full or the write fails. A partial write is truncated.
    pub(crate) fn append(&mut self, entries: &[SpoolEntry]) -> Result<(), SpoolError> {
        let mut bytes = Vec::new();
        for (number, entry) in (self.next..).zip(entries) {
            let start = bytes.len();
            bytes.extend_from_slice(&[0; 8]);
            bytes.extend_from_slice(&number.to_le_bytes());
            entry.write(&mut bytes);
            let body = &bytes[start + 8..];
            let length = u32::try_from(body.len()).expect("entry size fits in u32");
            let checksum = crc32fast::hash(body);
            bytes[start..start + 4].copy_from_slice(&length.to_le_bytes());
            bytes[start + 4..start + 8].copy_from_slice(&checksum.to_le_bytes());
        }
        let total_bytes = self.bytes() + bytes.len() as u64 + HEADER_BYTES;
        if total_bytes > self.bytes_max {
            return Err(SpoolError::Full { bytes_max: self.bytes_max });
        }
        if self.files.back().is_none_or(|file| file.bytes >= FILE_ROTATION_BYTES) {
            self.writer = None;
        }
        let written = self.write(&bytes);
        if written.is_err() {
            self.truncate_failed_write();
        } else {
            self.next += entries.len() as u64;
        }
        Ok(written?)
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        if self.writer.is_none() {
            self.open_file()?;
        }
        let writer = self.writer.as_mut().expect("opened above");
        writer.write_all(bytes)?;
        writer.sync_data()?;
        let file = self.files.back_mut().expect("writer has a file");
        file.bytes += bytes.len() as u64;
        Ok(())
    }

    /// Starts a new file, or reuses the last one if it is empty, since both would have the same
    /// name.
    fn open_file(&mut self) -> io::Result<()> {
        let last = self.files.back();
        let Some(empty) = last.filter(|file| file.first == self.next) else {
            return self.create_file();
        };
        assert_eq!(empty.bytes, HEADER_BYTES, "file must be empty");
        let mut file = OpenOptions::new().write(true).open(&empty.path)?;
        // A failed write may have left bytes after the header.
        file.set_len(HEADER_BYTES)?;
        file.seek(SeekFrom::End(0))?;
        self.writer = Some(file);
        Ok(())
    }

    fn create_file(&mut self) -> io::Result<()> {
        let path = self.dir.join(format!("{:020}.spool", self.next));
        let mut file = OpenOptions::new()
            .create(true)
            .truncate(true)
            .write(true)
            // The file contains payloads, and the directory may be world-readable.
            .mode(0o600)
            .open(&path)?;
        file.write_all(&header(self.next))?;
        file.sync_all()?;
        // Make the directory entry durable too.
        File::open(&self.dir)?.sync_all()?;
        self.files.push_back(SpoolFile {
            path,
            first: self.next,
            bytes: HEADER_BYTES,
            is_damaged: false,
        });
        self.writer = Some(file);
        Ok(())
    }

    fn truncate_failed_write(&mut self) {
        let Some(writer) = &mut self.writer else {
            return;
        };
        let end = self.files.back().map_or(HEADER_BYTES, |file| file.bytes);
        let truncated =
            writer.set_len(end).and_then(|()| writer.seek(SeekFrom::Start(end)).map(drop));
        if let Err(err) = truncated {
            tracing::warn!("failed to truncate the spool after a write error: {err}");
            // Continue in a new file, so that no entry follows an incomplete one.
            self.writer = None;
        }
    }

    /// Reads the intact entries starting at `from`, with their numbers. Stops after `count` entries
    /// or once `bytes` is reached.
    pub(crate) fn read(
        &mut self,
        from: u64,
        count: usize,
        bytes: usize,
    ) -> io::Result<Vec<(u64, SpoolEntry)>> {
        let mut entries = Vec::new();
        let mut read_bytes = 0;
        for index in 0..self.files.len() {
            let end = self.files.get(index + 1).map_or(self.next, |next| next.first);
            if end <= from {
                continue;
            }
            let file = &mut self.files[index];
            let mut text = Vec::new();
            File::open(&file.path)?.take(file.bytes).read_to_end(&mut text)?;
            let mut expected = file.first;
            for IntactEntry { number, message, .. } in
                intact_entries(&text, file.first).take_while(|entry| entry.number < end)
            {
                if number != expected {
                    file.mark_damaged();
                }
                expected = number + 1;
                if number >= from {
                    let Some(entry) = SpoolEntry::read(message) else {
                        return Err(io::Error::new(
                            io::ErrorKind::InvalidData,
                            format!("entry {number} of {} cannot be read", file.path.display()),
                        ));
                    };
                    read_bytes += message.len();
                    entries.push((number, entry));
                    if entries.len() >= count || read_bytes >= bytes {
                        return Ok(entries);
                    }
                }
            }
            if expected < end {
                file.mark_damaged();
            }
        }
        Ok(entries)
    }

    /// Deletes the files that contain only entries before `number`. Always leaves a file, possibly
    /// empty, so that numbering continues after a restart.
    pub(crate) fn remove_before(&mut self, number: u64) -> io::Result<()> {
        while let Some(file) = self.files.front() {
            let end = self.files.get(1).map_or(self.next, |next| next.first);
            if end > number || file.first == self.next {
                break;
            }
            if self.files.len() == 1 {
                self.create_file()?;
            }
            let file = self.files.pop_front().expect("checked above");
            if file.is_damaged {
                self.set_aside(&file.path)?;
            } else {
                fs::remove_file(&file.path)?;
            }
        }
        Ok(())
    }
}

/// The files with this extension, sorted by name.
fn list_files(dir: &Path, extension: &str) -> io::Result<Vec<PathBuf>> {
    let mut paths: Vec<PathBuf> = fs::read_dir(dir)?
        .filter_map(|entry| entry.ok().map(|entry| entry.path()))
        .filter(|path| path.extension().is_some_and(|found| found == extension))
        .collect();
    paths.sort();
    Ok(paths)
}

fn damage_text(path: &Path) -> String {
    format!(
        "the spool file {} is damaged, so buffered messages may be lost; after its intact messages \
         are replayed, it is kept as *.{DAMAGED_EXTENSION} until you remove it",
        path.display()
    )
}

/// Locks the directory. Retries because a forked child can briefly hold an inherited lock.
fn lock_dir(dir: &Path, lock_timeout: Duration) -> io::Result<File> {
    let lock = File::create(dir.join("lock"))?;
    let deadline = Instant::now() + lock_timeout;
    while rustix::fs::flock(&lock, FlockOperation::NonBlockingLockExclusive).is_err() {
        if deadline <= Instant::now() {
            let text = "another broker uses this directory; give each broker its own";
            return Err(io::Error::other(text));
        }
        thread::park_timeout(Duration::from_millis(LOCK_TIMEOUT_MS / 100));
    }
    Ok(lock)
}

/// Reads the spool's identity, or generates one if the spool has no files. Numbering then restarts
/// at 0, so the old replay position must not apply.
fn load_identity(dir: &Path, is_empty: bool) -> io::Result<Uuid> {
    let path = dir.join(IDENTITY_FILE);
    match fs::read_to_string(&path) {
        Ok(text) if !is_empty => Uuid::try_parse(text.trim())
            .map_err(|err| io::Error::new(io::ErrorKind::InvalidData, err.to_string())),
        Err(err) if err.kind() != io::ErrorKind::NotFound => Err(err),
        _ => {
            let identity = Uuid::new_v4();
            let temp_path = dir.join("identity.new");
            let mut file = File::create(&temp_path)?;
            file.write_all(identity.to_string().as_bytes())?;
            file.sync_all()?;
            fs::rename(&temp_path, &path)?;
            File::open(dir)?.sync_all()?;
            Ok(identity)
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;
    use crate::spool::test::{TempDir, entry};

    /// Not zero, because a process forked by another test can briefly hold the lock.
    const LOCK_TIMEOUT: Duration = Duration::from_millis(LOCK_TIMEOUT_MS);

    fn open(dir: &Path) -> Spool {
        Spool::open(dir, 1 << 20, LOCK_TIMEOUT).expect("open spool")
    }

    fn append(spool: &mut Spool, numbers: std::ops::Range<u64>) {
        let entries: Vec<SpoolEntry> = numbers.map(entry).collect();
        spool.append(&entries).expect("append");
    }

    #[test]
    fn entries_survive_reopen() {
        let dir = TempDir::new();
        let mut spool = open(&dir);
        let identity = spool.identity();
        append(&mut spool, 0..3);
        append(&mut spool, 3..5);
        drop(spool);
        let mut spool = open(&dir);
        assert_eq!((spool.identity(), spool.next()), (identity, 5));
        let entries = spool.read(2, 2, usize::MAX).expect("read");
        assert_eq!(entries, [(2, entry(2)), (3, entry(3))]);
    }

    #[test]
    fn unreadable_files_reset_identity() {
        let dir = TempDir::new();
        let mut spool = open(&dir);
        append(&mut spool, 0..3);
        let identity = spool.identity();
        let path = spool.files[0].path.clone();
        drop(spool);
        fs::write(&path, b"damaged").expect("write");
        let spool = open(&dir);
        assert_eq!(spool.next(), 0);
        assert_ne!(spool.identity(), identity);
        assert!(path.with_extension(DAMAGED_EXTENSION).exists());
        assert!(spool.damage().is_some());
    }

    #[test]
    fn files_are_private() {
        let dir = TempDir::new();
        let mut spool = open(&dir);
        append(&mut spool, 0..1);
        let metadata = fs::metadata(&spool.files[0].path).expect("exists");
        assert_eq!(metadata.permissions().mode() & 0o077, 0);
    }

    #[test]
    fn missing_files_reset_identity() {
        let dir = TempDir::new();
        let mut spool = open(&dir);
        append(&mut spool, 0..3);
        let identity = spool.identity();
        let path = spool.files[0].path.clone();
        drop(spool);
        fs::remove_file(path).expect("remove file");
        let spool = open(&dir);
        assert!(spool.identity() != identity && spool.next() == 0);
    }

    #[test]
    fn incomplete_entry_is_truncated() {
        let dir = TempDir::new();
        let mut spool = open(&dir);
        append(&mut spool, 0..2);
        let path = spool.files[0].path.clone();
        let complete = fs::read(&path).expect("read");
        let complete_bytes = spool.files[0].bytes;
        append(&mut spool, 2..3);
        let torn = fs::read(&path).expect("read");
        drop(spool);
        for end in complete_bytes as usize..torn.len() {
            fs::write(&path, &torn[..end]).expect("write");
            let mut spool = open(&dir);
            assert_eq!(spool.next(), 2, "torn at {end}");
            assert_eq!(fs::read(&path).expect("read"), complete);
            append(&mut spool, 2..3);
            assert_eq!(spool.read(0, 9, usize::MAX).expect("read").len(), 3);
            assert_eq!(spool.damage(), None);
            fs::remove_file(dir.join(format!("{:020}.spool", 2)))
                .expect("append created a new file");
        }
    }

    #[test]
    fn flipped_bit_loses_only_its_entry() {
        let dir = TempDir::new();
        let mut spool = open(&dir);
        append(&mut spool, 0..3);
        let path = spool.files[0].path.clone();
        drop(spool);
        let intact = fs::read(&path).expect("read");
        let entry_bytes = (intact.len() - HEADER_BYTES as usize) / 3;
        for bit in 0..8 * intact.len() {
            let mut bytes = intact.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            fs::write(&path, &bytes).expect("write");
            let lost =
                (bit / 8).checked_sub(HEADER_BYTES as usize).map(|at| (at / entry_bytes) as u64);
            let expected = (0..3).filter(|&number| Some(number) != lost);
            let mut spool = open(&dir);
            assert_eq!(
                spool.read(0, 9, usize::MAX).expect("read"),
                Vec::from_iter(expected.map(|number| (number, entry(number)))),
                "bit {bit}"
            );
            assert_eq!(spool.damage().is_some(), lost.is_some(), "bit {bit}");
            assert!(spool.next() >= 3, "bit {bit}");
            assert_eq!(fs::read(&path).expect("read"), bytes);
        }
    }

    #[test]
    fn enforces_size_limit_and_reclaims_space() {
        let dir = TempDir::new();
        let mut spool = Spool::open(&dir, 400, LOCK_TIMEOUT).expect("open spool");
        append(&mut spool, 0..2);
        let many: Vec<SpoolEntry> = (2..20).map(entry).collect();
        assert!(matches!(spool.append(&many), Err(SpoolError::Full { bytes_max: 400 })));
        assert_eq!(spool.next(), 2);
        spool.remove_before(1).expect("nothing to remove yet");
        assert_eq!(spool.read(1, 9, usize::MAX).expect("read"), [(1, entry(1))]);
        spool.remove_before(2).expect("remove files");
        assert_eq!(spool.bytes(), HEADER_BYTES);
        drop(spool);
        // Numbering must continue, or new entries would look already replayed.
        let mut spool = Spool::open(&dir, 400, LOCK_TIMEOUT).expect("open spool");
        assert_eq!(spool.next(), 2);
        append(&mut spool, 2..4);
        assert_eq!(spool.read(2, 9, usize::MAX).expect("read").len(), 2);
    }

    #[test]
    fn reused_empty_file_is_kept_until_replayed() {
        let dir = TempDir::new();
        let mut spool = open(&dir);
        append(&mut spool, 0..2);
        spool.remove_before(2).expect("remove files");
        drop(spool);
        let mut spool = open(&dir);
        append(&mut spool, 2..5);
        for position in 2..5 {
            spool.remove_before(position).expect("nothing to remove yet");
            let left: Vec<_> = (position..5).map(|number| (number, entry(number))).collect();
            assert_eq!(spool.read(position, 9, usize::MAX).expect("read"), left);
        }
        drop(spool);
        let mut spool = open(&dir);
        assert_eq!(spool.read(4, 9, usize::MAX).expect("read"), [(4, entry(4))]);
        spool.remove_before(5).expect("remove files");
        assert_eq!((spool.bytes(), spool.next()), (HEADER_BYTES, 5));
    }
}
