//! Decides whether an idle shard polls for its next event or sleeps.
//!
//! Waking a thread costs more than serving a request, but polling costs CPU time. [`Window`] learns
//! from the gaps between events how long it pays to poll, and [`Contention`] suspends polling while
//! other threads need the CPU.

use std::fs;

use queen_types::MonoTime;

/// Number of window lengths that are compared: the limit, half of it, a quarter, and so on.
const CANDIDATES: usize = 7;
/// Each gap reduces the weight of the earlier ones by one part in this many.
const SCORE_DECAY: i64 = 16;
/// Period over which contention is measured. One time slice of a background task is too small a
/// part of it to count.
const SAMPLE_MS: u64 = 100;
/// A CPU is contended if the shard waits for it for more than this part of a sample.
const RUN_DELAY_PERCENT_MAX: u64 = 5;
/// The pause doubles up to this length, which leaves 3% of the time for sampling a contended CPU.
const PAUSE_MS_MAX: u64 = 32 * SAMPLE_MS;

/// The busy-poll state of one shard.
pub(super) struct BusyPoll {
    window: Window,
    contention: Contention,
}

impl BusyPoll {
    /// A `limit_us` of 0 disables polling.
    pub(super) fn new(limit_us: u64) -> BusyPoll {
        BusyPoll { window: Window::new(limit_us), contention: Contention::default() }
    }

    pub(super) fn record_event(&mut self, now: MonoTime) {
        self.window.record_event(now);
    }

    /// Must be called on the shard's thread.
    pub(super) fn should_poll(&mut self, now: MonoTime) -> bool {
        self.window.is_open(now) && self.contention.allows_polling(now, run_delay_us)
    }
}

/// The time after an event during which the shard polls.
///
/// Each candidate length is scored by how it would have done on the recent gaps. It gains `limit_us`
/// for a wake-up that it avoids, and loses the time that it polls. The window is the best candidate,
/// or zero if none gains. A single length that grows and shrinks would oscillate under request/reply
/// traffic, in which short and long gaps alternate.
struct Window {
    limit_us: u64,
    /// The score of the length `limit_us >> index`.
    scores: [i64; CANDIDATES],
    length_us: u64,
    last_event: MonoTime,
}

impl Window {
    fn new(limit_us: u64) -> Window {
        Window { limit_us, scores: [0; CANDIDATES], length_us: 0, last_event: MonoTime::ZERO }
    }

    fn record_event(&mut self, now: MonoTime) {
        let gap_us = elapsed_us(self.last_event, now);
        self.last_event = now;
        self.length_us = 0;
        let mut best_score = 0;
        for (index, score) in self.scores.iter_mut().enumerate() {
            let length_us = self.limit_us >> index;
            let gain = if gap_us < length_us {
                (self.limit_us - gap_us).cast_signed()
            } else {
                -length_us.cast_signed()
            };
            *score += gain - *score / SCORE_DECAY;
            // The longest of equal candidates wins, because it tolerates the most jitter.
            if *score > best_score {
                best_score = *score;
                self.length_us = length_us;
            }
        }
    }

    fn is_open(&self, now: MonoTime) -> bool {
        elapsed_us(self.last_event, now) < self.length_us
    }
}

/// Detects that the shard shares its CPU, for example with a client or the engine.
///
/// Polling is suspended rather than interleaved with `sched_yield`: a thread that yields waits for
/// the other's whole time slice, whereas one that wakes from sleep can preempt it.
#[derive(Default)]
struct Contention {
    /// Absent during a pause, when the run delay consists mostly of the shard's own wake-ups.
    sample: Option<Sample>,
    /// The end of the current sample or pause.
    deadline: MonoTime,
    /// The length of the last pause, or 0 if the last sample found no contention.
    pause_ms: u64,
}

struct Sample {
    start: MonoTime,
    run_delay_us: u64,
}

impl Contention {
    /// Calls `run_delay_us` at most once per [`SAMPLE_MS`]. An unknown delay counts as contention.
    fn allows_polling(
        &mut self,
        now: MonoTime,
        run_delay_us: impl FnOnce() -> Option<u64>,
    ) -> bool {
        if now < self.deadline {
            return self.sample.is_some();
        }
        let Some(run_delay_us) = run_delay_us() else {
            self.pause(now);
            return false;
        };
        if let Some(sample) = &self.sample {
            let waited_us = run_delay_us.saturating_sub(sample.run_delay_us);
            if waited_us * 100 > elapsed_us(sample.start, now) * RUN_DELAY_PERCENT_MAX {
                self.pause(now);
                return false;
            }
            self.pause_ms = 0;
        }
        self.sample = Some(Sample { start: now, run_delay_us });
        self.deadline = now.after_ms(SAMPLE_MS);
        true
    }

