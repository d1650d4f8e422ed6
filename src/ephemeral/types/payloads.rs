//! The payloads of a push, packed into chunks by the core that decodes it.

use bytes::Bytes;
use smallvec::SmallVec;

use super::Run;

/// Payloads as the exact bytes received.
#[derive(Clone, Debug, Default)]
pub struct Payloads {
    /// Most pushes have one message.
    runs: SmallVec<Run, 1>,
    count: usize,
}

/// How to store the first of the remaining payloads of a push.
enum NextItems {
    Chunk { count: usize, chunk_bytes: usize },
    Singles { count: usize },
}

impl NextItems {
    /// Chooses the longest chunk that needs no more memory than its payloads would by themselves.
    #[inline]
    fn choose(sizes: impl Iterator<Item = usize>) -> NextItems {
        /// A ring's entry for a chunk, and the allocator's for any payload.
        const CHUNK_OVERHEAD_BYTES: usize = 128;
        const SINGLE_OVERHEAD_BYTES: usize = 16;
        let (mut count, mut used_bytes, mut singles_bytes, mut best) = (0, 0, 0, None);
        for size in sizes.take(Run::CHUNK_PAYLOADS_MAX) {
            let chunk_bytes = used_bytes + size;
            if chunk_bytes > Run::CHUNK_BYTES_MAX {
                break;
            }
            count += 1;
            used_bytes = chunk_bytes + Run::LENGTH_BYTES;
            singles_bytes += size_class(size) + SINGLE_OVERHEAD_BYTES;
            if size_class(chunk_bytes) + CHUNK_OVERHEAD_BYTES <= singles_bytes {
                best = Some(NextItems::Chunk { count, chunk_bytes });
            }
        }
        best.unwrap_or(NextItems::Singles { count: count.max(1) })
    }
}

/// The size that jemalloc allocates for a small request. It has four classes for each power of two.
#[inline]
fn size_class(bytes: usize) -> usize {
    let step = 1 << ((bytes.saturating_sub(1) | 64).ilog2() - 2);
    (bytes + step - 1) & !(step - 1)
}

impl Payloads {
    /// `text` returns the payload of an item. `to_owned` gets the items that share no chunk.
    #[inline(always)]
    pub(crate) fn pack<T>(
        items: &[T],
        text: impl Fn(&T) -> &[u8],
        to_owned: impl Fn(&T) -> Bytes,
    ) -> Payloads {
        match items {
            [item] => Payloads { runs: SmallVec::inline([Run::single(to_owned(item))]), count: 1 },
            items => Payloads::pack_batch(items, text, to_owned),
        }
    }

    #[inline(never)]
    fn pack_batch<T>(
        mut items: &[T],
        text: impl Fn(&T) -> &[u8],
        to_owned: impl Fn(&T) -> Bytes,
    ) -> Payloads {
        let count = items.len();
        let mut runs = SmallVec::new();
        while !items.is_empty() {
            let taken = match NextItems::choose(items.iter().map(|item| text(item).len())) {
                NextItems::Chunk { count, chunk_bytes } => {
                    runs.push(Run::pack(items[..count].iter().map(&text), chunk_bytes));
                    count
                }
                NextItems::Singles { count } => {
                    runs.extend(items[..count].iter().map(|item| Run::single(to_owned(item))));
                    count
                }
            };
            items = &items[taken..];
        }
        Payloads { runs, count }
    }

    #[inline]
    pub fn len(&self) -> usize {
        self.count
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// The total size of the payloads.
    #[inline]
    pub fn bytes(&self) -> usize {
        self.runs.iter().map(Run::payload_bytes).sum()
    }

    pub fn iter(&self) -> impl Iterator<Item = &[u8]> {
        self.runs.iter().flat_map(Run::iter)
    }

    /// Returns each payload in an allocation of its own.
    pub fn to_singles(&self) -> Vec<Bytes> {
        let mut singles = Vec::with_capacity(self.count);
        self.runs.iter().for_each(|run| singles.extend(run.to_singles()));
        singles
    }

    #[inline]
    pub(crate) fn into_runs(self) -> impl Iterator<Item = Run> {
        self.runs.into_iter()
    }

    pub(crate) fn reserve(&mut self, runs: usize) {
        self.runs.reserve(runs);
    }

    #[inline]
    pub fn append(&mut self, other: &mut Payloads) {
        self.runs.append(&mut other.runs);
        self.count += std::mem::take(&mut other.count);
    }

    /// Removes the payloads of the first of several pushes that were appended.
    pub(crate) fn take_first(&mut self, count: usize) -> Payloads {
        let (mut runs, mut taken) = (0, 0);
        while taken < count {
            (runs, taken) = (runs + 1, taken + self.runs[runs].count());
        }
        assert_eq!(taken, count, "a chunk holds the payloads of one push");
        self.count -= count;
        Payloads { runs: self.runs.drain(..runs).collect(), count }
    }
}

impl From<Vec<Bytes>> for Payloads {
    fn from(payloads: Vec<Bytes>) -> Payloads {
        Payloads::pack(&payloads, |payload| payload, Bytes::clone)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn chunk_needs_no_more_memory_than_its_payloads() {
        assert_eq!(
            [1, 16, 17, 254, 257, 1_030, 7_169].map(size_class),
            [16, 16, 32, 256, 320, 1_280, 8_192]
        );
        let counts = |count, bytes| {
            let payloads = Payloads::from(vec![Bytes::from(vec![b'1'; bytes]); count]);
            Vec::from_iter(payloads.into_runs().map(|run| run.count()))
        };
        assert_eq!(counts(72, 254), [32, 32, 8]);
        assert_eq!(counts(4, 256), [1; 4]);
        assert_eq!(counts(20, 1_024), [1; 20]);
        assert_eq!(counts(300, 1), [256, 44]);
    }

    proptest! {
        #[test]
        fn packing_keeps_each_payload(
            sizes in prop::collection::vec(prop_oneof![20 => 0..40usize, 1 => 0..9_000usize], 0..700),
        ) {
            let texts = Vec::from_iter(sizes.iter().zip(0..).map(|(&size, at): (_, usize)| Bytes::from(vec![at as u8; size])));
            let payloads = Payloads::from(texts.clone());
            prop_assert_eq!((payloads.len(), payloads.bytes()), (texts.len(), sizes.iter().sum()));
            prop_assert_eq!(payloads.to_singles(), texts);
            for run in payloads.into_runs().filter(|run| run.count() > 1) {
                prop_assert!(run.count() <= Run::CHUNK_PAYLOADS_MAX);
                prop_assert!(run.into_bytes().len() <= Run::CHUNK_BYTES_MAX);
            }
        }
    }
}
