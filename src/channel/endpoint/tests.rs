//! Tests of frame ordering, overflow and the wake-up protocol.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, channel, sync_channel};
use std::thread;
use std::time::Duration;

use super::*;

/// Channel kind and sequence number.
type Frame = (usize, u64);

fn pair(request_slots: usize, reply_slots: usize) -> (MeshEndpoint<Frame>, MeshEndpoint<Frame>) {
    let endpoints: [MeshEndpoint<Frame>; 2] =
        mesh(2, request_slots, reply_slots).try_into().expect("two endpoints");
    endpoints.into()
}

fn received(endpoint: &mut MeshEndpoint<Frame>) -> Vec<(usize, u64)> {
    let frames = std::iter::from_fn(|| endpoint.receive());
    frames.map(|(_, frame)| frame).collect()
}

#[test]
fn single_core_mesh_is_idle() {
    let mut endpoint = mesh::<Frame>(1, 1, 1).remove(0);
    assert_eq!((endpoint.core(), endpoint.cores()), (0, 1));
    assert!(endpoint.receive().is_none() && endpoint.take_wakeups() == 0);
    assert!(endpoint.try_sleep());
}

#[test]
fn quiet_frames_wake_only_an_eager_or_backlogged_core() {
    let (mut left, mut right) = pair(64, 1);
    let mut send = || {
        left.send_quietly(1, (REQUESTS, 0));
        left.take_wakeups()
    };
    let sleep = |right: &mut MeshEndpoint<Frame>| {
        received(right);
        assert!(right.take_wakeups() == 0 && right.try_sleep());
    };
    sleep(&mut right);
    assert_eq!(std::iter::repeat_with(&mut send).position(|woken| woken != 0), Some(15));

    sleep(&mut right);
    assert_eq!(send(), 0);
    assert!(right.has_unnoticed_frames());
    right.set_eager(true);
    assert_eq!(right.take_wakeups(), 0b10, "the earlier frame wakes it");
    sleep(&mut right);
    assert_eq!(send(), 0b10);
}

#[test]
fn quiet_frame_keeps_wakeup_of_overflow_frames() {
    let (mut left, mut right) = pair(3, 1);
    for number in 0..4 {
        left.send(1, (REQUESTS, number));
    }
    assert_eq!(left.take_wakeups(), 0);
    assert_eq!(received(&mut right).len(), 3);
    assert!(right.take_wakeups() == 0 && right.try_sleep());

    left.send_quietly(1, (REQUESTS, 4));
    assert_eq!(left.take_wakeups(), 0b10);
    assert_eq!(received(&mut right), [(REQUESTS, 3), (REQUESTS, 4)]);
}

#[test]
fn channel_is_crowded_while_three_quarters_are_unread() {
    let (mut left, mut right) = pair(8, 1);
    for unread in 0..10 {
        assert_eq!(left.crowded(), if unread < 6 { 0 } else { 0b10 });
        left.send(1, (REQUESTS, unread));
    }
    received(&mut right);
    assert_eq!(left.crowded(), 0b10, "the overflow remains");
    left.flush();
    assert_eq!(left.crowded(), 0);
}

#[test]
fn try_push_fails_when_full_or_overflowing() {
    let (mut left, mut right) = pair(2, 1);
    for number in 0..2 {
        assert!(left.has_capacity(1));
        left.try_push(REQUESTS, 1, (REQUESTS, number)).expect("channel has space");
    }
    assert!(!left.has_capacity(1));
    let rejected = left.try_push(REQUESTS, 1, (REQUESTS, 9)).expect_err("channel is full");
    assert_eq!(rejected, (REQUESTS, 9));
    left.send(1, (REQUESTS, 2));
    assert_eq!((left.sent(), left.overflow_len(), right.queued(0)), (3, 1, 2));

    // The freed slot is reserved for the overflow frame.
    assert!(right.receive_from(0).is_some());
    assert!(!left.has_capacity(1));
    assert!(left.try_push(REQUESTS, 1, (REQUESTS, 9)).is_err());
    left.flush();
    assert_eq!(left.overflow_len(), 0);
    assert_eq!(received(&mut right), [(REQUESTS, 1), (REQUESTS, 2)]);
    assert!(left.has_capacity(1));
}

