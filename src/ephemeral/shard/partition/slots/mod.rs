//! Message storage for one ring (partition), indexed by sequence number.
//!
//! Messages are kept in a circular array whose capacity is a power of two. When the array is full
//! it doubles if more than half of it is occupied. Otherwise the front slot is reused, and a live
//! message in it moves to `overflow`, so that one unacknowledged message cannot force unbounded
//! growth. The front slot is also removed when most of the messages behind it have been freed.
//!
//! A *stored* message is either *live* (not yet consumed by every consumer group) or *lingering*
//! (consumed, but kept for groups that register late). Lingering messages are freed oldest first,
//! so a late group sees no gaps.

mod packing;
mod tempo;

use std::collections::BTreeMap;
use std::hint::black_box;
use std::ops::Range;

use bytes::Bytes;

use self::tempo::{SHORT_HISTORY_MS, Tempo};
use super::chunks::{Chunks, Payload};
use super::garbage::Garbage;
use super::operation::Progress;
use super::segmented::SegmentedDeque;
use super::ttl_index::{BLOCK_SLOTS, TtlIndex, block_start};
use crate::types::{MessageTtl, Payloads, PushStamp};
use queen_types::MonoTime;

/// Memory per message in addition to the payload: the slot and allocator overhead.
pub(crate) const OVERHEAD_BYTES: u64 = size_of::<Slot>() as u64 + 16;

/// Rounding of a payload's allocation, and the reference count that its first delivery adds.
const ALLOCATION_BYTES: usize = 40;

/// The first nodes of a ring's `ttl_index` and, with several rings, of its queue's `by_expiry`.
const TTL_INDEX_BYTES: usize = 768;

/// Arrays up to this capacity are kept until the ring is idle.
const SLOTS_RETAINED: usize = 16;

/// An array is *sparse* if it has more slots than this for each message, apart from `SLOTS_RETAINED`.
const SPARSE_RATIO: usize = 4;

const CAPACITY_MIN: usize = 4;

/// Lingering messages alone grow the array only to this size, which is enough for a late group.
const LINGER_SLOTS_MAX: usize = 1_024;

const _: () = assert!(LINGER_SLOTS_MAX.is_power_of_two());
const _: () = assert!(CAPACITY_MIN.is_power_of_two() && CAPACITY_MIN <= LINGER_SLOTS_MAX);
const _: () = assert!(size_of::<Slot>() <= 48);
const _: () = assert!(queen_types::limits::GROUPS_MAX < u16::MAX as usize);

#[derive(Debug)]
pub(crate) struct Slot {
    pub(crate) payload: Payload,
    pub(crate) pushed: PushStamp,
    pub(crate) ttl: MessageTtl,
    pub(crate) state: SlotState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SlotState {
    Empty,
    /// Counts towards the queue's length and bytes.
    Live {
        /// Number of groups that have consumed the message.
        consumed_by: u16,
    },
    /// Consumed by all groups and kept for late ones. Counts towards no quota.
    Lingering,
}

impl Slot {
    const EMPTY: Slot = Slot {
        payload: Payload::NONE,
        pushed: PushStamp::ZERO,
        ttl: MessageTtl::NONE,
        state: SlotState::Empty,
    };

    fn linger_cost(&self) -> u64 {
        self.payload.len() as u64 + OVERHEAD_BYTES
    }

    fn stored(&self) -> bool {
        self.state != SlotState::Empty
    }

    fn live(&self) -> bool {
        matches!(self.state, SlotState::Live { .. })
    }
}

/// Memory used by lingering messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LingerTotal {
    pub(crate) messages: u64,
    /// Includes [`OVERHEAD_BYTES`] per message.
    pub(crate) bytes: u64,
}

#[derive(Debug)]
pub(crate) struct Slots {
    /// Sequence number of the first slot of the array.
    head: u64,
    array: SegmentedDeque<Slot>,
    /// The length at which `array` counts as full. Its allocation may be smaller.
    capacity: usize,
    /// Live messages with sequence numbers below `head`.
    overflow: BTreeMap<u64, Slot>,
    live: u64,
    live_bytes: u64,
    lingering: LingerTotal,
    /// Messages below this must not linger: a newer one was already freed, which would leave a gap.
    linger_floor: u64,
    tempo: Tempo,
    /// Scan hint: the array has no stored message below this.
    stored_from: u64,
    /// Scan hint: the array has no live message below this.
    live_from: u64,
    /// Allocated for the first message that has its own TTL.
    ttl_index: Option<Box<TtlIndex>>,
    /// Allocated while any payload is packed.
    chunks: Option<Box<Chunks>>,
}

