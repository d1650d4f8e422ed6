//! Shared sleep flags that let a core skip the wake-up system call when the target is awake.
//!
//! No wake-up is lost because both sides store, issue a `SeqCst` fence, then load (Dekker's
//! pattern), so at least one sees the other's store. A core about to sleep sets its flag, fences
//! and checks its channels. A core that has moved frames fences and checks the flags.

use std::sync::Arc;

use super::atomic::{AtomicBool, AtomicU64, Ordering, fence};
use queen_types::cores_of;

/// One core's flags. Aligned to two cache lines because CPUs prefetch lines in pairs.
#[derive(Debug, Default)]
#[repr(align(128))]
struct CoreFlags {
    /// Set by the owner. Cleared by the owner, or by the core that is about to wake it.
    sleeping: AtomicBool,
    /// The owner needs a wake-up even for a quiet frame. Written only by the owner.
    is_eager: AtomicBool,
    /// Bitmask of the cores that have sent frames since the owner last looked.
    senders: AtomicU64,
    /// Per channel kind, bitmask of the receivers with overflow frames. Written only by the owner.
    blocked_on: [AtomicU64; 2],
}

/// One core's handle to the flags of all cores.
#[derive(Debug)]
pub(super) struct SleepState {
    core: usize,
    flags: Arc<[CoreFlags]>,
}

impl SleepState {
    pub(super) fn for_cores(cores: u16) -> Vec<SleepState> {
        let flags: Arc<[CoreFlags]> = (0..cores).map(|_| CoreFlags::default()).collect();
        let handle = |core| SleepState { core: usize::from(core), flags: Arc::clone(&flags) };
        (0..cores).map(handle).collect()
    }

    fn own(&self) -> &CoreFlags {
        &self.flags[self.core]
    }

    /// Sets the sleep flag. Later loads observe all frames moved by cores that missed the flag.
    pub(super) fn mark_sleeping(&self) {
        self.own().sleeping.store(true, Ordering::Relaxed);
        fence(Ordering::SeqCst);
    }

    pub(super) fn wake(&self) {
        self.own().sleeping.store(false, Ordering::Relaxed);
    }

    pub(super) fn is_sleeping(&self) -> bool {
        self.own().sleeping.load(Ordering::Relaxed)
    }

    /// Returns whether the core has just become eager. Later loads then observe all quiet frames
    /// whose senders missed the flag.
    pub(super) fn set_eager(&self, is_eager: bool) -> bool {
        if self.own().is_eager.load(Ordering::Relaxed) == is_eager {
            return false;
        }
        self.own().is_eager.store(is_eager, Ordering::Relaxed);
        fence(Ordering::SeqCst);
        is_eager
    }

    /// Must follow [`Self::announce`].
    pub(super) fn is_eager(&self, core: u16) -> bool {
        fence(Ordering::SeqCst);
        self.flags[usize::from(core)].is_eager.load(Ordering::Relaxed)
    }

    /// Tells `to` to look at its channels from this core.
    pub(super) fn announce(&self, to: u16) {
        self.flags[usize::from(to)].senders.fetch_or(1 << self.core, Ordering::Release);
    }

    /// Returns the bitmask of the cores that have announced frames since the last call.
    pub(super) fn take_senders(&self) -> u64 {
        let senders = &self.own().senders;
        match senders.load(Ordering::Relaxed) {
            0 => 0,
            _ => senders.swap(0, Ordering::Acquire),
        }
    }

    /// Bitmask of the receivers for which this core has overflow frames.
    pub(super) fn blocked(&self, kind: usize) -> u64 {
        self.own().blocked_on[kind].load(Ordering::Relaxed)
    }

    /// Requests a wake-up when the channel to `to` has space. The caller must then recheck it.
    pub(super) fn mark_blocked(&self, kind: usize, to: usize) {
        let blocked = self.blocked(kind);
        if blocked & (1 << to) == 0 {
            self.own().blocked_on[kind].store(blocked | 1 << to, Ordering::Relaxed);
            // A connection task may send while this core is already marked as sleeping.
            fence(Ordering::SeqCst);
        }
    }

    pub(super) fn clear_blocked(&self, kind: usize, to: usize) {
        let blocked = self.blocked(kind) & !(1 << to);
        self.own().blocked_on[kind].store(blocked, Ordering::Relaxed);
    }

    /// Returns the bitmask of cores to wake, and clears their sleep flags. `pushed` has the cores
    /// this core sent to; `popped` has, per kind, those it received from.
    pub(super) fn claim_wakeups(&self, pushed: u64, popped: [u64; 2]) -> u64 {
        if pushed == 0 && popped == [0; 2] {
            return 0;
        }
        fence(Ordering::SeqCst);
        let mut candidates = pushed;
        for (kind, from) in popped.into_iter().enumerate() {
            for core in cores_of(from & !candidates) {
                let blocked =
                    self.flags[usize::from(core)].blocked_on[kind].load(Ordering::Relaxed);
                candidates |= (blocked >> self.core & 1) << core;
            }
        }
        let mut wakeups = 0;
        for core in cores_of(candidates) {
            let sleeping = &self.flags[usize::from(core)].sleeping;
            // Load first: the target is usually awake, and a load keeps the cache line shared. The
            // swap ensures that only one core sends the wake-up.
            if sleeping.load(Ordering::Relaxed) && sleeping.swap(false, Ordering::Relaxed) {
                wakeups |= 1 << core;
            }
        }
        wakeups
    }
}