#[test]
fn overflow_drains_in_order_and_shrinks() {
    let (mut left, mut right) = pair(1, 2);
    let count = 10 * OVERFLOW_RETAINED_FRAMES as u64;
    for number in 0..count {
        left.reply(1, (REPLIES, number));
    }
    assert_eq!(left.overflow_len() as u64, count - 2);
    assert!(left.has_capacity(1), "replies must not block requests");
    let mut numbers = Vec::new();
    while left.overflow_len() > 0 || right.queued(0) > 0 {
        numbers.extend(received(&mut right).into_iter().map(|(_, number)| number));
        left.flush();
    }
    assert!(numbers.into_iter().eq(0..count));
    assert!(left.outbound[REPLIES][1].overflow.capacity() <= 2 * OVERFLOW_RETAINED_FRAMES);
}

#[test]
fn receive_is_round_robin_with_replies_first() {
    let mut endpoints = mesh(3, 4, 4);
    for from in [0, 1] {
        for number in 0..2 {
            endpoints[from].send(2, (REQUESTS, number));
            endpoints[from].reply(2, (REPLIES, number));
        }
    }
    let frames = std::iter::from_fn(|| endpoints[2].receive());
    let order: Vec<(u16, usize, u64)> =
        frames.map(|(from, (kind, number))| (from, kind, number)).collect();
    let first = REPLIES;
    let second = REQUESTS;
    let from_both = |kind, number| [(0, kind, number), (1, kind, number)];
    assert_eq!(order[..4], [from_both(first, 0), from_both(first, 1)].concat());
    assert_eq!(order[4..], [from_both(second, 0), from_both(second, 1)].concat());
}

#[test]
fn sleeping_core_is_woken_once() {
    let mut endpoints = mesh(3, 4, 4);
    endpoints[0].send(2, (REQUESTS, 0));
    assert_eq!(endpoints[0].take_wakeups(), 0, "receiver is awake");
    assert!(!endpoints[2].try_sleep(), "a frame is queued");
    assert!(endpoints[2].receive().is_some());
    assert!(!endpoints[2].try_sleep(), "wake-ups are still to be taken");
    assert_eq!(endpoints[2].take_wakeups(), 0, "no sender is blocked");
    assert!(endpoints[2].try_sleep());
    endpoints[0].send(2, (REQUESTS, 1));
    endpoints[1].reply(2, (REPLIES, 0));
    assert_eq!(endpoints[1].take_wakeups(), 1 << 2);
    assert_eq!(endpoints[0].take_wakeups(), 0, "core 1 already took the wake-up");
    assert_eq!(endpoints[1].take_wakeups(), 0, "wake-ups were already taken");
    endpoints[2].wake();
    assert_eq!(received(&mut endpoints[2]).len(), 2);
}

#[test]
fn freed_space_wakes_blocked_sender() {
    let (mut left, mut right) = pair(1, 1);
    for number in 0..2 {
        left.reply(1, (REPLIES, number));
    }
    left.send(1, (REQUESTS, 0));
    assert_eq!(left.take_wakeups(), 0);
    assert!(left.try_sleep(), "channel is full");
    assert!(right.receive().is_some());
    assert_eq!(right.take_wakeups(), 1 << 0);
    assert!(!left.try_sleep(), "overflow can be flushed");
    left.flush();
    assert_eq!((left.overflow_len(), left.take_wakeups()), (0, 0));
    assert!(left.try_sleep());
    assert_eq!(received(&mut right), [(REPLIES, 1), (REQUESTS, 0)]);
    assert_eq!(right.take_wakeups(), 0, "sender is no longer blocked");

    // A task may cause the first overflow while its core is marked as sleeping.
    for number in 1..3 {
        left.send(1, (REQUESTS, number));
    }
    assert_eq!(left.take_wakeups(), 0);
    assert!(right.receive().is_some());
    assert_eq!(right.take_wakeups(), 1 << 0);
}

/// A core that sends numbered frames to all others and checks what it receives.
struct TestCore {
    endpoint: MeshEndpoint<Frame>,
    /// Xorshift state.
    random: u64,
    /// Frames to send on each channel.
    frames_each: u64,
    /// By kind and core.
    sent: [Vec<u64>; 2],
    received: [Vec<u64>; 2],
}