impl Slots {
    pub(crate) fn new(base: u64) -> Slots {
        Slots {
            head: base,
            array: SegmentedDeque::new(),
            capacity: 0,
            overflow: BTreeMap::new(),
            live: 0,
            live_bytes: 0,
            lingering: LingerTotal::default(),
            linger_floor: base,
            tempo: Tempo::default(),
            stored_from: base,
            live_from: base,
            ttl_index: None,
            chunks: None,
        }
    }

    /// The next sequence number.
    pub(crate) fn tail(&self) -> u64 {
        self.head + self.array.len() as u64
    }

    pub(crate) fn live(&self) -> u64 {
        self.live
    }

    pub(crate) fn live_bytes(&self) -> u64 {
        self.live_bytes
    }

    pub(crate) fn lingering(&self) -> LingerTotal {
        self.lingering
    }

    /// Estimates the memory other than payloads. Half of the spare slots are left out, so that the
    /// estimate does not jump when the array doubles.
    #[inline]
    pub(crate) fn overhead_bytes(&self) -> usize {
        let slots = self.array.len().max(self.array.capacity() / 2) + 2 * self.overflow.len();
        slots * size_of::<Slot>()
            + self.live as usize * ALLOCATION_BYTES
            + self.ttl_index.as_ref().map_or(0, |_| TTL_INDEX_BYTES)
            + self.chunks.as_deref().map_or(0, Chunks::overhead_bytes)
    }

    pub(crate) fn capacity(&self) -> usize {
        self.capacity
    }

    #[inline]
    pub(crate) fn get(&self, sequence: u64) -> Option<&Slot> {
        let slot = match sequence.checked_sub(self.head) {
            Some(index) => self.array.get(usize::try_from(index).ok()?),
            None => self.overflow.get(&sequence),
        };
        slot.filter(|slot| slot.stored())
    }

    /// Returns the first of these slots that are contiguous in the array, which may be none.
    #[inline]
    fn contiguous(&self, Range { start, end }: Range<u64>) -> &[Slot] {
        let slots =
            start.checked_sub(self.head).map_or(&[][..], |it| self.array.slice_from(it as usize));
        &slots[..slots.len().min((end - start) as usize)]
    }

    pub(crate) fn is_live(&self, sequence: u64) -> bool {
        self.get(sequence).is_some_and(Slot::live)
    }

    #[inline]
    fn get_mut(&mut self, sequence: u64) -> Option<&mut Slot> {
        let slot = match sequence.checked_sub(self.head) {
            Some(index) => self.array.get_mut(usize::try_from(index).ok()?),
            None => self.overflow.get_mut(&sequence),
        };
        slot.filter(|slot| slot.stored())
    }

    /// Appends live messages.
    #[inline]
    pub(crate) fn push(&mut self, payloads: Payloads, pushed: PushStamp) {
        self.limit_history(payloads.len(), pushed.time());
        self.reserve(payloads.len());
        payloads.into_runs().for_each(|run| self.push_run(run, pushed));
    }

    /// If the ring is busy, frees two lingering messages for each of the `count` that arrive. Its
    /// history thus ends soon, and no push stalls.
    #[inline]
    fn limit_history(&mut self, count: usize, now: MonoTime) {
        let Slots { array, lingering, tempo, .. } = self;
        // Live messages may take the other half of the slots.
        tempo.record(now, count, || {
            lingering.messages as usize >= LINGER_SLOTS_MAX / 2
                && array.len() + count > LINGER_SLOTS_MAX
                && array.get(0).is_some_and(|it| now < it.pushed.time().after_ms(SHORT_HISTORY_MS))
        });
        if tempo.is_busy() && lingering.messages > 0 {
            self.free_lingering_front(2 * count);
        }
    }

