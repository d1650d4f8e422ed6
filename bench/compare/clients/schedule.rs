//! The measured interval, and the arrival times of an open loop.

use std::os::fd::OwnedFd;
use std::time::Duration;

use rustix::time::{
    ClockId, Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, clock_gettime,
    timerfd_create, timerfd_settime,
};
use tokio::io::{Interest, unix::AsyncFd};

use crate::Result;

/// Reads the clock of the timerfd, which an `Instant` cannot be converted to.
pub(crate) fn now() -> Duration {
    clock_gettime(ClockId::Monotonic).try_into().expect("the clock is not negative")
}

#[derive(Clone, Copy)]
pub(crate) struct Window {
    pub(crate) warmup: Duration,
    pub(crate) duration: Duration,
}

impl Window {
    /// Begins the warm-up, and prints `start` when it ends.
    pub(crate) fn begin(self) -> std::ops::Range<Duration> {
        let start = now() + self.warmup;
        let warmup = tokio::time::sleep(self.warmup);
        tokio::spawn(async {
            warmup.await;
            println!("start");
        });
        start..start + self.duration
    }
}

/// Evenly spaced due times.
pub(crate) struct Arrivals {
    timer: AsyncFd<OwnedFd>,
    interval: Duration,
    next_due: Duration,
    overdue: u64,
}

impl Arrivals {
    pub(crate) fn new(rate_per_s: u32) -> Result<Arrivals> {
        let interval = Duration::from_secs(1) / rate_per_s;
        let next_due = now() + interval;
        let timer = timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::NONBLOCK)?;
        let times =
            Itimerspec { it_interval: interval.try_into()?, it_value: next_due.try_into()? };
        timerfd_settime(&timer, TimerfdTimerFlags::ABSTIME, &times)?;
        #[expect(deprecated, reason = "the replacement is unsafe, and an OwnedFd stays open")]
        let timer = AsyncFd::with_interest(timer, Interest::READABLE)?;
        Ok(Arrivals { timer, interval, next_due, overdue: 0 })
    }

    /// Waits for the next due time and returns it. None is skipped if the caller is late.
    pub(crate) async fn next(&mut self) -> Result<Duration> {
        while self.overdue == 0 {
            self.timer.readable().await?.clear_ready();
            let mut expirations = [0; 8];
            match rustix::io::read(&self.timer, &mut expirations) {
                Ok(_) => self.overdue = u64::from_ne_bytes(expirations),
                Err(rustix::io::Errno::AGAIN) => {}
                Err(error) => return Err(error.into()),
            }
        }
        let due = self.next_due;
        self.overdue -= 1;
        self.next_due += self.interval;
        Ok(due)
    }
}