impl TestCore {
    fn new(endpoint: MeshEndpoint<Frame>, seed: u64, frames_each: u64) -> TestCore {
        let counts = || [REQUESTS, REPLIES].map(|_| vec![0; usize::from(endpoint.cores())]);
        let sent = counts();
        let received = counts();
        let random = (seed << 8) + u64::from(endpoint.core()) + 1;
        TestCore { endpoint, random, frames_each, sent, received }
    }

    fn below(&mut self, bound: u64) -> u64 {
        self.random ^= self.random << 13;
        self.random ^= self.random >> 7;
        self.random ^= self.random << 17;
        (self.random.wrapping_mul(0x2545_F491_4F6C_DD1D) >> 33) % bound
    }

    fn others(&self) -> impl Iterator<Item = u16> + use<> {
        let own = self.endpoint.core();
        (0..self.endpoint.cores()).filter(move |core| *core != own)
    }

    /// Runs one loop iteration. Returns the cores to wake and whether this core goes to sleep.
    fn run_once(&mut self) -> (u64, bool) {
        self.endpoint.wake();
        self.endpoint.flush();
        self.receive_some();
        let mut more = self.send_some();
        let mut wakeups = self.endpoint.take_wakeups();
        if more || self.is_done() || !self.endpoint.try_sleep() {
            return (wakeups, false);
        }
        if self.below(2) == 0 {
            // Simulate a task that sends while the core is marked as sleeping.
            more = self.send_some();
            wakeups |= self.endpoint.take_wakeups();
        }
        (wakeups, !more)
    }

    fn receive_some(&mut self) {
        for _ in 0..self.below(8) {
            let Some((from, frame)) = self.endpoint.receive() else {
                return;
            };
            let (kind, number) = frame;
            let expected = &mut self.received[kind][usize::from(from)];
            assert_eq!(number, *expected, "frame out of order");
            *expected += 1;
        }
    }

    /// Sends a random number of frames. Returns whether more can be sent without waiting.
    fn send_some(&mut self) -> bool {
        let overflow_max = self.below(40) as usize;
        for to in self.others() {
            for kind in [REQUESTS, REPLIES] {
                for _ in 0..self.below(6) {
                    let number = self.sent[kind][usize::from(to)];
                    if number < self.frames_each && self.endpoint.overflow_len() <= overflow_max {
                        self.send(kind, to, number);
                    }
                }
            }
        }
        self.endpoint.sent() < self.expected() && self.endpoint.overflow_len() == 0
    }

    fn send(&mut self, kind: usize, to: u16, number: u64) {
        self.sent[kind][usize::from(to)] += 1;
        let frame = (kind, number);
        if kind == REPLIES {
            self.endpoint.reply(to, frame);
        } else if self.below(2) == 0 {
            self.endpoint.send(to, frame);
        } else if let Err(frame) = self.endpoint.try_push(REQUESTS, to, frame) {
            self.endpoint.send(to, frame);
        }
    }

    /// Total frames to send, which equals the total to receive.
    fn expected(&self) -> u64 {
        2 * self.frames_each * (u64::from(self.endpoint.cores()) - 1)
    }

    fn is_done(&self) -> bool {
        let received: u64 = self.received.iter().flatten().sum();
        received == self.expected()
            && self.endpoint.sent() == received
            && self.endpoint.overflow_len() == 0
    }

    fn run(mut self, wakers: &Wakers) {
        while !self.is_done() {
            let (wakeups, sleeps) = self.run_once();
            wakers.wake(wakeups);
            if sleeps && !self.is_done() {
                wakers.wait();
            }
        }
    }
}

/// One core's wake-up receiver, and senders for all cores.
struct Wakers {
    own: Receiver<()>,
    all: Vec<SyncSender<()>>,
    /// Wake-ups received by all threads.
    received: Arc<AtomicU64>,
}

impl Wakers {
    fn wake(&self, wakeups: u64) {
        for core in cores_of(wakeups) {
            // Full means that a wake-up is pending; disconnected, that the core has finished.
            let _ = self.all[usize::from(core)].try_send(());
        }
    }

