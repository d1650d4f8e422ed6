//! Decides when to ping the broker, and holds back output after a pause of this process.
//!
//! The broker may have closed the session during a pause. A call that was written to it would have
//! an unknown outcome, whereas one that waits in the outbox is sent again in the next session.

use std::time::{Duration, SystemTime};

pub(crate) const TICK_INTERVAL: Duration = Duration::from_secs(1);
/// Pings are also sent while input arrives, because those of the broker are behind that input.
const PING_TICKS: u64 = 2;
const PAUSE_MIN: Duration = Duration::from_secs(3);

/// Uses the wall clock, because the monotonic one stops while the machine is suspended.
#[derive(Default)]
pub(crate) struct Heartbeat {
    running_at: Option<SystemTime>,
    ticks: u64,
    /// The id of a ping that is due.
    ping: Option<u32>,
    /// The id of the ping whose result will show that the session has outlasted the last pause.
    probe: Option<u32>,
}

impl Heartbeat {
    /// `id` is for the ping, if one is due.
    pub(crate) fn tick(&mut self, id: u32) {
        self.ticks += 1;
        if self.ticks.is_multiple_of(PING_TICKS) {
            self.ping.get_or_insert(id);
        }
    }

    /// Whether the previous call was long ago. There is one after each tick, unless a write waits.
    pub(crate) fn has_paused(&mut self, now: SystemTime) -> bool {
        self.running_at.replace(now).is_some_and(|previous| now >= previous + PAUSE_MIN)
    }

    pub(crate) fn start_probe(&mut self, id: u32) {
        self.probe = Some(id);
        self.ping = Some(id);
    }

    pub(crate) fn take_ping(&mut self) -> Option<u32> {
        self.ping.take()
    }

    /// Whether only pings may be written.
    pub(crate) fn is_probing(&self) -> bool {
        self.probe.is_some()
    }

    /// Returns whether this result ends the probe.
    pub(crate) fn on_result(&mut self, id: u32) -> bool {
        self.probe.take_if(|probe| *probe == id).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_probe_after_the_last_pause_releases_the_output() {
        let at = |seconds| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
        let mut heartbeat = Heartbeat::default();
        let pings = [1, 2, 20, 40, 41].map(|seconds| {
            heartbeat.tick(0);
            if heartbeat.has_paused(at(seconds)) {
                heartbeat.start_probe(seconds as u32);
            }
            heartbeat.take_ping()
        });
        assert_eq!(pings, [None, Some(0), Some(20), Some(40), None]);
        assert!(!heartbeat.on_result(0) && !heartbeat.on_result(20) && heartbeat.is_probing());
        assert!(heartbeat.on_result(40) && !heartbeat.is_probing());
    }
}
