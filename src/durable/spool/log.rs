//! The files of one spool: appending with fsync, reading, deleting, and recovery after a crash.
//!
//! The files form *series*, each with its own identity and its own entry numbers. Only the process
//! that starts a series appends to it, so an identity and a number name the same message in every
//! copy of the directory. Series are replayed in order, and leave nothing on disk.
//!
//! In memory, an entry also has an *ordinal*, which counts from 0 across all series.
//!
//! A crash can leave the last entry incomplete. It was never acknowledged and is discarded. Any
//! other missing entry means that the file is damaged. Its intact entries are still replayed, and
//! it is then renamed instead of deleted.

use std::collections::VecDeque;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use rustix::fs::OFlags;
use uuid::Uuid;

use super::file::{
    DAMAGED_EXTENSION, EXPIRED_EXTENSION, FileName, SpoolFile, directory_id, inspect, is_at, list,
};
use super::format::{HEADER_BYTES, IntactEntry, append_entry, header, intact_entries};
use super::ledger::{SpoolLedger, entry_sizes};
use super::prototype;
use crate::types::{SpoolEntry, SpoolReplayResult};
use queen_types::limits::SPOOL_PAYLOAD_BYTES_MAX;
use queen_types::{SpoolBacklog, TenantId};

/// Kept small because every replay batch reads the whole file in which it starts.
const FILE_ROTATION_BYTES: u64 = 2 * 1024 * 1024;

pub(super) const LOCK_TIMEOUT_MS: u64 = 1_000;

/// Holds the identity of series 0.
const IDENTITY_FILE: &str = "identity";

#[derive(Debug, thiserror::Error)]
pub(crate) enum SpoolError {
    #[error("the spool is full (limit {bytes_max} bytes)")]
    Full { bytes_max: u64 },
    #[error("the tenant's share of the spool is full; retry later")]
    ShareFull { tenant: TenantId },
    #[error("a payload over {SPOOL_PAYLOAD_BYTES_MAX} bytes cannot be spooled; send a smaller one")]
    TooLarge,
    #[error("replay is blocked: spool entry {number} {text}")]
    Undecryptable {
        number: u64,
        /// The cause and its remedy.
        text: &'static str,
    },
    /// A disk error, or another broker has locked the directory.
    #[error("the spool cannot be used: {0}")]
    Io(#[from] io::Error),
}

/// The log files in one exclusively locked directory.
#[derive(Debug)]
pub(crate) struct Spool {
    dir: PathBuf,
    /// Held as long as the spool is open.
    _lock: File,
    bytes_max: u64,
    /// Each has at least one entry.
    files: VecDeque<SpoolFile>,
    /// The last file, or `None` if the next append must start a series.
    writer: Option<File>,
    /// Whether [`is_at`] recognized the writer when it was new. On some file systems it never does.
    is_writer_comparable: bool,
    /// The identity that the next series must exceed.
    predecessor: Uuid,
    /// The replay position of the oldest series, or `None` if it must be read from the database.
    position: Option<u64>,
    /// The ordinal of the next entry.
    appended: u64,
    /// Files that have been renamed and kept for the operator.
    set_aside: Vec<PathBuf>,
    /// `None` without tenancy.
    ledger: Option<SpoolLedger>,
}

impl SpoolFile {
    fn mark_damaged(&mut self) {
        if !std::mem::replace(&mut self.is_damaged, true) {
            tracing::error!("{}", damage_text(&self.path));
        }
    }
}

/// A new identity. They are ordered by time, because the database keeps the positions of the
/// greatest, and the leader replays the oldest first.
fn identity_after(predecessor: Uuid) -> Uuid {
    /// Those after the timestamp, which keep the identity unique.
    const LOW_BITS: u128 = (1 << 80) - 1;
    let identity = Uuid::now_v7();
    if identity > predecessor {
        return identity;
    }
    let next_ms = (predecessor.as_u128() | LOW_BITS).saturating_add(1) & !LOW_BITS;
    Uuid::from_u128(next_ms | (identity.as_u128() & LOW_BITS))
}

impl Spool {
    /// Opens or creates the spool in `dir`, waiting up to `lock_timeout` for another broker to
    /// release it.
    pub(crate) fn open(dir: &Path, bytes_max: u64, lock_timeout: Duration) -> io::Result<Spool> {
        fs::create_dir_all(dir)?;
        let lock = lock_dir(dir, lock_timeout)?;
        prototype::convert_files(dir)?;
        let mut spool = Spool {
            dir: dir.to_owned(),
            _lock: lock,
            bytes_max,
            files: VecDeque::new(),
            writer: None,
            is_writer_comparable: false,
            predecessor: Uuid::nil(),
            position: None,
            appended: 0,
            set_aside: [list(dir, DAMAGED_EXTENSION)?, list(dir, EXPIRED_EXTENSION)?].concat(),
            ledger: None,
        };
        for mut file in inspect(dir)? {
            if file.entries() == 0 {
                spool.discard(&file)?;
                continue;
            }
            if file.is_damaged {
                tracing::error!("{}", damage_text(&file.path));
            }
            if file.name.series == 0 {
                file.name.identity = load_identity(dir)?;
            }
            spool.appended += file.entries();
            spool.files.push_back(file);
        }
        Ok(spool)
    }

