//! The allocations that consecutive messages of a ring share.
//!
//! The ring holds one reference to a chunk, and counts the bytes that its slots use. Storing and
//! freeing a message thus needs no atomic operation. One message would keep all its freed neighbours
//! in memory, so `slots` *repacks* a chunk that is less than half used. Each repack at least halves
//! the chunk, so all of them together copy less than the push did.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;

use super::garbage::Garbage;
use crate::types::Run;

/// The first node of a B-tree of chunks.
const NODE_BYTES: usize = 640;

/// The payload of a slot.
#[derive(Debug)]
pub(crate) enum Payload {
    Alone(Bytes),
    Packed(Packed),
}

impl Payload {
    pub(super) const NONE: Payload = Payload::Packed(Packed { chunk: 0, start: 0, end: 0 });

    #[inline]
    pub(crate) fn len(&self) -> usize {
        match self {
            Payload::Alone(bytes) => bytes.len(),
            Payload::Packed(packed) => packed.len(),
        }
    }
}

/// The place of a payload in a chunk.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Packed {
    /// The sequence number of the first message that the chunk was made for.
    pub(super) chunk: u64,
    pub(super) start: u32,
    pub(super) end: u32,
}

impl Packed {
    #[inline]
    pub(super) fn len(self) -> usize {
        (self.end - self.start) as usize
    }

    /// Returns the places of the payloads of `run`, if it becomes the chunk with this key.
    #[inline]
    pub(super) fn places(chunk: u64, run: &Run) -> impl Iterator<Item = Packed> {
        run.iter().scan(0, move |next, payload| {
            let (start, end) = (*next, *next + payload.len() as u32);
            *next = end + Run::LENGTH_BYTES as u32;
            Some(Packed { chunk, start, end })
        })
    }
}

#[derive(Debug)]
struct Chunk {
    bytes: Bytes,
    /// The size of the payloads that slots refer to, with a length for each.
    used_bytes: u32,
    /// Its messages are among this many, from its key on.
    span: u32,
}

impl Chunk {
    fn unused_bytes(&self) -> usize {
        self.bytes.len() + Run::LENGTH_BYTES - self.used_bytes as usize
    }
}

/// A chunk that was less than half used, and has left the table.
#[must_use = "slots still refer to it"]
pub(super) struct Sparse {
    pub(super) bytes: Bytes,
    /// It starts at the chunk's key.
    pub(super) sequences: Range<u64>,
}

/// Chunks by their keys. One is kept outside the B-tree, because most rings have no other.
#[derive(Debug, Default)]
struct Table {
    inline: Option<(u64, Chunk)>,
    others: BTreeMap<u64, Chunk>,
}

impl Table {
    #[inline]
    fn get(&self, key: u64) -> &Chunk {
        match &self.inline {
            Some((own, chunk)) if *own == key => chunk,
            _ => &self.others[&key],
        }
    }

    fn get_mut(&mut self, key: u64) -> &mut Chunk {
        match &mut self.inline {
            Some((own, chunk)) if *own == key => chunk,
            _ => self.others.get_mut(&key).expect("a slot refers to it"),
        }
    }

    fn insert(&mut self, key: u64, chunk: Chunk) {
        match self.inline {
            None => self.inline = Some((key, chunk)),
            Some(_) => _ = self.others.insert(key, chunk),
        }
    }

    fn remove(&mut self, key: u64) -> Chunk {
        if let Some((_, chunk)) = self.inline.take_if(|(own, _)| *own == key) {
            return chunk;
        }
        let chunk = self.others.remove(&key).expect("a slot refers to it");
        if self.others.is_empty() {
            // An emptied B-tree keeps its node.
            self.others = BTreeMap::new();
        }
        chunk
    }

    fn iter(&self) -> impl Iterator<Item = (&u64, &Chunk)> {
        self.inline.iter().map(|(key, chunk)| (key, chunk)).chain(&self.others)
    }
}

