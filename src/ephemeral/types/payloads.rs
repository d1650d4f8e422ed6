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
        while let [first, others @ ..] = items {
            let (mut chunk_bytes, mut taken) = (text(first).len(), 1);
            for next in others.iter().take(Run::CHUNK_PAYLOADS_MAX - 1) {
                let with_next = chunk_bytes + Run::LENGTH_BYTES + text(next).len();
                if with_next > Run::CHUNK_BYTES_MAX {
                    break;
                }
                (chunk_bytes, taken) = (with_next, taken + 1);
            }
            if taken < Run::CHUNK_PAYLOADS_MIN {
                runs.reserve(items.len().min(Run::CHUNK_PAYLOADS_MIN));
                runs.push(Run::single(to_owned(first)));
                items = others;
            } else {
                runs.push(Run::pack(items[..taken].iter().map(&text), chunk_bytes));
                items = &items[taken..];
            }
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
                prop_assert!((Run::CHUNK_PAYLOADS_MIN..=Run::CHUNK_PAYLOADS_MAX).contains(&run.count()));
                prop_assert!(run.into_bytes().len() <= Run::CHUNK_BYTES_MAX);
            }
        }
    }
}