    /// Limits each tenant to a share of the space. Call this before [`Self::scan`], which counts
    /// the existing entries.
    pub(crate) fn enable_shares(&mut self) {
        self.ledger = Some(SpoolLedger::default());
    }

    /// Returns the space of a file that has left `files` to its tenants.
    fn release_shares(&mut self, file: &SpoolFile) {
        let Some(ledger) = &mut self.ledger else {
            return;
        };
        if self.files.is_empty() {
            // This also releases the entries that were damaged or could not be read.
            *ledger = SpoolLedger::default();
        } else if let Ok(text) = fs::read(&file.path) {
            ledger.subtract(entry_sizes(&text, file.name.first));
        }
    }

    /// Whether the operator has removed a file. Fails if the directory is missing, unreadable or
    /// another one, because its files may return.
    fn is_removed(&self, file: &SpoolFile) -> io::Result<bool> {
        let exists = file.path.try_exists()?;
        if !exists && directory_id(&self.dir)? != file.dir_id {
            return Err(io::Error::other("its directory was unmounted or replaced"));
        }
        Ok(!exists)
    }

    /// Deletes a file, unless it is damaged.
    fn discard(&mut self, file: &SpoolFile) -> io::Result<()> {
        if file.is_damaged {
            self.set_aside(&file.path, DAMAGED_EXTENSION)
        } else {
            fs::remove_file(&file.path)
        }
    }

    fn set_aside(&mut self, path: &Path, extension: &str) -> io::Result<()> {
        let renamed = path.with_extension(extension);
        fs::rename(path, &renamed)?;
        tracing::error!("{}", damage_text(&renamed));
        self.set_aside.push(renamed);
        Ok(())
    }

    /// Describes a damaged or expired file, until the operator has removed them all.
    pub(crate) fn damage(&self) -> Option<String> {
        let in_use = self.files.iter().filter(|file| file.is_damaged);
        let mut paths = in_use.map(|file| &file.path).chain(&self.set_aside);
        paths.find(|path| path.exists()).map(|path| damage_text(path))
    }

    /// The key under which the database stores the replay position of the oldest series. Nil if the
    /// spool is empty.
    pub(crate) fn identity(&self) -> Uuid {
        self.files.front().map_or(Uuid::nil(), |file| file.name.identity)
    }

    fn oldest_series(&self) -> impl Iterator<Item = &SpoolFile> {
        let identity = self.identity();
        self.files.iter().take_while(move |file| file.name.identity == identity)
    }

    /// The number after that of the last entry of the oldest series.
    pub(crate) fn end(&self) -> u64 {
        self.oldest_series().last().map_or(0, |file| file.end)
    }

    pub(crate) fn position(&self) -> Option<u64> {
        self.position
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.files.is_empty()
    }

