//! Builds the mesh, the channels between every pair of cores, and implements each core's sending
//! and receiving side. A frame is one message on a channel.

use std::collections::VecDeque;
use std::mem::take;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::sleep::SleepState;
use super::spsc::{Consumer, Producer, PushError, RingBuffer};
use queen_types::cores_of;
use queen_types::limits::CORES_MAX;

/// Capacity kept by an emptied overflow queue, so that one stall does not pin its peak memory.
const OVERFLOW_RETAINED_FRAMES: usize = 64;

/// The frames that a sleeping core may leave in a channel, so that it stays almost empty.
const QUIET_FRAMES_MAX: usize = 16;

/// The replies from one sender after which a request goes first. A core that took only replies would
/// look stalled to that sender.
const REPLY_RUN_MAX: u8 = 8;

// Channel kinds, used as array indices.
const REQUESTS: usize = 0;
const REPLIES: usize = 1;

/// The sending side of one channel.
#[derive(Debug)]
struct Outbound<T> {
    producer: Producer<T>,
    /// Frames that did not fit in the channel, oldest first, with their sizes in bytes.
    overflow: VecDeque<(T, usize)>,
}

/// One core's channels to and from all other cores.
///
/// After sending, flushing or receiving, the owner must call [`Self::take_wakeups`] and wake those
/// cores before it yields.
#[derive(Debug)]
pub struct MeshEndpoint<T> {
    core: u16,
    sleep_state: SleepState,
    /// Indexed by kind, then receiver. A core's channel to itself is an unused placeholder.
    outbound: [Vec<Outbound<T>>; 2],
    /// Indexed by kind, then sender.
    inbound: [Vec<Consumer<T>>; 2],
    /// Round-robin position for [`Self::receive`].
    next_sender: u16,
    /// By sender, the replies received since its requests were last checked.
    reply_runs: [u8; CORES_MAX as usize],
    /// Bitmask of the cores whose channels may have frames. Idle channels are never scanned.
    senders: u64,
    /// Bitmask of the cores sent to since the last [`Self::take_wakeups`].
    pushed: u64,
    /// Per channel kind, bitmask of the cores received from since the last [`Self::take_wakeups`].
    popped: [u64; 2],
    /// Bitmask of the cores that may be [crowded](Self::crowded).
    crowded: u64,
    /// Bitmask of the cores that have made room for overflow frames since [`Self::take_progress`].
    progress: u64,
    frame_bytes: fn(&T) -> usize,
    /// Shared by all endpoints.
    overflow_bytes: Arc<AtomicUsize>,
    /// Total frames sent to all cores.
    sent: u64,
}

/// Creates one endpoint per core, in core order. Capacities are in frames per channel.
///
/// # Panics
/// If `cores` is not in `1..=64` or a capacity is 0.
pub fn mesh<T>(cores: u16, request_slots: usize, reply_slots: usize) -> Vec<MeshEndpoint<T>> {
    assert!((1..=CORES_MAX).contains(&cores), "invalid core count {cores}");
    assert!(request_slots > 0 && reply_slots > 0, "channel capacity must be positive");
    let sleep_states = SleepState::for_cores(cores);
    let overflow_bytes = Arc::default();
    let mut endpoints: Vec<MeshEndpoint<T>> = (0..cores)
        .zip(sleep_states)
        .map(|(core, sleep_state)| {
            MeshEndpoint::new(core, sleep_state, Arc::clone(&overflow_bytes))
        })
        .collect();
    for (kind, slots) in [(REQUESTS, request_slots), (REPLIES, reply_slots)] {
        for from in 0..endpoints.len() {
            for to in 0..endpoints.len() {
                let (producer, consumer) = RingBuffer::new(if from == to { 0 } else { slots });
                let overflow = VecDeque::new();
                endpoints[from].outbound[kind].push(Outbound { producer, overflow });
                endpoints[to].inbound[kind].push(consumer);
            }
        }
    }
    endpoints
}

fn is_crowded<T>(producer: &Producer<T>, free_slots: usize) -> bool {
    free_slots <= producer.buffer().capacity() / 4
}

impl<T> MeshEndpoint<T> {
    fn new(core: u16, sleep_state: SleepState, overflow_bytes: Arc<AtomicUsize>) -> Self {
        MeshEndpoint {
            core,
            sleep_state,
            outbound: Default::default(),
            inbound: Default::default(),
            next_sender: 0,
            reply_runs: [0; _],
            senders: 0,
            pushed: 0,
            popped: [0; 2],
            crowded: 0,
            progress: 0,
            frame_bytes: |_| 0,
            overflow_bytes,
            sent: 0,
        }
    }

    /// Sets how this endpoint's frames count towards [`Self::overflow_bytes`].
    pub fn with_frame_bytes(self, frame_bytes: fn(&T) -> usize) -> Self {
        MeshEndpoint { frame_bytes, ..self }
    }

