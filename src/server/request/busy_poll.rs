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
/// The part of a sample for which the shard may wait for its CPU, or poll in vain.
const TOLERATED_PERCENT: u64 = 5;
/// The pause doubles up to this length, which leaves 3% of the time for sampling a contended CPU.
const PAUSE_MS_MAX: u64 = 32 * SAMPLE_MS;

/// The busy-poll state of one shard.
pub(super) struct BusyPoll {
    window: Window,
    contention: Contention,
    /// The time of the previous decision, if that was to poll.
    last_poll: Option<MonoTime>,
    /// The previous poll found nothing.
    is_waiting: bool,
}

impl BusyPoll {
    /// A `limit_us` of 0 disables polling.
    pub(super) fn new(limit_us: u64) -> BusyPoll {
        BusyPoll {
            window: Window::new(limit_us),
            contention: Contention { limit_us, ..Contention::default() },
            last_poll: None,
            is_waiting: false,
        }
    }

    /// Must be called on the shard's thread, whenever that has run out of work.
    pub(super) fn should_poll(&mut self, now: MonoTime, has_new_event: bool) -> bool {
        if has_new_event {
            self.window.record_event(now);
            self.contention.hits += u64::from(self.is_waiting);
        } else if let Some(last_poll) = self.last_poll {
            self.contention.polled_us += elapsed_us(last_poll, now);
        }
        let should_poll =
            self.window.is_open(now) && self.contention.allows_polling(now, ThreadStats::read);
        self.last_poll = should_poll.then_some(now);
        self.is_waiting = should_poll && !has_new_event;
        should_poll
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

/// Detects that the shard shares its CPU, from either of two signs.
///
/// A busy thread, such as the engine, keeps the shard waiting for the CPU. A client that needs little
/// CPU time does not, but it can only send while the shard sleeps or is preempted, so polling delays
/// it and avoids no context switch.
///
/// Polling is suspended rather than interleaved with `sched_yield`: a thread that yields waits for
/// the other's whole time slice, whereas one that wakes from sleep can preempt it.
#[derive(Default)]
struct Contention {
    limit_us: u64,
    /// Absent during a pause, when the run delay consists mostly of the shard's own wake-ups.
    sample: Option<Sample>,
    /// The events that polling has waited for in this sample.
    hits: u64,
    /// The time of the polls in this sample that found nothing.
    polled_us: u64,
    /// The end of the current sample or pause.
    deadline: MonoTime,
    /// The length of the last pause, or 0 if the last sample found no contention.
    pause_ms: u64,
}

struct Sample {
    start: MonoTime,
    stats: ThreadStats,
}

impl Contention {
    /// Calls `read_stats` at most once per [`SAMPLE_MS`]. Its failure counts as contention.
    fn allows_polling(
        &mut self,
        now: MonoTime,
        read_stats: impl FnOnce() -> Option<ThreadStats>,
    ) -> bool {
        if now < self.deadline {
            return self.sample.is_some();
        }
        let Some(stats) = read_stats().filter(|stats| !self.is_contended(now, stats)) else {
            self.pause(now);
            return false;
        };
        if self.sample.is_some() {
            self.pause_ms = 0;
        }
        self.sample = Some(Sample { start: now, stats });
        self.hits = 0;
        self.polled_us = 0;
        self.deadline = now.after_ms(SAMPLE_MS);
        true
    }

    fn is_contended(&self, now: MonoTime, stats: &ThreadStats) -> bool {
        let Some(sample) = &self.sample else {
            return false;
        };
        let tolerated_us = elapsed_us(sample.start, now) * TOLERATED_PERCENT / 100;
        let run_delay_us = stats.run_delay_us.saturating_sub(sample.stats.run_delay_us);
        let preemptions = stats.preemptions.saturating_sub(sample.stats.preemptions);
        // Twice what `Window` pays for a hit, as a margin for preemptions by background tasks.
        let justified_us = self.hits.saturating_sub(preemptions) * 2 * self.limit_us;
        run_delay_us > tolerated_us || self.polled_us > justified_us + tolerated_us
    }

    fn pause(&mut self, now: MonoTime) {
        self.sample = None;
        self.pause_ms = (self.pause_ms * 2).clamp(SAMPLE_MS, PAUSE_MS_MAX);
        self.deadline = now.after_ms(self.pause_ms);
    }
}

/// The scheduler's totals for one thread.
struct ThreadStats {
    /// The time for which it was runnable but had no CPU.
    run_delay_us: u64,
    preemptions: u64,
}

impl ThreadStats {
    /// Reads the totals of the calling thread.
    fn read() -> Option<ThreadStats> {
        let schedstat = fs::read_to_string("/proc/thread-self/schedstat").ok()?;
        let run_delay_ns: u64 = schedstat.split_whitespace().nth(1)?.parse().ok()?;
        let status = fs::read_to_string("/proc/thread-self/status").ok()?;
        let (_, rest) = status.split_once("nonvoluntary_ctxt_switches:")?;
        let preemptions = rest.split_whitespace().next()?.parse().ok()?;
        Some(ThreadStats { run_delay_us: run_delay_ns / 1_000, preemptions })
    }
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

    /// Returns for how many milliseconds polling is allowed, with one hit in each.
    fn polled_ms(
        contention: &mut Contention,
        period_ms: std::ops::Range<u64>,
        stats: impl Fn(u64) -> Option<ThreadStats>,
    ) -> usize {
        let allows = |&ms: &u64| {
            contention.hits += 1;
            contention.polled_us += 900;
            contention.allows_polling(MonoTime::ZERO.after_ms(ms), || stats(ms))
        };
        period_ms.filter(allows).count()
    }

    fn contention() -> Contention {
        BusyPoll::new(LIMIT_US).contention
    }

    #[test]
    fn background_tasks_do_not_suspend_polling() {
        let stats =
            |ms| Some(ThreadStats { run_delay_us: ms / 1_000 * 4_000, preemptions: ms / 4 });
        assert_eq!(polled_ms(&mut contention(), 0..10_000, stats), 10_000);
    }

    #[test]
    fn busy_thread_suspends_polling_while_it_runs() {
        let mut contention = contention();
        let stats =
            |ms: u64| Some(ThreadStats { run_delay_us: ms.min(60_000) * 100, preemptions: 0 });
        assert!(polled_ms(&mut contention, 0..60_000, stats) < 3_000);
        assert!(polled_ms(&mut contention, 60_000..70_000, stats) > 6_000);
        assert_eq!(contention.pause_ms, 0);
    }

    #[test]
    fn client_on_the_same_cpu_suspends_polling() {
        let stats = |ms| Some(ThreadStats { run_delay_us: ms * 10, preemptions: ms });
        assert!(polled_ms(&mut contention(), 0..60_000, stats) < 3_000);
    }

    #[test]
    fn missing_statistics_suspend_polling() {
        assert_eq!(polled_ms(&mut contention(), 0..10_000, |_| None), 0);
    }
}