    /// The number of entries that are not known to be replayed.
    pub(crate) fn pending(&self) -> u64 {
        let position = self.position.unwrap_or(0);
        let replayed = |file: &SpoolFile| position.min(file.end).saturating_sub(file.name.first);
        self.files.iter().map(SpoolFile::entries).sum::<u64>()
            - self.oldest_series().map(replayed).sum::<u64>()
    }

    /// The pending entries of each series.
    pub(crate) fn backlogs(&self) -> Vec<SpoolBacklog> {
        let files = Vec::from_iter(&self.files);
        let mut position = self.position;
        let series = files.chunk_by(|file, next| file.name.identity == next.name.identity);
        Vec::from_iter(series.map(|files| {
            let end_position = files[files.len() - 1].end;
            let first = position.take().unwrap_or(0).max(files[0].name.first);
            SpoolBacklog {
                identity: files[0].name.identity.as_u128(),
                end_position,
                messages: end_position.saturating_sub(first),
            }
        }))
    }

    /// The ordinal of the first pending entry.
    pub(crate) fn replayed(&self) -> u64 {
        self.appended - self.pending()
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.files.iter().map(|file| file.bytes).sum()
    }

    /// Appends the entries, which must not be empty, and waits for fsync. `encrypt` receives the
    /// identity and number of each. Returns the ordinal of the first.
    ///
    /// # Errors
    /// If the spool or a share is full, or the write fails. A partial write is truncated.
    pub(crate) fn append(
        &mut self,
        entries: &[SpoolEntry],
        encrypt: impl Fn(Uuid, u64, &SpoolEntry) -> SpoolEntry,
    ) -> Result<u64, SpoolError> {
        // Entries would be lost in a file that has been removed, or replaced by a copy.
        if let Some(last) = self.files.back() {
            let is_replaced = |writer| self.is_writer_comparable && !is_at(writer, &last.path);
            if self.is_removed(last)? || self.writer.as_ref().is_some_and(is_replaced) {
                self.writer = None;
            }
        }
        let next = self.next_name();
        let mut bytes = Vec::new();
        let mut sizes = Vec::new();
        for (number, entry) in (next.first..).zip(entries) {
            let start = bytes.len();
            append_entry(&mut bytes, number, &encrypt(next.identity, number, entry));
            sizes.push((entry.tenant, bytes.len() - start));
        }
        let total_bytes = self.bytes() + bytes.len() as u64 + HEADER_BYTES;
        if total_bytes > self.bytes_max {
            return Err(SpoolError::Full { bytes_max: self.bytes_max });
        }
        if let Some(ledger) = &self.ledger
            && let Some(tenant) = ledger.find_exceeded(&sizes, self.bytes(), self.bytes_max)
        {
            return Err(SpoolError::ShareFull { tenant });
        }
        // A failed write ends the series. A copy of the directory may have its entries, so their
        // numbers must not be used again.
        let writer = match self.writer.take().zip(self.files.back()) {
            Some((writer, last)) if last.bytes < FILE_ROTATION_BYTES => {
                extend_file(writer, last.bytes, &bytes)?
            }
            _ => self.create_file(next, &bytes)?,
        };
        self.writer = Some(writer);
        if let Some(ledger) = &mut self.ledger {
            ledger.add(sizes);
        }
        let file = self.files.back_mut().expect("writer has a file");
        file.bytes += bytes.len() as u64;
        file.end += entries.len() as u64;
        let ordinal = self.appended;
        self.appended += entries.len() as u64;
        Ok(ordinal)
    }

    /// Makes the next append start a series.
    pub(crate) fn end_series(&mut self) {
        self.writer = None;
    }

    /// Makes the next entries follow `series` of another spool, whatever the clock of its broker says.
    pub(crate) fn follow(&mut self, series: Uuid) {
        self.predecessor = series;
        if self.files.back().is_some_and(|last| last.name.identity <= series) {
            self.end_series();
        }
    }

    /// The name of a file that would start with the next entry.
    fn next_name(&self) -> FileName {
        match self.files.back() {
            Some(last) if self.writer.is_some() => FileName { first: last.end, ..last.name },
            last => FileName {
                series: last.map_or(1, |last| last.name.series.saturating_add(1)),
                identity: identity_after(self.predecessor),
                first: 0,
            },
        }
    }