#[derive(Debug, Default)]
pub(super) struct Chunks {
    table: Table,
    /// The freed payloads that their neighbours keep in memory.
    unused_bytes: usize,
    /// What was last released from one chunk, and has yet to be subtracted. A chunk whose messages
    /// are freed together is thus looked up once, and never repacked.
    released: Option<(u64, u32)>,
}

impl Chunks {
    /// `run` has the payloads of some or all of these messages.
    pub(super) fn insert(&mut self, sequences: Range<u64>, run: Run) {
        let bytes = run.into_bytes();
        let used_bytes = (bytes.len() + Run::LENGTH_BYTES) as u32;
        let span = (sequences.end - sequences.start) as u32;
        self.table.insert(sequences.start, Chunk { bytes, used_bytes, span });
    }

    pub(super) fn is_empty(&self) -> bool {
        self.table.inline.is_none() && self.table.others.is_empty()
    }

    pub(super) fn overhead_bytes(&self) -> usize {
        size_of::<Chunks>() + self.table.others.len().min(1) * NODE_BYTES + self.unused_bytes
    }

    /// Returns the `count` payloads from `first` to `last`. Less than half a chunk is copied, because
    /// a client that does not read its response would keep the whole chunk, outside any budget. So is a
    /// single payload, which may be stored again.
    #[inline]
    pub(super) fn run(&self, first: Packed, last: Packed, count: usize) -> Run {
        let chunk = &self.table.get(first.chunk).bytes;
        let range = first.start as usize..last.end as usize;
        let is_shared = count > 1 && 2 * range.len() >= chunk.len();
        let bytes =
            if is_shared { chunk.slice(range) } else { Bytes::copy_from_slice(&chunk[range]) };
        Run::from_parts(bytes, first.len(), count)
    }

    /// Records that a payload is no longer used. This may finish the releases from another chunk.
    #[inline]
    pub(super) fn release(&mut self, packed: Packed) -> Option<Sparse> {
        let bytes = (packed.len() + Run::LENGTH_BYTES) as u32;
        if let Some((chunk, total)) = &mut self.released
            && *chunk == packed.chunk
        {
            *total += bytes;
            return None;
        }
        let sparse = self.finish_releases();
        self.released = Some((packed.chunk, bytes));
        sparse
    }

    #[inline]
    pub(super) fn has_releases(&self) -> bool {
        self.released.is_some()
    }

    /// Frees the chunk of the latest releases if it is unused, or returns it if it has to be repacked.
    #[inline(never)]
    pub(super) fn finish_releases(&mut self) -> Option<Sparse> {
        let (key, bytes) = self.released.take()?;
        let chunk = self.table.get_mut(key);
        chunk.used_bytes -= bytes;
        self.unused_bytes += bytes as usize;
        if chunk.used_bytes as usize >= chunk.unused_bytes() {
            return None;
        }
        let chunk = self.table.remove(key);
        self.unused_bytes -= chunk.unused_bytes();
        let sequences = key..key + u64::from(chunk.span);
        (chunk.used_bytes > 0).then_some(Sparse { bytes: chunk.bytes, sequences })
    }

    pub(super) fn discard(self, garbage: &mut Garbage) {
        garbage.add(self.table.others.len(), self.table.others.into_iter());
    }

    /// Verifies the counters against the places of all stored messages. Used by tests.
    pub(super) fn check(&self, places: impl Iterator<Item = Packed>) {
        let mut used_bytes = BTreeMap::new();
        for packed in places {
            *used_bytes.entry(packed.chunk).or_insert(0) += packed.len() + Run::LENGTH_BYTES;
        }
        let counted = self.table.iter().map(|(&key, chunk)| (key, chunk.used_bytes as usize));
        assert!(BTreeMap::from_iter(counted) == used_bytes && !self.has_releases());
        assert!(self.table.iter().all(|(_, it)| it.used_bytes as usize >= it.unused_bytes()));
        assert_eq!(
            self.unused_bytes,
            self.table.iter().map(|(_, it)| it.unused_bytes()).sum::<usize>()
        );
    }
}