    pub fn core(&self) -> u16 {
        self.core
    }

    pub fn cores(&self) -> u16 {
        // There are at most `CORES_MAX`.
        self.outbound[REQUESTS].len() as u16
    }

    fn try_push(&mut self, kind: usize, to: u16, frame: T) -> Result<(), T> {
        assert!(to != self.core, "core {to} sends to itself");
        let Outbound { producer, overflow } = &mut self.outbound[kind][usize::from(to)];
        if !overflow.is_empty() {
            return Err(frame);
        }
        producer.push(frame).map_err(|PushError::Full(frame)| frame)?;
        if kind == REQUESTS && is_crowded(producer, producer.cached_slots()) {
            self.crowded |= 1 << to;
        }
        self.pushed |= 1 << to;
        self.sleep_state.announce(to);
        self.sent += 1;
        Ok(())
    }

    /// Whether [`Self::send`] would not overflow. A `true` result stays valid until this core sends.
    pub fn has_capacity(&self, to: u16) -> bool {
        assert!(to != self.core, "core {to} has no channel to itself");
        let Outbound { producer, overflow } = &self.outbound[REQUESTS][usize::from(to)];
        overflow.is_empty() && !producer.is_full()
    }

    /// Bitmask of the cores whose request channels have overflowed.
    #[inline]
    pub fn congested(&self) -> u64 {
        self.sleep_state.blocked(REQUESTS)
    }

    /// Bitmask of the cores whose request channels are at least three quarters full.
    #[inline]
    pub fn crowded(&mut self) -> u64 {
        for to in cores_of(self.crowded) {
            let Outbound { producer, overflow } = &self.outbound[REQUESTS][usize::from(to)];
            if overflow.is_empty() && !is_crowded(producer, producer.slots()) {
                self.crowded &= !(1 << to);
            }
        }
        self.crowded
    }

    /// Sends on the request channel to another core, or appends to its overflow queue if it is
    /// full. The caller must bound that queue by limiting its in-flight work.
    pub fn send(&mut self, to: u16, frame: T) {
        self.push(REQUESTS, to, frame);
    }

    /// Like [`Self::send`], but wakes the receiver only if it is [eager](Self::set_eager), or has left
    /// several frames unread.
    pub fn send_quietly(&mut self, to: u16, frame: T) {
        // Sending also flushes the earlier overflow frames, which may need a wake-up.
        if self.congested() & (1 << to) != 0 {
            return self.send(to, frame);
        }
        let pushed = self.pushed;
        self.send(to, frame);
        let producer = &self.outbound[REQUESTS][usize::from(to)].producer;
        let (free, capacity) = (producer.slots(), producer.buffer().capacity());
        if free > 0 && capacity - free < QUIET_FRAMES_MAX && !self.sleep_state.is_eager(to) {
            self.pushed = pushed;
        }
    }

    /// Sets whether quiet frames wake this core. Those that have already arrived then do so too.
    #[inline]
    pub fn set_eager(&mut self, is_eager: bool) {
        if self.sleep_state.set_eager(is_eager) && self.has_unnoticed_frames() {
            self.pushed |= 1 << self.core;
        }
    }

    /// Whether frames may have arrived that have not woken this core.
    #[inline]
    pub fn has_unnoticed_frames(&mut self) -> bool {
        self.senders |= self.sleep_state.take_senders();
        self.senders != 0 && self.sleep_state.is_sleeping()
    }

    /// Like [`Self::send`], on the reply channel.
    pub fn reply(&mut self, to: u16, frame: T) {
        self.push(REPLIES, to, frame);
    }

    fn push(&mut self, kind: usize, to: u16, frame: T) {
        let Err(frame) = self.try_push(kind, to, frame) else {
            return;
        };
        let to = usize::from(to);
        let bytes = (self.frame_bytes)(&frame);
        self.overflow_bytes.fetch_add(bytes, Ordering::Relaxed);
        self.outbound[kind][to].overflow.push_back((frame, bytes));
        self.sent += 1;
        self.sleep_state.mark_blocked(kind, to);
        self.flush_channel(kind, to);
    }

    /// Moves overflow frames into channels that have space. Call once per loop iteration.
    pub fn flush(&mut self) {
        for kind in [REQUESTS, REPLIES] {
            for to in cores_of(self.sleep_state.blocked(kind)) {
                self.flush_channel(kind, usize::from(to));
            }
        }
    }