    /// Writes a new file, and registers it as if it had only a header.
    fn create_file(&mut self, name: FileName, entries: &[u8]) -> io::Result<File> {
        let dir_id = directory_id(&self.dir)?;
        let path = name.path_in(&self.dir);
        let mut file = OpenOptions::new()
            .create_new(true)
            .write(true)
            // The file contains payloads, and the directory may be world-readable.
            .mode(0o600)
            .open(&path)?;
        let mut write = || {
            file.write_all(&header(name.first))?;
            // Otherwise a crash could leave a file without a header, which would count as damaged.
            file.sync_all()?;
            file.write_all(entries)?;
            file.sync_data()?;
            // Make the directory entry durable too.
            File::open(&self.dir)?.sync_all()
        };
        if let Err(err) = write() {
            if let Err(err) = fs::remove_file(&path) {
                tracing::warn!("failed to remove a spool file after a write error: {err}");
            }
            return Err(err);
        }
        self.is_writer_comparable = is_at(&file, &path);
        self.files.push_back(SpoolFile {
            path,
            dir_id,
            name,
            end: name.first,
            bytes: HEADER_BYTES,
            is_damaged: false,
        });
        Ok(file)
    }

    /// Passes each intact entry of a spool that has just been opened to `visit`, with its ordinal.
    pub(crate) fn scan(&mut self, mut visit: impl FnMut(u64, SpoolEntry)) -> io::Result<()> {
        let mut ordinal = 0;
        for file in &self.files {
            let first = file.name.first;
            let text = fs::read(&file.path)?;
            if let Some(ledger) = &mut self.ledger {
                ledger.add(entry_sizes(&text, first));
            }
            for intact in intact_entries(&text, first).take_while(|entry| entry.number < file.end) {
                if let Some(entry) = SpoolEntry::read(intact.message) {
                    visit(ordinal + intact.number - first, entry);
                }
            }
            ordinal += file.entries();
        }
        Ok(())
    }