    /// Frees up to `count` messages, and stops at a live one.
    #[cold]
    fn free_lingering_front(&mut self, count: usize) {
        for _ in 0..count {
            if self.array.get(0).is_none_or(Slot::live) {
                break;
            }
            self.remove_front();
        }
        self.trim();
    }

    /// Gives a stored message its own TTL.
    pub(crate) fn set_ttl(&mut self, sequence: u64, ttl: MessageTtl) {
        if ttl != MessageTtl::NONE {
            let slot = self.get_mut(sequence).expect("a stored message");
            slot.ttl = ttl;
            let deadline = ttl.deadline(slot.pushed.time(), None);
            self.ttl_index.get_or_insert_default().insert(sequence, deadline);
        }
    }

    /// See [`TtlIndex::first`].
    pub(crate) fn earliest_ttl(&self) -> Option<(MonoTime, u64)> {
        self.ttl_index.as_ref()?.first()
    }

    pub(crate) fn set_earliest_ttl(&mut self, block: u64, earliest: MonoTime) {
        if let Some(index) = &mut self.ttl_index {
            index.set_earliest(block, earliest);
        }
    }

    /// Removes a message that has just been freed from the TTL index.
    #[inline(always)]
    fn unindex(&mut self, sequence: u64, ttl: MessageTtl) {
        if ttl != MessageTtl::NONE {
            self.remove_from_ttl_index(sequence);
        }
    }

    fn remove_from_ttl_index(&mut self, sequence: u64) {
        let start = block_start(sequence);
        if let Some(index) = &mut self.ttl_index
            && index.remove(sequence)
            && start > self.head
        {
            let block =
                self.array.iter_from((start - self.head) as usize).take(BLOCK_SLOTS as usize);
            if block.filter(|slot| !slot.stored()).count() == BLOCK_SLOTS as usize {
                index.add_gap(start, self.head);
            }
        }
    }

    /// Prepares the array once for a batch of `count` messages.
    #[inline]
    fn reserve(&mut self, count: usize) {
        let needed = self.live_in_array() + count;
        if needed > self.capacity {
            self.grow(needed.next_power_of_two().max(CAPACITY_MIN));
        }
        if count > 1 {
            // The allocation of a ring that is often empty has shrunk.
            self.array.grow_to(self.capacity.min((self.array.len() + count).next_power_of_two()));
            self.prefetch_front((self.array.len() + count).saturating_sub(self.capacity));
        }
    }

    /// Loads the reference counts of payloads that are about to be freed. The core that delivered them
    /// wrote them last, and the cache misses of loads overlap, while those of atomic decrements do not.
    fn prefetch_front(&self, count: usize) {
        for slot in self.array.iter_from(0).take(count) {
            let Payload::Alone(bytes) = &slot.payload else {
                return;
            };
            black_box(bytes.is_unique());
        }
    }

    fn grow(&mut self, capacity: usize) {
        self.capacity = capacity;
        self.array.grow_to(capacity);
    }

    fn live_in_array(&self) -> usize {
        self.live as usize - self.overflow.len()
    }

    #[inline(never)]
    fn ensure_free_slots(&mut self, count: usize) {
        while self.array.len() + count > self.capacity {
            let mut occupied = self.live_in_array() + count - 1;
            if self.capacity < LINGER_SLOTS_MAX {
                occupied += self.lingering.messages as usize;
            }
            if occupied * 2 > self.capacity || self.capacity < CAPACITY_MIN {
                self.grow((self.capacity * 2).max(CAPACITY_MIN));
            } else {
                self.remove_front();
            }
        }
    }

    /// Removes the first slot. A live message in it moves to `overflow`, and a lingering one is freed.
    #[inline]
    fn remove_front(&mut self) {
        let slot = self.array.pop_front().expect("the array is not empty");
        let sequence = self.head;
        self.head += 1;
        match slot.state {
            SlotState::Empty => {}
            SlotState::Live { .. } => {
                self.overflow.insert(sequence, slot);
            }
            SlotState::Lingering => self.release_lingering(sequence, slot),
        }
    }

