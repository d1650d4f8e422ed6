//! Consecutive payloads in one allocation, so that a batch needs few allocations and reference counts.

use bytes::Bytes;

/// The payloads of one message or of several. Each but the first is preceded by its length.
#[derive(Clone, Debug)]
pub struct Run {
    bytes: Bytes,
    first_bytes: u32,
    count: u32,
}

impl Run {
    /// The size of the length between two payloads.
    pub(crate) const LENGTH_BYTES: usize = size_of::<u16>();
    /// The largest allocation for several payloads, which is called a *chunk*.
    pub(crate) const CHUNK_BYTES_MAX: usize = 8 * 1024;
    /// Bounds the slots that a ring visits to repack a chunk.
    pub(crate) const CHUNK_PAYLOADS_MAX: usize = 256;

    #[inline]
    pub(crate) fn single(payload: Bytes) -> Run {
        Run { first_bytes: payload.len() as u32, count: 1, bytes: payload }
    }

    /// Copies at least one payload into a new chunk of exactly `chunk_bytes`.
    #[inline]
    pub(crate) fn pack<'a>(
        mut payloads: impl Iterator<Item = &'a [u8]>,
        chunk_bytes: usize,
    ) -> Run {
        let mut chunk = Vec::with_capacity(chunk_bytes);
        chunk.extend_from_slice(payloads.next().expect("a run is not empty"));
        let (first_bytes, mut count) = (chunk.len() as u32, 1);
        for payload in payloads {
            chunk.extend_from_slice(&(payload.len() as u16).to_le_bytes());
            chunk.extend_from_slice(payload);
            count += 1;
        }
        debug_assert!(chunk.len() == chunk_bytes && chunk_bytes <= Run::CHUNK_BYTES_MAX);
        Run { bytes: chunk.into(), first_bytes, count }
    }

    /// `bytes` reaches from the start of one payload of a chunk to the end of another.
    #[inline]
    pub(crate) fn from_parts(bytes: Bytes, first_bytes: usize, count: usize) -> Run {
        Run { bytes, first_bytes: first_bytes as u32, count: count as u32 }
    }

    #[inline]
    pub(crate) fn into_bytes(self) -> Bytes {
        self.bytes
    }

    #[inline]
    pub(crate) fn count(&self) -> usize {
        self.count as usize
    }

    #[inline]
    pub(crate) fn payload_bytes(&self) -> usize {
        self.bytes.len() - (self.count() - 1) * Run::LENGTH_BYTES
    }

    #[inline]
    pub(crate) fn iter(&self) -> impl Iterator<Item = &[u8]> {
        let (first, mut rest) = self.bytes.split_at(self.first_bytes as usize);
        std::iter::successors(Some(first), move |_| {
            let (length, after) = rest.split_first_chunk()?;
            let payload;
            (payload, rest) = after.split_at(usize::from(u16::from_le_bytes(*length)));
            Some(payload)
        })
    }

    /// Copies the payloads of a chunk, so that none keeps the others in memory.
    pub(crate) fn to_singles(&self) -> impl Iterator<Item = Bytes> {
        let is_single = self.count == 1;
        self.iter()
            .map(move |it| if is_single { self.bytes.clone() } else { Bytes::copy_from_slice(it) })
    }
}