    fn pause(&mut self, now: MonoTime) {
        self.sample = None;
        self.pause_ms = (self.pause_ms * 2).clamp(SAMPLE_MS, PAUSE_MS_MAX);
        self.deadline = now.after_ms(self.pause_ms);
    }
}

/// Returns the total time for which the calling thread was runnable but had no CPU.
fn run_delay_us() -> Option<u64> {
    let schedstat = fs::read_to_string("/proc/thread-self/schedstat").ok()?;
    let run_delay_ns: u64 = schedstat.split_whitespace().nth(1)?.parse().ok()?;
    Some(run_delay_ns / 1_000)
}

fn elapsed_us(start: MonoTime, end: MonoTime) -> u64 {
    end.as_us().saturating_sub(start.as_us())
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT_US: u64 = 2_000;

    #[derive(Debug, Default, PartialEq)]
    struct Cost {
        wakeups: u64,
        polled_us: u64,
    }

    /// Returns the cost of `rounds` repetitions of the gaps.
    fn replay(window: &mut Window, gaps_us: &[u64], rounds: usize) -> Cost {
        let mut cost = Cost::default();
        for gap_us in gaps_us.repeat(rounds) {
            let now = MonoTime::from_us(window.last_event.as_us() + gap_us);
            cost.wakeups += u64::from(!window.is_open(now));
            cost.polled_us += gap_us.min(window.length_us);
            window.record_event(now);
        }
        cost
    }

    /// Returns the cost of one round after the window has adapted.
    fn steady_cost(gaps_us: &[u64]) -> Cost {
        let mut window = Window::new(LIMIT_US);
        replay(&mut window, gaps_us, 20);
        replay(&mut window, gaps_us, 1)
    }

    #[test]
    fn window_covers_gaps_below_the_limit() {
        for gaps_us in [&[10][..], &[100, 500, 230], &[1_000], &[60, 940], &[1_900]] {
            assert_eq!(steady_cost(gaps_us).wakeups, 0, "{gaps_us:?}");
        }
    }

    #[test]
    fn window_covers_only_the_reply_to_a_rare_request() {
        assert_eq!(steady_cost(&[100_000, 200]), Cost { wakeups: 1, polled_us: 250 + 200 });
    }

    #[test]
    fn no_polling_if_most_of_it_would_be_wasted() {
        assert_eq!(steady_cost(&[2_100]).polled_us, 0);
        assert_eq!(steady_cost(&[9_000, 1_500, 4_000]).polled_us, 0);
    }

    #[test]
    fn window_follows_changes_in_traffic() {
        let mut window = Window::new(LIMIT_US);
        replay(&mut window, &[20], 10_000);
        assert!(replay(&mut window, &[1_000_000], 100).polled_us < 3 * LIMIT_US);
        assert_eq!(window.length_us, 0);
        assert!(replay(&mut window, &[1_000], 1_000).wakeups < 30);
    }

    #[test]
    fn zero_limit_disables_polling() {
        let cost = replay(&mut Window::new(0), &[0, 1], 10);
        assert_eq!(cost, Cost { wakeups: 20, polled_us: 0 });
    }

    /// Returns for how many milliseconds of `period_ms` polling is allowed.
    fn polled_ms(
        contention: &mut Contention,
        period_ms: std::ops::Range<u64>,
        run_delay_us: impl Fn(u64) -> Option<u64>,
    ) -> usize {
        let allows =
            |&ms: &u64| contention.allows_polling(MonoTime::ZERO.after_ms(ms), || run_delay_us(ms));
        period_ms.filter(allows).count()
    }

    #[test]
    fn background_task_does_not_suspend_polling() {
        let slice_per_second = |ms| Some(ms / 1_000 * 4_000);
        assert_eq!(polled_ms(&mut Contention::default(), 0..10_000, slice_per_second), 10_000);
    }

    #[test]
    fn contention_suspends_polling_while_it_lasts() {
        let mut contention = Contention::default();
        let run_delay_us = |ms: u64| Some(ms.min(60_000) * 100);
        assert!(polled_ms(&mut contention, 0..60_000, run_delay_us) < 3_000);
        assert!(polled_ms(&mut contention, 60_000..70_000, run_delay_us) > 6_000);
        assert_eq!(contention.pause_ms, 0);
    }

    #[test]
    fn unknown_run_delay_suspends_polling() {
        assert_eq!(polled_ms(&mut Contention::default(), 0..10_000, |_| None), 0);
    }
}