    /// Reads the intact entries of the oldest series starting at `from`, with their numbers. Stops
    /// after `count` entries or once `bytes` is reached.
    pub(crate) fn read(
        &mut self,
        from: u64,
        count: usize,
        bytes: usize,
    ) -> io::Result<Vec<(u64, SpoolEntry)>> {
        let mut entries = Vec::new();
        let mut read_bytes = 0;
        for index in 0..self.oldest_series().count() {
            let end = self.files[index].end;
            if end <= from || self.is_removed(&self.files[index])? {
                continue;
            }
            let file = &mut self.files[index];
            let mut text = Vec::new();
            File::open(&file.path)?.take(file.bytes).read_to_end(&mut text)?;
            let mut expected = file.name.first;
            for IntactEntry { number, message, .. } in
                intact_entries(&text, file.name.first).take_while(|entry| entry.number < end)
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

    /// Records the replay position of the oldest series, and deletes its files before that position.
    /// The position is past the end if another copy of the directory had more entries.
    pub(crate) fn set_position(&mut self, position: u64) -> io::Result<()> {
        self.position = Some(position);
        while self.position.is_some()
            && let Some(file) = self.files.pop_front_if(|file| file.end <= position)
        {
            if self.identity() != file.name.identity {
                self.position = None;
            }
            if self.files.is_empty() {
                self.writer = None;
            }
            self.release_shares(&file);
            if self.is_removed(&file)? {
                let path = file.path.display();
                tracing::error!("the spool file {path} is gone; its pending messages are lost");
            } else if position == SpoolReplayResult::EXPIRED_POSITION {
                self.set_aside(&file.path, EXPIRED_EXTENSION)?;
            } else {
                self.discard(&file)?;
            }
        }
        Ok(())
    }
}

/// Appends to a file of `length` bytes and waits for fsync. Truncates it again if that fails.
fn extend_file(mut file: File, length: u64, entries: &[u8]) -> io::Result<File> {
    let written = file.write_all(entries).and_then(|()| file.sync_data());
    if written.is_err()
        && let Err(err) = file.set_len(length)
    {
        tracing::warn!("failed to truncate the spool after a write error: {err}");
    }
    written.map(|()| file)
}

fn damage_text(path: &Path) -> String {
    if path.extension() == Some(EXPIRED_EXTENSION.as_ref()) {
        return format!(
            "the spool file {} was not replayed, because it is too old for the database to know \
             whether its messages are stored; remove it, or see \"The spool\" in the documentation",
            path.display()
        );
    }
    format!(
        "the spool file {} is damaged, so buffered messages may be lost; after its intact messages \
         are replayed, it is kept as *.{DAMAGED_EXTENSION} until you remove it",
        path.display()
    )
}

/// Opens or creates a file for writing. A broker that runs as root must not follow a link there.
fn create_without_following(path: &Path) -> io::Result<File> {
    File::options().write(true).create(true).custom_flags(OFlags::NOFOLLOW.bits() as i32).open(path)
}

/// Locks the directory. Retries because a forked child can briefly hold an inherited lock.
fn lock_dir(dir: &Path, lock_timeout: Duration) -> io::Result<File> {
    let lock = create_without_following(&dir.join("lock"))?;
    let deadline = Instant::now() + lock_timeout;
    while let Err(err) = lock.try_lock() {
        if let fs::TryLockError::Error(err) = err {
            return Err(err);
        }
        if deadline <= Instant::now() {
            let text = "another broker uses this directory; give each broker its own";
            return Err(io::Error::other(text));
        }
        thread::park_timeout(Duration::from_millis(LOCK_TIMEOUT_MS / 100));
    }
    Ok(lock)
}

/// Reads the identity of series 0, or generates one if its file is missing.
fn load_identity(dir: &Path) -> io::Result<Uuid> {
    let path = dir.join(IDENTITY_FILE);
    match fs::read_to_string(&path) {
        Ok(text) => Uuid::try_parse(text.trim())
            .map_err(|err| io::Error::new(io::ErrorKind::InvalidData, err.to_string())),
        Err(err) if err.kind() != io::ErrorKind::NotFound => Err(err),
        Err(_) => {
            let identity = Uuid::now_v7();
            let temp_path = dir.join("identity.new");
            let mut file = create_without_following(&temp_path)?;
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
    use std::assert_matches;
    use std::os::unix::fs::PermissionsExt;

    use super::*;
    use crate::spool::test::{TempDir, entry};

    /// Not zero, because a process forked by another test can briefly hold the lock.
    const LOCK_TIMEOUT: Duration = Duration::from_millis(LOCK_TIMEOUT_MS);

    fn open(dir: &Path) -> Spool {
        Spool::open(dir, 1 << 20, LOCK_TIMEOUT).expect("open spool")
    }

    fn try_append(spool: &mut Spool, numbers: std::ops::Range<u64>) -> Result<u64, SpoolError> {
        spool.append(&Vec::from_iter(numbers.map(entry)), |_, _, entry| entry.clone())
    }

    fn append(spool: &mut Spool, numbers: std::ops::Range<u64>) {
        try_append(spool, numbers).expect("append");
    }

    #[test]
    fn entries_survive_reopen() {
        let dir = TempDir::new();
        let mut spool = open(&dir);
        append(&mut spool, 0..3);
        append(&mut spool, 3..5);
        let identity = spool.identity();
        drop(spool);
        let mut spool = open(&dir);
        assert_eq!((spool.identity(), spool.pending()), (identity, 5));
        let entries = spool.read(2, 2, usize::MAX).expect("read");
        assert_eq!(entries, [(2, entry(2)), (3, entry(3))]);
    }

    #[test]
    fn series_spans_files() {
        let dir = TempDir::new();
        let reopen = || Spool::open(&dir, u64::MAX, LOCK_TIMEOUT).expect("open spool");
        let mut spool = reopen();
        append(&mut spool, 0..30_000);
        append(&mut spool, 30_000..30_002);
        drop(spool);
        let mut spool = reopen();
        append(&mut spool, 0..1);
        assert_eq!((spool.files.len(), spool.pending()), (3, 30_003));
        let numbers = spool.read(29_999, 9, usize::MAX).expect("read").into_iter().map(|one| one.0);
        assert!(numbers.eq(29_999..30_002));
        spool.set_position(30_001).expect("remove files");
        assert_eq!((spool.files.len(), spool.pending()), (2, 2));
        let backlogs = spool.backlogs().into_iter().map(|one| (one.end_position, one.messages));
        assert!(backlogs.eq([(30_002, 1), (1, 1)]));
    }

    #[test]
    fn unreadable_file_is_set_aside() {
        let dir = TempDir::new();
        let mut spool = open(&dir);
        append(&mut spool, 0..3);
        let path = spool.files[0].path.clone();
        drop(spool);
        fs::write(&path, b"damaged").expect("write");
        let spool = open(&dir);
        assert!(spool.is_empty());
        assert!(path.with_extension(DAMAGED_EXTENSION).exists());
        assert!(spool.damage().is_some());
    }

    #[test]
    fn only_a_held_lock_is_reported_as_another_broker() {
        let dir = TempDir::new();
        let holder = open(&dir);
        let error = lock_dir(&dir, Duration::ZERO).expect_err("it is held");
        assert!(error.to_string().contains("another broker"), "{error}");
        drop(holder);
        lock_dir(&dir, LOCK_TIMEOUT).expect("it is free");

        fs::remove_file(dir.join("lock")).expect("remove");
        fs::create_dir(dir.join("lock")).expect("create");
        let error = lock_dir(&dir, Duration::ZERO).expect_err("it is a directory");
        assert_eq!(error.kind(), io::ErrorKind::IsADirectory);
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
    fn failed_write_ends_the_series() {
        let dir = TempDir::new();
        let mut spool = open(&dir);
        append(&mut spool, 0..1);
        spool.writer = Some(File::open(&spool.files[0].path).expect("open read-only"));
        assert!(try_append(&mut spool, 1..2).is_err());
        append(&mut spool, 2..3);
        assert_eq!(spool.read(0, 9, usize::MAX).expect("read"), [(0, entry(0))]);
        spool.set_position(1).expect("remove files");
        assert_eq!(spool.read(0, 9, usize::MAX).expect("read"), [(0, entry(2))]);
    }

    #[test]
    fn incomplete_entry_is_discarded() {
        let dir = TempDir::new();
        let mut spool = open(&dir);
        append(&mut spool, 0..2);
        let path = spool.files[0].path.clone();
        let complete_bytes = spool.files[0].bytes;
        append(&mut spool, 2..3);
        let torn = fs::read(&path).expect("read");
        drop(spool);
        for end in complete_bytes as usize..torn.len() {
            fs::write(&path, &torn[..end]).expect("write");
            let mut spool = open(&dir);
            assert_eq!(spool.end(), 2, "torn at {end}");
            assert_eq!(spool.read(0, 9, usize::MAX).expect("read").len(), 2);
            assert_eq!(spool.damage(), None);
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
            assert_eq!(spool.end(), if lost == Some(2) { 2 } else { 3 }, "bit {bit}");
            assert_eq!(fs::read(&path).expect("read"), bytes);
        }
    }

    #[test]
    fn enforces_size_limit_and_reclaims_space() {
        let dir = TempDir::new();
        let mut spool = Spool::open(&dir, 400, LOCK_TIMEOUT).expect("open spool");
        append(&mut spool, 0..2);
        assert_matches!(try_append(&mut spool, 2..20), Err(SpoolError::Full { bytes_max: 400 }));
        assert_eq!(spool.pending(), 2);
        let identity = spool.identity();
        spool.set_position(1).expect("nothing to remove yet");
        assert_eq!(spool.read(1, 9, usize::MAX).expect("read"), [(1, entry(1))]);
        spool.set_position(2).expect("remove files");
        assert_eq!(fs::read_dir(&*dir).expect("list").count(), 1, "only the lock remains");
        append(&mut spool, 2..4);
        assert_ne!(spool.identity(), identity);
        assert_eq!((spool.position(), spool.pending()), (None, 2));
    }
}