    fn flush_channel(&mut self, kind: usize, to: usize) {
        let Outbound { producer, overflow } = &mut self.outbound[kind][to];
        while let Some((frame, bytes)) = overflow.pop_front() {
            if let Err(PushError::Full(frame)) = producer.push(frame) {
                overflow.push_front((frame, bytes));
                return;
            }
            self.overflow_bytes.fetch_sub(bytes, Ordering::Relaxed);
            self.progress |= 1 << to;
            self.pushed |= 1 << to;
            self.sleep_state.announce(to as u16);
        }
        overflow.shrink_to(OVERFLOW_RETAINED_FRAMES);
        self.sleep_state.clear_blocked(kind, to);
    }

    /// Returns the bitmask of the cores that have made room for overflow frames since the last call.
    pub fn take_progress(&mut self) -> u64 {
        take(&mut self.progress)
    }

    /// The size of the frames in the overflow queues of all endpoints.
    pub fn overflow_bytes(&self) -> usize {
        self.overflow_bytes.load(Ordering::Relaxed)
    }

    /// Takes back the frames that wait for the request channel to `to`.
    pub fn take_overflow(&mut self, to: u16) -> Vec<T> {
        let overflow = take(&mut self.outbound[REQUESTS][usize::from(to)].overflow);
        let bytes = overflow.iter().map(|(_, bytes)| bytes).sum();
        self.overflow_bytes.fetch_sub(bytes, Ordering::Relaxed);
        overflow.into_iter().map(|(frame, _)| frame).collect()
    }

    /// Returns the next frame and its sender, visiting senders round-robin.
    pub fn receive(&mut self) -> Option<(u16, T)> {
        self.senders |= self.sleep_state.take_senders();
        while self.senders != 0 {
            let later = self.senders & (u64::MAX << self.next_sender);
            let from = if later == 0 { self.senders } else { later }.trailing_zeros() as u16;
            if let Some(frame) = self.receive_from(from) {
                self.next_sender = (from + 1) % CORES_MAX;
                return Some((from, frame));
            }
            self.senders &= !(1 << from);
        }
        None
    }

    /// Returns the next frame from one sender. Replies usually take priority over requests.
    pub fn receive_from(&mut self, from: u16) -> Option<T> {
        let run = &mut self.reply_runs[usize::from(from)];
        let kinds = if *run < REPLY_RUN_MAX { [REPLIES, REQUESTS] } else { [REQUESTS, REPLIES] };
        for kind in kinds {
            if let Ok(frame) = self.inbound[kind][usize::from(from)].pop() {
                *run = if kind == kinds[0] && kind == REPLIES { *run + 1 } else { 0 };
                self.popped[kind] |= 1 << from;
                return Some(frame);
            }
        }
        None
    }

    /// Returns a bitmask of sleeping cores that now have a frame to receive or space to flush into.
    /// Each sleeper is reported to only one endpoint, so the caller must wake it.
    #[must_use = "the returned cores must be woken"]
    pub fn take_wakeups(&mut self) -> u64 {
        self.sleep_state.claim_wakeups(take(&mut self.pushed), take(&mut self.popped))
    }

    /// Marks this core as sleeping, unless it can receive or flush a frame or has wake-ups to take.
    /// After `true`, wait for a wake-up or a timeout and then call [`Self::wake`].
    #[must_use = "a core that has work must not wait"]
    pub fn try_sleep(&mut self) -> bool {
        self.sleep_state.mark_sleeping();
        self.senders |= self.sleep_state.take_senders();
        let idle = !self.has_work();
        if !idle {
            self.sleep_state.wake();
        }
        idle
    }

    fn has_work(&self) -> bool {
        let has_space =
            |kind: usize, to: u16| !self.outbound[kind][usize::from(to)].producer.is_full();
        let can_flush =
            |kind: usize| cores_of(self.sleep_state.blocked(kind)).any(|to| has_space(kind, to));
        let wakeups = self.pushed != 0 || self.popped != [0; 2];
        wakeups
            || can_flush(REQUESTS)
            || can_flush(REPLIES)
            || cores_of(self.senders).any(|from| self.queued(from) > 0)
    }

    /// Marks this core as awake, so that other cores skip the wake-up system call.
    pub fn wake(&mut self) {
        self.sleep_state.wake();
    }

    /// Number of frames ready to be received from `from`.
    pub fn queued(&self, from: u16) -> usize {
        self.inbound.iter().map(|consumers| consumers[usize::from(from)].slots()).sum()
    }

    /// Number of frames in this endpoint's overflow queues.
    pub fn overflow_len(&self) -> usize {
        let len = |kind: usize| -> usize {
            cores_of(self.sleep_state.blocked(kind))
                .map(|to| self.outbound[kind][usize::from(to)].overflow.len())
                .sum()
        };
        len(REQUESTS) + len(REPLIES)
    }

    /// Total frames sent to all cores, including overflow.
    pub fn sent(&self) -> u64 {
        self.sent
    }
}

#[cfg(test)]
#[cfg(not(feature = "loom"))]
mod tests;