    fn release_lingering(&mut self, sequence: u64, slot: Slot) {
        assert!(slot.state == SlotState::Lingering);
        self.lingering.messages -= 1;
        self.lingering.bytes -= slot.linger_cost();
        self.linger_floor = self.linger_floor.max(sequence + 1);
        self.release(slot.payload);
        self.unindex(sequence, slot.ttl);
    }

    /// Increments and returns a message's `consumed_by` count, or returns `None` if it is not live.
    pub(crate) fn add_consumed(&mut self, sequence: u64) -> Option<u16> {
        match &mut self.get_mut(sequence)?.state {
            SlotState::Live { consumed_by, .. } => {
                *consumed_by += 1;
                Some(*consumed_by)
            }
            SlotState::Lingering | SlotState::Empty => None,
        }
    }

    /// Counts the first of these messages that are live, and that exactly `groups` groups have consumed.
    /// It may stop early.
    #[inline]
    pub(crate) fn count_consumed_by(&self, sequences: Range<u64>, groups: u16) -> u64 {
        let state = SlotState::Live { consumed_by: groups };
        self.contiguous(sequences).iter().take_while(|slot| slot.state == state).count() as u64
    }

    /// Sets a message's `consumed_by` count. Returns the previous one, or `None` if it is not live.
    pub(crate) fn set_consumed(&mut self, sequence: u64, count: u16) -> Option<u16> {
        let Some(Slot { state: SlotState::Live { consumed_by, .. }, .. }) = self.get_mut(sequence)
        else {
            return None;
        };
        Some(std::mem::replace(consumed_by, count))
    }

    pub(crate) fn undo_consumed(&mut self, sequence: u64) {
        if let Some(Slot { state: SlotState::Live { consumed_by, .. }, .. }) =
            self.get_mut(sequence)
        {
            assert!(*consumed_by > 0, "no group has consumed {sequence}");
            *consumed_by -= 1;
        }
    }

    /// Turns live messages into lingering ones if possible, and otherwise frees them. Returns their
    /// payload size, and those that linger.
    #[inline(always)]
    pub(crate) fn retire(&mut self, sequences: Range<u64>, may_linger: bool) -> (u64, Range<u64>) {
        let Range { start, end } = sequences;
        if self.tempo.is_busy() && self.lingering.messages == 0 {
            self.linger_floor = self.linger_floor.max(end);
        }
        // An overflow message is older than all lingering messages, so freeing it leaves no gap.
        let floor = if may_linger { self.linger_floor.max(self.head) } else { end };
        let first_kept = floor.max(start).min(end);
        let mut bytes = 0;
        for sequence in first_kept..end {
            let slot = self.get_mut(sequence).expect("a live message");
            assert!(slot.live());
            slot.state = SlotState::Lingering;
            bytes += slot.payload.len() as u64;
        }
        let kept = end - first_kept;
        self.live -= kept;
        self.live_bytes -= bytes;
        self.lingering.messages += kept;
        self.lingering.bytes += bytes + kept * OVERHEAD_BYTES;
        if start < first_kept {
            bytes += self.free_live(start..first_kept);
        }
        (bytes, first_kept..end)
    }

    /// Frees live messages and returns their payload size.
    pub(crate) fn free_live(&mut self, sequences: Range<u64>) -> u64 {
        let mut bytes = 0;
        self.live -= sequences.end - sequences.start;
        for sequence in sequences {
            let slot = self.remove(sequence).filter(Slot::live).expect("a live message");
            bytes += self.release(slot.payload);
            self.unindex(sequence, slot.ttl);
        }
        self.live_bytes -= bytes;
        self.trim();
        bytes
    }

    /// Takes a slot out, and leaves an empty one unless it was the first. The caller updates the counts.
    #[inline(always)]
    fn remove(&mut self, sequence: u64) -> Option<Slot> {
        match sequence.checked_sub(self.head) {
            Some(0) => {
                self.head += 1;
                self.array.pop_front()
            }
            Some(index) => {
                Some(std::mem::replace(self.array.get_mut(index as usize)?, Slot::EMPTY))
            }
            None => self.overflow.remove(&sequence),
        }
    }

    /// Frees a message if it is lingering.
    pub(crate) fn free_lingering(&mut self, sequence: u64) {
        if self.get(sequence).is_some_and(|slot| slot.state == SlotState::Lingering) {
            let slot = self.remove(sequence).expect("it lingers");
            self.release_lingering(sequence, slot);
            self.trim();
        }
    }

