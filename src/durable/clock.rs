//! *Engine time*, the clock of all durable deadlines, and how far the system clocks are from it.
//!
//! A term starts from the earlier of the broker's and the database's clocks, but never before the
//! previous term ended. It then follows the monotonic clock. One wrong clock can therefore neither
//! make a deadline pass early nor move time backwards.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use arc_swap::ArcSwapOption;

/// A commit stores engine time if the stored value is older than this. The next term starts at
/// least this much later than the stored value, so the clock never runs backwards.
pub const CLOCK_CHECKPOINT_US: i64 = 20_000;

/// A larger difference between two clocks is logged and degrades health.
const OFFSET_MAX_US: u64 = 5_000_000;

/// The broker's system clock, in Unix microseconds.
pub(crate) fn broker_now_us() -> i64 {
    jiff::Timestamp::now().as_microsecond()
}

/// Engine time as a leader last stored it, and the database's clock at that moment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Checkpoint {
    pub(crate) engine_us: i64,
    pub(crate) database_us: i64,
}

impl Checkpoint {
    /// The engine time at which the next term starts, given the present reading of each clock.
    pub(crate) fn next_start_us(self, broker_us: i64, database_us: i64) -> i64 {
        // A database clock that is behind still measures the time since the checkpoint.
        let behind_us = (self.engine_us - self.database_us).max(0);
        let earlier_us = broker_us.min(database_us + behind_us);
        earlier_us.max(self.engine_us + CLOCK_CHECKPOINT_US)
    }
}

/// Engine time during one term, in Unix microseconds.
#[derive(Clone, Copy, Debug)]
pub struct EngineClock {
    start_us: i64,
    started: Instant,
}

impl EngineClock {
    pub(crate) fn starting_at(start_us: i64) -> EngineClock {
        EngineClock { start_us, started: Instant::now() }
    }

    pub(crate) fn start_us(&self) -> i64 {
        self.start_us
    }

    pub fn now_us(&self) -> i64 {
        self.start_us + self.started.elapsed().as_micros() as i64
    }

    /// When the clock shows `time_us`, or the start of the term if that is later.
    pub(crate) fn instant_of(&self, time_us: i64) -> Instant {
        self.started + Duration::from_micros((time_us - self.start_us).max(0) as u64)
    }

    /// A statement that makes `queen.now_us()` return the present time until the transaction ends.
    pub(crate) fn set_local_sql(self) -> String {
        format!("SET LOCAL queen.engine_us = '{}'", self.now_us())
    }
}

/// The clocks as one engine sees them. The engine writes this, and other threads read it.
#[derive(Debug, Default)]
pub struct ClockStatus {
    engine: ArcSwapOption<EngineClock>,
    database_offset_us: ArcSwapOption<i64>,
    has_warned: AtomicBool,
}

impl ClockStatus {
    /// `None` without a term.
    pub(crate) fn engine(&self) -> Option<EngineClock> {
        self.engine.load().as_deref().copied()
    }

    pub(crate) fn set_engine(&self, clock: Option<EngineClock>) {
        self.engine.store(clock.map(Arc::new));
    }

    /// How far engine time is ahead of the broker's clock. `None` without a term.
    pub fn engine_offset_us(&self) -> Option<i64> {
        self.engine().map(|clock| clock.now_us() - broker_now_us())
    }

    /// How far the database's clock is ahead of the broker's. `None` without a connection.
    pub fn database_offset_us(&self) -> Option<i64> {
        self.database_offset_us.load().as_deref().copied()
    }

    /// Records a measurement, and logs when a disagreement begins or ends.
    pub(crate) fn set_database_offset_us(&self, offset_us: Option<i64>) {
        self.database_offset_us.store(offset_us.map(Arc::new));
        if offset_us.is_none() {
            return;
        }
        let disagreement = self.disagreement();
        let had_warned = self.has_warned.swap(disagreement.is_some(), Ordering::Relaxed);
        match disagreement {
            Some(reason) if !had_warned => tracing::warn!("{reason}"),
            None if had_warned => tracing::info!("the clocks agree again"),
            _ => {}
        }
    }

    /// Describes which clocks disagree, and the remedy.
    pub fn disagreement(&self) -> Option<String> {
        if let Some(offset) = describe(self.database_offset_us()?) {
            return Some(format!(
                "the database's clock is {offset} this broker's clock; correct the one that is wrong"
            ));
        }
        let offset_us = self.engine_offset_us()?;
        let offset = describe(offset_us)?;
        let remedy = if offset_us > 0 {
            "stop all brokers and run SELECT queen.rewind_time()"
        } else {
            "restart this broker"
        };
        Some(format!(
            "engine time is {offset} the broker's and the database's clocks; if they are right, {remedy}"
        ))
    }
}

/// Returns `None` if the offset is tolerated.
fn describe(offset_us: i64) -> Option<String> {
    let distance_us = offset_us.unsigned_abs();
    let seconds = (distance_us + 500_000) / 1_000_000;
    let direction = if offset_us > 0 { "ahead of" } else { "behind" };
    (distance_us > OFFSET_MAX_US).then(|| format!("{seconds} s {direction}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_US: i64 = 3_600_000_000;
    const STOPPED_US: i64 = 1_000 * HOUR_US;
    const NOW_US: i64 = STOPPED_US + 60_000_000;

    #[test]
    fn one_wrong_clock_moves_time_neither_ahead_nor_back() {
        let paused_us = STOPPED_US + CLOCK_CHECKPOINT_US;
        // The errors in hours: of the database's clock at the checkpoint, and of each clock now.
        for (stored, database, broker, expected_us) in [
            (0, 0, 0, NOW_US),
            (0, 0, 1, NOW_US),
            (0, 1, 0, NOW_US),
            (1, 1, 0, NOW_US),
            (1, 0, 0, NOW_US),
            (-1, -1, 0, NOW_US),
            (-1, 0, 0, NOW_US),
            (0, -1, 0, paused_us),
            (0, 0, -1, paused_us),
        ] {
            let checkpoint =
                Checkpoint { engine_us: STOPPED_US, database_us: STOPPED_US + stored * HOUR_US };
            let start_us =
                checkpoint.next_start_us(NOW_US + broker * HOUR_US, NOW_US + database * HOUR_US);
            assert_eq!(start_us, expected_us, "{stored} {database} {broker}");
        }
    }
}
