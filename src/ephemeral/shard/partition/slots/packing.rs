//! Connects slots to the [`Chunks`] that hold their payloads.

use std::ops::Range;

use bytes::Bytes;

use super::{Slot, SlotState, Slots};
use crate::shard::partition::chunks::{Chunks, Packed, Payload, Sparse};
use crate::types::{MessageTtl, PushStamp, Run};

/// Fewer payloads are not worth the memory that a chunk needs besides them.
const REPACKED_PAYLOADS_MIN: usize = 8;

impl Slots {
    /// Appends live messages.
    #[inline]
    pub(super) fn push_run(&mut self, run: Run, pushed: PushStamp) {
        if self.array.len() + run.count() > self.capacity {
            self.ensure_free_slots(run.count());
        }
        self.live += run.count() as u64;
        self.live_bytes += run.payload_bytes() as u64;
        let state = SlotState::Live { consumed_by: 0 };
        let slot = |payload| Slot { payload, pushed, ttl: MessageTtl::NONE, state };
        if run.count() == 1 {
            return self.array.push_back(slot(Payload::Alone(run.into_bytes())));
        }
        let first = self.tail();
        for packed in Packed::places(first, &run) {
            self.array.push_back(slot(Payload::Packed(packed)));
        }
        let sequences = first..self.tail();
        self.chunks.get_or_insert_default().insert(sequences, run);
    }

    /// Returns the payload of `slot`, and those of the first `followers` that share its
    /// chunk, for as long as they have its state and TTL, and the size of each `fits`.
    #[inline]
    pub(crate) fn run(
        &self,
        slot: &Slot,
        followers: Range<u64>,
        mut fits: impl FnMut(usize) -> bool,
    ) -> Run {
        let first = match slot.payload {
            Payload::Alone(ref bytes) => return Run::single(bytes.clone()),
            Payload::Packed(packed) => packed,
        };
        let (mut last, mut count) = (first, 1);
        for next in self.contiguous(followers) {
            let is_alike = next.stored() && next.live() == slot.live() && next.ttl == slot.ttl;
            match next.payload {
                Payload::Packed(it) if it.chunk == first.chunk && is_alike && fits(it.len()) => {
                    (last, count) = (it, count + 1);
                }
                _ => break,
            }
        }
        self.chunks.as_ref().expect("a payload is packed").run(first, last, count)
    }

    /// Returns a payload in an allocation of its own.
    pub(crate) fn payload(&self, slot: &Slot) -> Bytes {
        self.run(slot, 0..0, |_| false).into_bytes()
    }

    /// Frees a payload that has left its slot, and returns its size.
    #[inline(always)]
    pub(super) fn release(&mut self, payload: Payload) -> u64 {
        if let Payload::Packed(packed) = payload
            && let Some(sparse) = self.chunks.as_mut().expect("it is packed").release(packed)
        {
            self.repack(&sparse);
        }
        payload.len() as u64
    }

    /// Must follow each operation that may have freed messages.
    #[inline]
    pub(crate) fn finish_releases(&mut self) {
        if let Some(chunks) = self.chunks.as_mut().filter(|chunks| chunks.has_releases()) {
            if let Some(sparse) = chunks.finish_releases() {
                self.repack(&sparse);
            }
            self.chunks.take_if(|chunks| chunks.is_empty());
        }
    }

    /// Moves the remaining payloads of a chunk to a new one, or each to an allocation of its own.
    #[inline(never)]
    fn repack(&mut self, Sparse { bytes, sequences }: &Sparse) {
        let kept = Vec::from_iter(sequences.clone().filter_map(|sequence| {
            // A message that was freed and revived has left the chunk.
            let Payload::Packed(Packed { start, end, .. }) = self.get(sequence)?.payload else {
                return None;
            };
            Some((sequence, &bytes[start as usize..end as usize]))
        }));
        if kept.len() < REPACKED_PAYLOADS_MIN {
            for (sequence, text) in kept {
                self.replace_payload(sequence, Payload::Alone(Bytes::copy_from_slice(text)));
            }
            return;
        }
        let texts = kept.iter().map(|&(_, text)| text);
        let used_bytes: usize = texts.clone().map(|text| text.len() + Run::LENGTH_BYTES).sum();
        let run = Run::pack(texts, used_bytes - Run::LENGTH_BYTES);
        let sequences = kept[0].0..kept[kept.len() - 1].0 + 1;
        for (&(sequence, _), packed) in kept.iter().zip(Packed::places(sequences.start, &run)) {
            self.replace_payload(sequence, Payload::Packed(packed));
        }
        self.chunks.as_mut().expect("it had the chunk").insert(sequences, run);
    }

    fn replace_payload(&mut self, sequence: u64, payload: Payload) {
        self.get_mut(sequence).expect("a stored message").payload = payload;
    }

    pub(super) fn check_chunks<'a>(&self, slots: impl Iterator<Item = &'a Slot>) {
        let places = slots.filter(|slot| slot.stored()).filter_map(|slot| match slot.payload {
            Payload::Alone(_) => None,
            Payload::Packed(packed) => Some(packed),
        });
        self.chunks.as_deref().unwrap_or(&Chunks::default()).check(places);
    }
}