    /// Returns the newest message from `first` to `last` that lingers.
    pub(crate) fn last_lingering(&self, first: u64, last: u64) -> Option<u64> {
        let lingers = |slot: &Slot| slot.state == SlotState::Lingering;
        (first.max(self.head)..=last).rfind(|&sequence| self.get(sequence).is_some_and(lingers))
    }

    /// Frees the lingering messages from `first` to `last`, and the older ones from `linger_floor` on.
    pub(crate) fn free_lingering_through(&mut self, first: u64, last: u64) {
        let last = last.min(self.tail().saturating_sub(1));
        for older in self.linger_floor.min(first).max(self.head)..=last {
            self.free_lingering(older);
        }
        // The next call must not scan the revived messages again.
        self.linger_floor = self.linger_floor.max(last + 1);
    }

    /// Makes a lingering or freed message live again. The caller must then restore its TTL and
    /// other marks.
    pub(crate) fn revive(
        &mut self,
        sequence: u64,
        payload: Bytes,
        pushed: PushStamp,
        consumed_by: u16,
    ) {
        if let Some(index) = &mut self.ttl_index {
            index.split_gap(sequence);
        }
        let bytes = payload.len() as u64;
        let state = SlotState::Live { consumed_by };
        let slot = Slot { payload: Payload::Alone(payload), pushed, ttl: MessageTtl::NONE, state };
        match sequence.checked_sub(self.head) {
            Some(index) => {
                let before = std::mem::replace(
                    self.array.get_mut(index as usize).expect("below the tail"),
                    slot,
                );
                assert!(!before.live(), "{sequence} is live already");
                // No gap arises, so `linger_floor` is unchanged.
                if before.state == SlotState::Lingering {
                    self.lingering.messages -= 1;
                    self.lingering.bytes -= before.linger_cost();
                    self.release(before.payload);
                }
                self.stored_from = self.stored_from.min(sequence);
                self.live_from = self.live_from.min(sequence);
            }
            None => {
                let before = self.overflow.insert(sequence, slot);
                assert!(before.is_none(), "{sequence} is live already");
            }
        }
        self.live += 1;
        self.live_bytes += bytes;
    }

    /// Removes empty slots from the front, and shrinks an allocation that is mostly unused.
    fn trim(&mut self) {
        self.remove_empty_front();
        let stored_in_array = self.stored() - self.overflow.len();
        if self.array.capacity() > SLOTS_RETAINED.max(SPARSE_RATIO * stored_in_array) {
            self.compact();
        }
    }

    #[inline(always)]
    fn remove_empty_front(&mut self) {
        while self.array.get(0).is_some_and(|slot| !slot.stored()) {
            self.array.pop_front();
            self.head += 1;
        }
    }

    fn stored(&self) -> usize {
        (self.live + self.lingering.messages) as usize
    }

    /// Shrinks an array that is mostly unused. A sparse one first loses the stored slots at its front,
    /// because they keep the empty ones behind them; see [`Self::remove_front`].
    #[inline(never)]
    fn compact(&mut self) {
        while self.array.len() > SLOTS_RETAINED + SPARSE_RATIO * self.stored() {
            self.remove_front();
            self.remove_empty_front();
        }
        if self.array.len() * 8 < self.array.capacity() {
            self.array.shrink_to(2 * self.array.len().next_power_of_two());
        }
    }

    /// Returns the first stored sequence number at or after `from`.
    pub(crate) fn next_stored(&self, from: u64) -> Option<u64> {
        self.first_stored_in(from..u64::MAX)
    }

    #[inline]
    pub(crate) fn first_stored_in(&self, Range { start: from, end }: Range<u64>) -> Option<u64> {
        if from < self.head
            && let Some((&sequence, _)) = self.overflow.range(from..end).next()
        {
            return Some(sequence);
        }
        let start = from.max(self.head).max(self.stored_from);
        self.find(start, end, Slot::stored)
    }