    fn wait(&self) {
        self.own.recv().expect("`all` keeps a sender alive");
        self.received.fetch_add(1, Ordering::Relaxed);
    }
}

/// Runs `body` for each endpoint on its own thread. Fails after a minute without progress.
fn on_threads(endpoints: Vec<MeshEndpoint<Frame>>, body: fn(MeshEndpoint<Frame>, &Wakers)) {
    let (all, receivers): (Vec<_>, Vec<_>) = endpoints.iter().map(|_| sync_channel(1)).unzip();
    let (done, all_done) = channel();
    let progress = Arc::new(AtomicU64::new(0));
    for (endpoint, own) in endpoints.into_iter().zip(receivers) {
        let all = all.clone();
        let done = done.clone();
        let received = Arc::clone(&progress);
        thread::spawn(move || {
            body(endpoint, &Wakers { own, all, received });
            done.send(()).expect("test thread is receiving");
        });
    }
    drop(done);
    for _ in all {
        while all_done.recv_timeout(Duration::from_secs(60)).is_err() {
            assert!(progress.swap(0, Ordering::Relaxed) > 0, "a core hung or panicked");
        }
    }
}

#[test]
fn two_threads_lose_no_frames_or_wakeups() {
    on_threads(mesh(2, 1, 1), |endpoint, wakers| TestCore::new(endpoint, 1, 50_000).run(wakers));
}

#[test]
fn three_threads_lose_no_frames_or_wakeups() {
    on_threads(mesh(3, 2, 3), |endpoint, wakers| TestCore::new(endpoint, 2, 10_000).run(wakers));
}

/// Both cores spin a varying number of times before sleeping, so that going to sleep often races
/// with the other side. With one-slot channels, a single lost wake-up deadlocks the test.
#[test]
fn wakeup_racing_with_sleep_is_not_lost() {
    const FRAMES: u64 = 200_000;
    on_threads(mesh(2, 1, 1), |mut endpoint, wakers| {
        let own = endpoint.core();
        let other = 1 - endpoint.core();
        let mut moved = 0;
        let mut spins = 0;
        while moved < FRAMES || endpoint.overflow_len() > 0 {
            endpoint.flush();
            let can_send = own == 0 && endpoint.overflow_len() == 0;
            if can_send && moved < FRAMES {
                endpoint.send(other, (REQUESTS, moved));
            } else if let Some(frame) = endpoint.receive_from(other) {
                assert_eq!(frame, (REQUESTS, moved));
            } else {
                spins += 1;
                if spins > moved % 61 && endpoint.try_sleep() {
                    wakers.wait();
                    endpoint.wake();
                }
                continue;
            }
            moved += 1;
            spins = 0;
            wakers.wake(endpoint.take_wakeups());
        }
        wakers.wake(endpoint.take_wakeups());
    });
}

/// Schedules the awake cores in seeded random order on one thread.
#[test]
fn random_schedules_deliver_all_frames() {
    for seed in 0..300 {
        let cores = 2 + (seed % 3) as u16;
        let endpoints = mesh(cores, 1 + (seed % 2) as usize, 1 + (seed % 5) as usize);
        let mut nodes: Vec<TestCore> =
            endpoints.into_iter().map(|endpoint| TestCore::new(endpoint, seed, 40)).collect();
        let mut awake = (1 << cores) - 1_u64;
        while awake != 0 {
            let nth = nodes[0].below(u64::from(awake.count_ones())) as usize;
            let core = cores_of(awake).nth(nth).expect("an awake core");
            let core = usize::from(core);
            let (wakeups, sleeps) = nodes[core].run_once();
            awake |= wakeups;
            if sleeps || nodes[core].is_done() {
                awake &= !(1 << core);
            }
        }
        assert!(nodes.iter().all(TestCore::is_done), "seed {seed}: lost wake-up");
    }
}

#[test]
fn steady_replies_do_not_starve_requests() {
    let [mut sender, mut receiver] = mesh(2, 1, 1).try_into().unwrap();
    sender.send(1, "request");
    let position = (0..100).position(|_| {
        sender.reply(1, "reply");
        receiver.receive() == Some((0, "request"))
    });
    assert_eq!(position, Some(8));
}
