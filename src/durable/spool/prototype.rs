//! Rewrites the spool files of the prototype, the build that came before release 0.1.0.
//!
//! They have the names, the header and the framing of series 0, but another body:
//!
//! ```text
//! body      u8 whether its commit had an unknown outcome, a message without its planned offset
//! ```
//! An entry keeps its number, on which its encryption and the replay position depend. Without a
//! planned offset, only the queue's deduplication window recognizes one that was committed.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use bytes::Buf;

use super::file::{DAMAGED_EXTENSION, SPOOL_EXTENSION, list};
use super::format::{HEADER_BYTES, append_entry, body_at, header, parse_header};
use crate::types::SpoolEntry;

/// The length and checksum that precede a body.
const FRAME_BYTES: usize = 8;

/// The caller must hold the directory's lock. Each file is replaced atomically.
pub(super) fn convert_files(dir: &Path) -> io::Result<()> {
    for path in list(dir, SPOOL_EXTENSION)? {
        let first = path.file_stem().and_then(|stem| stem.to_str()?.parse().ok());
        let Some(first) = first else {
            continue;
        };
        let old = fs::read(&path)?;
        let Some(Converted { bytes, is_complete }) = convert(&old, first) else {
            continue;
        };
        if !is_complete {
            write_atomically(&path.with_extension(format!("prototype.{DAMAGED_EXTENSION}")), &old)?;
        }
        write_atomically(&path, &bytes)?;
        tracing::info!("converted the spool file {}", path.display());
    }
    Ok(())
}

struct Converted {
    bytes: Vec<u8>,
    /// False if a damaged entry and the rest of the file were left out.
    is_complete: bool,
}

/// Returns `None` unless the file starts with an entry of the prototype.
fn convert(old: &[u8], first: u64) -> Option<Converted> {
    let mut at = HEADER_BYTES as usize;
    let first_body = body_at(old, at)?;
    let as_current = first_body.strip_prefix(&first.to_le_bytes()).and_then(SpoolEntry::read);
    if parse_header(old)? != first || as_current.is_some() {
        return None;
    }
    read_entry(first_body)?;

    let mut bytes = header(first);
    let mut number = first;
    while let Some(body) = body_at(old, at)
        && let Some(entry) = read_entry(body)
    {
        append_entry(&mut bytes, number, &entry);
        number += 1;
        at += FRAME_BYTES + body.len();
    }
    // Its entries have no numbers, so none can be identified after a damaged one.
    Some(Converted { bytes, is_complete: is_torn(&old[at..]) })
}

/// Whether the end of a file is at most the beginning of one entry. A crash during a write leaves
/// that, and its push has not been confirmed.
fn is_torn(mut tail: &[u8]) -> bool {
    if tail.len() < FRAME_BYTES {
        return true;
    }
    let length = tail.get_u32_le() as usize;
    let checksum = tail.get_u32_le();
    // If the checksum matches or another entry follows, it is the length that is damaged.
    tail.len() < length
        && crc32fast::hash(tail) != checksum
        && !(0..tail.len()).any(|at| body_at(tail, at).and_then(read_entry).is_some())
}

fn read_entry(body: &[u8]) -> Option<SpoolEntry> {
    let (0 | 1, message) = body.split_first()? else {
        return None;
    };
    SpoolEntry::read(&[&(-1_i64).to_le_bytes(), message].concat())
}

fn write_atomically(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let temp_path = path.with_extension("new");
    // A crash may have left one. Creating it anew also follows no link.
    let _ = fs::remove_file(&temp_path);
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(&temp_path)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    fs::rename(&temp_path, path)?;
    File::open(path.parent().expect("a file in a directory"))?.sync_all()
}

#[cfg(test)]
mod tests {
    use std::ops::Range;
    use std::time::Duration;

    use super::*;
    use crate::spool::log::{LOCK_TIMEOUT_MS, Spool};
    use crate::spool::test::{TempDir, entry};

    fn prototype_file(numbers: Range<u64>) -> Vec<u8> {
        let mut file = header(numbers.start);
        for number in numbers {
            let mut message = Vec::new();
            entry(number).write(&mut message);
            let body = [&[(number % 2) as u8], &message[size_of::<i64>()..]].concat();
            file.extend((body.len() as u32).to_le_bytes());
            file.extend(crc32fast::hash(&body).to_le_bytes());
            file.extend(body);
        }
        file
    }

    fn open_with(dir: &Path, first: u64, file: &[u8]) -> Spool {
        fs::write(dir.join(format!("{first:020}.spool")), file).expect("write file");
        Spool::open(dir, 1 << 20, Duration::from_millis(LOCK_TIMEOUT_MS)).expect("open spool")
    }

    fn assert_entries(spool: &mut Spool, numbers: Range<u64>) {
        let expected = |number| (number, SpoolEntry { planned_offset: None, ..entry(number) });
        let entries = spool.read(0, usize::MAX, usize::MAX).expect("read");
        assert_eq!(entries, Vec::from_iter(numbers.map(expected)));
    }

    /// With the default tenant, a body starts like that of a current entry 256 or 257.
    #[test]
    fn files_are_converted_once() {
        for first in [0, 1, 256, 257] {
            let dir = TempDir::new();
            drop(open_with(&dir, first, &prototype_file(first..first + 3)));
            let converted = fs::read(dir.join(format!("{first:020}.spool"))).expect("read file");
            let mut spool = open_with(&dir, first, &converted);
            assert_entries(&mut spool, first..first + 3);
            assert_eq!(spool.damage(), None);
        }
    }

    #[test]
    fn torn_entry_is_not_damage() {
        let file = prototype_file(0..3);
        for end in prototype_file(0..2).len()..file.len() {
            let dir = TempDir::new();
            let mut spool = open_with(&dir, 0, &file[..end]);
            assert_entries(&mut spool, 0..2);
            assert_eq!(spool.damage(), None, "{end} bytes");
        }
    }

    #[test]
    fn damaged_file_is_kept_and_reported() {
        let length_at = prototype_file(0..2).len() + 2;
        let body_at = prototype_file(0..3).len() - 1;
        for (count, at) in [(4, body_at), (3, body_at), (4, length_at), (3, length_at)] {
            let dir = TempDir::new();
            let mut file = prototype_file(0..count);
            file[at] ^= 1;
            let mut spool = open_with(&dir, 0, &file);
            assert_entries(&mut spool, 0..2);
            assert!(spool.damage().is_some(), "{count} entries, byte {at}");
            let kept = list(&dir, DAMAGED_EXTENSION).expect("list files");
            assert_eq!(fs::read(&kept[0]).expect("read file"), file);
        }
    }
}