    /// Scans the array from sequence number `from` to just before `end`.
    #[inline]
    fn find(&self, mut from: u64, end: u64, matches: impl Fn(&Slot) -> bool) -> Option<u64> {
        while from < end && !matches(self.array.get(usize::try_from(from - self.head).ok()?)?) {
            from += 1;
            if let Some(index) = &self.ttl_index
                && from == block_start(from)
            {
                from = index.skip_gap(from);
            }
        }
        (from < end).then_some(from)
    }

    pub(crate) fn oldest_stored(&mut self) -> Option<u64> {
        let found = self.next_stored(0)?;
        if found >= self.head {
            self.stored_from = found;
        }
        Some(found)
    }

    #[inline]
    pub(crate) fn oldest_live(&mut self) -> Option<u64> {
        if let Some((&sequence, _)) = self.overflow.first_key_value() {
            return Some(sequence);
        }
        if self.live == 0 {
            self.live_from = self.tail();
            return None;
        }
        let found = self.find(self.head.max(self.live_from), u64::MAX, Slot::live)?;
        self.live_from = found;
        Some(found)
    }

    /// Removes all messages. Returns the count and payload bytes of the live ones.
    pub(crate) fn clear(&mut self, garbage: &mut Garbage) -> (u64, u64) {
        let cleared = (self.live, self.live_bytes);
        let tail = self.tail();
        let Slots { mut array, overflow, chunks, .. } = std::mem::replace(self, Slots::new(tail));
        if let Some(chunks) = chunks {
            chunks.discard(garbage);
        }
        garbage.add(overflow.len(), overflow.into_iter());
        garbage.add(array.len(), std::iter::from_fn(move || array.pop_front()));
        cleared
    }

    /// Frees the lingering messages whose push time `is_old`, one per step.
    pub(crate) fn free_old_lingering(
        &mut self,
        is_old: impl Fn(MonoTime) -> bool,
        steps: &mut usize,
    ) -> Progress {
        let is_lingering = |slot: &Slot| slot.state == SlotState::Lingering;
        // Only expiry out of order leaves lingering messages below the floor.
        for mut from in [self.linger_floor, self.head] {
            while self.lingering.messages > 0
                && let Some(sequence) = self.find(from.max(self.head), u64::MAX, is_lingering)
                && self.get(sequence).is_some_and(|slot| is_old(slot.pushed.time()))
            {
                if *steps == 0 {
                    return Progress::OutOfSteps;
                }
                *steps -= 1;
                self.free_lingering(sequence);
                from = sequence + 1;
            }
        }
        Progress::Finished
    }

    /// Frees spare capacity.
    pub(crate) fn shrink(&mut self) {
        if self.array.is_empty() {
            self.capacity = 0;
            self.array = SegmentedDeque::new();
            self.ttl_index.take_if(|index| index.first().is_none());
            return;
        }
        let target = self.array.len().next_power_of_two().max(CAPACITY_MIN);
        if target < self.capacity {
            self.capacity = target;
            self.array.shrink_to(target);
        }
    }

    /// Verifies the counters against a full scan. Used by tests.
    pub(crate) fn check(&self) {
        let slots = || self.array.iter_from(0).chain(self.overflow.values());
        let live: u64 = slots().filter(|slot| slot.live()).count() as u64;
        let bytes: u64 =
            slots().filter(|slot| slot.live()).map(|slot| slot.payload.len() as u64).sum();
        let lingering = slots().filter(|slot| slot.state == SlotState::Lingering);
        let total = lingering.fold(LingerTotal::default(), |total, slot| LingerTotal {
            messages: total.messages + 1,
            bytes: total.bytes + slot.linger_cost(),
        });
        assert_eq!((live, bytes, total), (self.live, self.live_bytes, self.lingering));
        assert!(
            self.overflow.values().all(Slot::live),
            "overflow contains a message that is not live"
        );
        let with_ttl = slots().filter(|slot| slot.stored() && slot.ttl != MessageTtl::NONE);
        assert_eq!(with_ttl.count(), self.ttl_index.as_deref().map_or(0, TtlIndex::count));
        self.check_chunks(slots());
        assert!(self.overflow.keys().all(|&sequence| sequence < self.head));
        assert!(self.array.len() <= self.capacity.max(CAPACITY_MIN));
    }
}

#[cfg(test)]
mod tests;
