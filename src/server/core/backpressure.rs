//! Decides whether work for a full channel waits or is rejected.
//!
//! It normally waits in the channel's overflow queue. Each waiting request occupies a place in its
//! connection's pipeline and is charged to the connection budget, on whichever broker has the client,
//! so the broker soon stops reading from the connections that fill the channel. Work is rejected only if:
//!
//! - the receiver has *stalled*: it has taken no frame for [`SHARD_STALL_MS`], or
//! - the overflow queues have reached their memory limit. That bounds the requests of clients that
//!   have left, which no connection is charged for, and the calls of other brokers.

use queen_channel::MeshEndpoint;
use queen_types::limits::{CORES_MAX, SHARD_STALL_MS};
use queen_types::{MonoTime, cores_of};

const CHECK_INTERVAL_MS: u64 = 100;
/// Counting checks instead of time keeps a pause of the whole process from looking like a stall.
const STALL_CHECKS: u8 = (SHARD_STALL_MS / CHECK_INTERVAL_MS) as u8;

/// The state of one core's request channels. Sets of cores are bitmasks.
#[derive(Debug)]
pub(super) struct Backpressure {
    overflow_bytes_max: usize,
    /// By core, the consecutive checks that have found its channel full and no progress.
    idle_checks: [u8; CORES_MAX as usize],
    stalled: u64,
    /// `NEVER` while no channel is full.
    pub(super) check_at: MonoTime,
}

impl Backpressure {
    pub(super) fn new(overflow_bytes_max: usize) -> Backpressure {
        let idle_checks = [0; _];
        Backpressure { overflow_bytes_max, idle_checks, stalled: 0, check_at: MonoTime::NEVER }
    }

    /// The cores that must get no new work.
    #[inline]
    pub(super) fn overloaded<T>(&self, mesh: &MeshEndpoint<T>) -> u64 {
        self.stalled | congested_beyond(mesh, self.overflow_bytes_max)
    }

    /// The cores for which sessions must hold their frames back. A session has no pipeline that would
    /// stop it, so it pauses well before the limit.
    pub(super) fn backlogged<T>(&self, mesh: &MeshEndpoint<T>) -> u64 {
        congested_beyond(mesh, self.overflow_bytes_max / 2) & !self.stalled
    }

    /// Notices channels that have overflowed, and stalled cores that have resumed. Returns `false` if
    /// no channel has been full since the last check.
    #[inline]
    pub(super) fn update<T>(&mut self, mesh: &MeshEndpoint<T>) -> bool {
        if self.check_at == MonoTime::NEVER {
            if mesh.congested() == 0 {
                return false;
            }
            self.check_at = MonoTime::ZERO;
        }
        for core in cores_of(self.stalled).filter(|&core| mesh.has_capacity(core)) {
            self.stalled &= !(1 << core);
            self.idle_checks[usize::from(core)] = 0;
        }
        true
    }

    /// Must be called at `check_at`. Returns the stalled cores.
    pub(super) fn check<T>(&mut self, now: MonoTime, mesh: &mut MeshEndpoint<T>) -> u64 {
        mesh.flush();
        self.update(mesh);
        let full = mesh.congested() | std::mem::take(&mut self.stalled);
        let idle = full & !mesh.take_progress();
        for (core, checks) in self.idle_checks.iter_mut().enumerate() {
            *checks = if idle & (1 << core) == 0 { 0 } else { checks.saturating_add(1) };
            self.stalled |= u64::from(*checks > STALL_CHECKS) << core;
        }
        self.check_at = if full == 0 { MonoTime::NEVER } else { now.after_ms(CHECK_INTERVAL_MS) };
        self.stalled
    }
}

#[inline]
fn congested_beyond<T>(mesh: &MeshEndpoint<T>, overflow_bytes: usize) -> u64 {
    let congested = mesh.congested();
    if congested != 0 && mesh.overflow_bytes() >= overflow_bytes { congested } else { 0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Three cores, with channels of one frame. A frame is its own size.
    fn mesh() -> [MeshEndpoint<usize>; 3] {
        let endpoints: [_; 3] = queen_channel::mesh(3, 1, 1).try_into().unwrap();
        endpoints.map(|endpoint| endpoint.with_frame_bytes(|bytes| *bytes))
    }

    #[test]
    fn memory_limit_is_shared_and_applies_only_to_full_channels() {
        let [mut sender, mut receiver, mut other] = mesh();
        let backpressure = Backpressure::new(100);
        let state = |mesh: &_| (backpressure.backlogged(mesh), backpressure.overloaded(mesh));
        sender.send(1, 1_000);
        sender.send(1, 49);
        assert_eq!(state(&sender), (0, 0));
        sender.send(1, 1);
        assert_eq!(state(&sender), (0b10, 0));
        other.send(0, 50);
        other.send(0, 50);
        assert_eq!((state(&sender), state(&receiver)), ((0b10, 0b10), (0, 0)));
        other.take_overflow(0);
        receiver.receive();
        sender.flush();
        assert_eq!((state(&sender), sender.overflow_bytes()), ((0, 0), 1));
    }

    #[test]
    fn slow_core_has_not_stalled_and_stalled_core_recovers() {
        let [mut sender, mut slow, mut stalled] = mesh();
        let mut backpressure = Backpressure::new(usize::MAX);
        for _ in 0..100 {
            sender.send(1, 1);
            sender.send(2, 1);
        }
        for check in 1..=3 * STALL_CHECKS {
            if check % STALL_CHECKS == 0 {
                slow.receive();
            }
            let expected = if check > STALL_CHECKS { 0b100 } else { 0 };
            assert_eq!(backpressure.check(MonoTime::ZERO, &mut sender), expected);
        }
        sender.take_overflow(2);
        assert_eq!(backpressure.check(MonoTime::ZERO, &mut sender), 0b100);
        stalled.receive();
        assert_eq!(backpressure.check(MonoTime::ZERO, &mut sender), 0);
    }
}
