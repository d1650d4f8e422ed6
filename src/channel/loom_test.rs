//! Checks with `loom` that no wake-up is lost, even on a CPU with weak memory ordering.
//!
//! This is a second crate root. It compiles the production modules with the models in [`testing`]
//! instead of the standard atomics and `rtrb`. A lost wake-up is reported as a deadlock.
//!
//! Tests fail if any one of the five fences in [`sleep`] is removed or weakened to `AcqRel`, or if
//! `announce` or `take_senders` is `Relaxed`:
//!
//! | Weakened | Fails |
//! |---|---|
//! | `mark_sleeping`, `announce`, `take_senders` | All tests |
//! | `claim_wakeups` | All but the two `quiet_frame` tests, in which `is_eager` has a fence too |
//! | `is_eager` | Those two |
//! | `set_eager` | `quiet_frame_reaches_sleeping_core_that_becomes_eager` |
//! | `mark_blocked` | `room_reaches_sleeping_sender_that_becomes_blocked` |
//!
//! The last two fences matter only on a core that is already marked as sleeping. Otherwise the fence
//! in `try_sleep` follows them.
//!
//! A pass is not a proof. The model has two cores and a bounded number of preemptions. `loom` does not
//! explore load buffering, in which a load sees a store that has not run yet, and it makes each `SeqCst`
//! fence synchronize with all earlier ones, which is more than the memory model promises. It also treats
//! `SeqCst` accesses as `AcqRel`, so replacing the fences with those would cause false failures.

mod endpoint;
mod sleep;
mod testing;

use std::sync::Arc;

use loom::sync::Notify;
use testing::{self as spsc, atomic};

pub use endpoint::{MeshEndpoint, mesh};

/// Each further preemption takes about four times as long. `LOOM_MAX_PREEMPTIONS` overrides this.
const PREEMPTIONS_MAX: usize = 2;

const SENDER: u16 = 0;
const RECEIVER: u16 = 1;

/// Uses an endpoint as the server's `event_loop` does when busy-polling is disabled.
struct Core {
    mesh: MeshEndpoint<usize>,
    /// By core. As in a wake socket, a wake-up stays pending until the core waits.
    wakeups: Arc<[Notify; 2]>,
    /// Frames are numbered from 0, so this is also the next frame.
    received: usize,
}

impl Core {
    /// Follows every input, like `event_loop::flush`.
    fn flush(&mut self) {
        self.mesh.flush();
        for core in queen_types::cores_of(self.mesh.take_wakeups()) {
            self.wakeups[usize::from(core)].notify();
        }
    }

    fn receive_next(&mut self) -> bool {
        let Some((_, frame)) = self.mesh.receive() else {
            return false;
        };
        assert_eq!(frame, self.received);
        self.received += 1;
        true
    }

    /// Like `event_loop::receive_frames`.
    fn receive_frames(&mut self) {
        let received = self.received;
        while self.receive_next() {}
        if self.received > received || self.mesh.overflow_len() > 0 {
            self.flush();
        }
    }

    /// Like `ShardCore::run_messaging`, which other tasks call while the core is marked as sleeping.
    fn run_messaging(&mut self, is_eager: bool) {
        while self.mesh.has_unnoticed_frames() && self.receive_next() {}
        self.mesh.set_eager(is_eager);
        self.flush();
    }

    /// Follows a successful `try_sleep`.
    fn wait(&mut self) {
        self.wakeups[usize::from(self.mesh.core())].wait();
        self.mesh.wake();
    }

    /// Like `event_loop::run_mesh`, but returns once the core has received at least this many
    /// frames and has none left to send.
    fn run(&mut self, frames: usize) {
        loop {
            self.receive_frames();
            if self.received >= frames && self.mesh.overflow_len() == 0 {
                return;
            }
            if self.mesh.try_sleep() {
                self.wait();
            }
        }
    }
}

#[derive(Clone, Copy)]
struct Scenario {
    /// The capacity of each channel.
    slots: usize,
    /// Takes the sender and the receiver, before they run concurrently.
    prepare: fn(&mut Core, &mut Core),
    sender: fn(&mut Core),
    receiver: fn(&mut Core),
}

