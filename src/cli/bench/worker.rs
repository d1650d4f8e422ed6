//! The schedule of a run, and one thread's share of it.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Barrier, OnceLock};
use std::time::{Duration, Instant};
use std::{fs, thread};

use indicatif::{HumanCount, ProgressBar};

use super::BenchArgs;
use super::measurements::Measurements;
use crate::output;
use crate::signals::Signals;

/// How often a worker updates the progress bar, and checks for signals while it sleeps.
const TICK: Duration = Duration::from_millis(100);

/// The state that all workers share.
pub(super) struct BenchRun<'a> {
    pub args: &'a BenchArgs,
    pub signals: &'a Signals,
    pub threads: usize,
    pub connections: usize,
    pub progress: ProgressBar,
    /// Each worker waits here once, before it starts.
    pub ready: Arc<Barrier>,
    setup_failed: AtomicBool,
    start: OnceLock<Instant>,
    /// Completed messages, for the progress bar.
    messages: AtomicU64,
}

impl<'a> BenchRun<'a> {
    pub(super) fn new(
        args: &'a BenchArgs,
        signals: &'a Signals,
        threads: usize,
        connections: usize,
    ) -> BenchRun<'a> {
        let duration_ms = args.duration.as_millis() as u64;
        let progress = output::progress("{wide_bar} {percent:>3}% {msg:24}", duration_ms);
        progress.set_message("connecting");
        BenchRun {
            args,
            signals,
            threads,
            connections,
            progress,
            ready: Arc::new(Barrier::new(threads)),
            setup_failed: AtomicBool::new(false),
            start: OnceLock::new(),
            messages: AtomicU64::new(0),
        }
    }
}

pub(super) struct Worker<'a> {
    pub run: &'a BenchRun<'a>,
    pub measurements: Measurements,
    index: usize,
    /// `None` until all workers are ready.
    start: Option<Instant>,
    busy_at_start: Option<Duration>,
    next_tick: Instant,
    shown_messages: u64,
}

impl<'a> Worker<'a> {
    pub(super) fn new(run: &'a BenchRun<'a>, index: usize) -> Worker<'a> {
        Worker {
            run,
            measurements: Measurements::default(),
            index,
            start: None,
            busy_at_start: None,
            next_tick: Instant::now(),
            shown_messages: 0,
        }
    }

    pub(super) fn connections(&self) -> usize {
        (self.run.connections - self.index).div_ceil(self.run.threads)
    }

    /// Begins the measurement, after the wait for [`BenchRun::ready`].
    pub(super) fn start(&mut self) {
        self.start = Some(*self.run.start.get_or_init(Instant::now));
        self.busy_at_start = busy_time();
    }

    /// Returns when the next operation is due, or `None` at the end of the run.
    pub(super) fn next_due(&mut self) -> Option<Instant> {
        let BenchRun { args, signals, threads, .. } = self.run;
        let start = self.start?;
        let now = Instant::now();
        let started = self.measurements.operations;
        let is_over = started > 0 && now - start >= args.duration;
        if is_over || signals.interrupted() || self.run.setup_failed.load(Relaxed) {
            return None;
        }
        if now >= self.next_tick {
            self.next_tick = now + TICK;
            self.show_progress(now - start);
        }
        let mut due = now;
        if let Some(interval_s) = args.interval_s() {
            // Workers take turns, which spaces the operations evenly.
            let number = started * *threads as u64 + self.index as u64;
            let offset = Duration::from_secs_f64(number as f64 * interval_s);
            if offset >= args.duration {
                return None;
            }
            due = start + offset;
        }
        self.measurements.operations += 1;
        Some(due)
    }

    /// Whether to keep waiting for an operation that is due at `due`.
    pub(super) fn is_early(&self, due: Instant) -> bool {
        Instant::now() < due && !self.run.signals.interrupted()
    }

    fn show_progress(&mut self, elapsed: Duration) {
        let added = self.measurements.messages - self.shown_messages;
        self.shown_messages += added;
        let messages = self.run.messages.fetch_add(added, Relaxed) + added;
        let rate = HumanCount((messages as f64 / elapsed.as_secs_f64()) as u64);
        self.run.progress.set_position(elapsed.as_millis() as u64);
        self.run.progress.set_message(format!("{rate} messages/s"));
    }

    /// Ends the measurement, after the last operation has completed.
    pub(super) fn stop(&mut self) {
        let elapsed = self.start.map(|start| start.elapsed()).unwrap_or_default();
        // At a fixed rate, the last operation can complete early.
        let least = if self.run.signals.interrupted() { TICK } else { self.run.args.duration };
        self.measurements.elapsed = elapsed.max(least);
        if let Some((before, after)) = self.busy_at_start.zip(busy_time()) {
            let share = (after - before).div_duration_f64(self.measurements.elapsed);
            self.measurements.busy_percent = Some(((share * 100.0) as u64).min(100));
        }
    }

    /// If this worker has not started, cancels the run for the others.
    pub(super) fn finish(self) -> Measurements {
        if self.start.is_none() {
            self.run.setup_failed.store(true, Relaxed);
            self.run.ready.wait();
        }
        self.measurements
    }
}

/// Sleeps until `due`, but no longer than one tick.
pub(super) fn sleep_towards(due: Instant) {
    #[expect(clippy::disallowed_methods, reason = "sends at a fixed rate")]
    thread::sleep(due.saturating_duration_since(Instant::now()).min(TICK));
}

/// The time that this thread has run or waited for a CPU, if the kernel records it.
fn busy_time() -> Option<Duration> {
    let text = fs::read_to_string("/proc/thread-self/schedstat").ok()?;
    let times_ns = text.split(' ').take(2).map(|field| field.parse::<u64>().ok());
    times_ns.sum::<Option<u64>>().map(Duration::from_nanos)
}