impl Scenario {
    /// `loom` omits some schedules, depending on the thread that runs first, so each core does once.
    fn check(self) {
        let mut model = loom::model::Builder::new();
        model.preemption_bound.get_or_insert(PREEMPTIONS_MAX);
        for first in [SENDER, RECEIVER] {
            model.check(move || self.run(first));
        }
    }

    fn run(self, first: u16) {
        let wakeups = Arc::default();
        let endpoints: [_; 2] = mesh(2, self.slots, self.slots).try_into().unwrap();
        let [mut sender, mut receiver] =
            endpoints.map(|mesh| Core { mesh, wakeups: Arc::clone(&wakeups), received: 0 });
        (self.prepare)(&mut sender, &mut receiver);

        let mut cores = [(sender, self.sender), (receiver, self.receiver)];
        cores.swap(0, usize::from(first));
        let [(mut core, run), (mut other_core, run_other)] = cores;
        let thread = loom::thread::spawn(move || run_other(&mut other_core));
        run(&mut core);
        thread.join().unwrap();
    }
}

#[test]
fn frame_reaches_core_that_goes_to_sleep() {
    let scenario = Scenario {
        slots: 1,
        prepare: |_, _| {},
        sender: |core| {
            core.mesh.send(RECEIVER, 0);
            core.flush();
        },
        receiver: |core| core.run(1),
    };
    scenario.check();
}

#[test]
fn second_frame_reaches_core_that_sleeps_again() {
    let scenario = Scenario {
        slots: 2,
        prepare: |_, _| {},
        sender: |core| {
            for frame in 0..2 {
                core.mesh.send(RECEIVER, frame);
                core.flush();
            }
        },
        receiver: |core| core.run(2),
    };
    scenario.check();
}

/// The channel must have two slots, because a frame that fills it always wakes the receiver.
fn send_quiet_frame(core: &mut Core) {
    core.mesh.send_quietly(RECEIVER, 0);
    core.flush();
}

#[test]
fn quiet_frame_reaches_core_that_becomes_eager_and_sleeps() {
    let scenario = Scenario {
        slots: 2,
        prepare: |_, _| {},
        sender: send_quiet_frame,
        receiver: |core| {
            core.run_messaging(true);
            core.run(1);
        },
    };
    scenario.check();
}

#[test]
fn quiet_frame_reaches_sleeping_core_that_becomes_eager() {
    let scenario = Scenario {
        slots: 2,
        prepare: |_, receiver| assert!(receiver.mesh.try_sleep()),
        sender: send_quiet_frame,
        receiver: |core| {
            core.run_messaging(true);
            if core.received == 0 {
                core.wait();
                core.run(1);
            }
        },
    };
    scenario.check();
}

#[test]
fn room_reaches_blocked_sender_that_goes_to_sleep() {
    let scenario = Scenario {
        slots: 1,
        prepare: |sender, _| {
            sender.mesh.send(RECEIVER, 0);
            sender.flush();
        },
        sender: |core| {
            core.mesh.send(RECEIVER, 1);
            core.flush();
            core.run(0);
        },
        receiver: |core| core.run(2),
    };
    scenario.check();
}

/// A connection task sends while the core is marked as sleeping, so `try_sleep` does not follow.
#[test]
fn room_reaches_sleeping_sender_that_becomes_blocked() {
    let scenario = Scenario {
        slots: 1,
        prepare: |sender, _| {
            sender.mesh.reply(RECEIVER, 0);
            sender.flush();
            assert!(sender.mesh.try_sleep());
        },
        sender: |core| {
            core.mesh.reply(RECEIVER, 1);
            core.flush();
            if core.mesh.overflow_len() > 0 {
                core.wait();
                core.run(0);
            }
        },
        receiver: |core| core.run(2),
    };
    scenario.check();
}

/// A quiet frame can move earlier frames out of the overflow queue. Those still need a wake-up.
#[test]
fn overflow_frame_reaches_core_despite_later_quiet_frame() {
    let scenario = Scenario {
        slots: 3,
        prepare: |sender, receiver| {
            for frame in 0..4 {
                sender.mesh.send(RECEIVER, frame);
            }
            sender.flush();
            receiver.receive_frames();
        },
        sender: |core| {
            core.mesh.send_quietly(RECEIVER, 4);
            core.flush();
        },
        receiver: |core| core.run(4),
    };
    scenario.check();
}
