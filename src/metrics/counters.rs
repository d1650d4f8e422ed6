//! Per-core counters and their process-wide totals.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use super::process::thread_cpu_time;
use super::{LocalHistogram, RequestStats, SessionCounters};
use queen_types::limits;

const CORES_MAX: usize = limits::CORES_MAX as usize;

/// A single-writer counter or gauge. Updates use a plain load and store, which avoids locked
/// instructions on the data path. Any thread may read it.
#[derive(Debug, Default)]
pub struct LocalCounter(AtomicU64);

impl LocalCounter {
    /// Must only be called by the owning core.
    pub fn add(&self, count: u64) {
        self.set(self.get().wrapping_add(count));
    }

    /// Must only be called by the owning core.
    pub fn subtract(&self, count: u64) {
        self.set(self.get().wrapping_sub(count));
    }

    /// Must only be called by the owning core.
    pub fn set(&self, value: u64) {
        self.0.store(value, Ordering::Relaxed);
    }

    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// The counters of one core, aligned to prevent false sharing. Those for messages, long polls,
/// queues and groups cover ephemeral queues only.
#[derive(Debug, Default)]
#[repr(align(128))]
pub struct CoreCounters {
    /// HTTP requests received.
    pub requests: LocalCounter,
    /// Responses with a 4xx or 5xx status.
    pub rejected: LocalCounter,
    pub responses: RequestStats,
    pub sessions: SessionCounters,
    /// Connections accepted.
    pub accepted: LocalCounter,
    /// Currently open HTTP connections.
    pub connections: LocalCounter,
    /// The usage of the core's connection budget, which owns the number.
    pub connection_buffer_bytes: OnceLock<Arc<AtomicUsize>>,
    /// Currently waiting long polls.
    pub parked: LocalCounter,
    /// Messages stored.
    pub pushed: LocalCounter,
    /// Messages delivered, redeliveries included.
    pub popped: LocalCounter,
    /// `completed` acks that matched a lease.
    pub acked: LocalCounter,
    /// Messages evicted by a queue's size limits.
    pub dropped_bounds: LocalCounter,
    /// Messages dropped at their TTL.
    pub dropped_ttl: LocalCounter,
    /// Queues deleted by `queueExpiresMs`.
    pub queues_expired: LocalCounter,
    /// Consumer groups deleted by `groupExpiresMs`.
    pub groups_expired: LocalCounter,
    /// Ephemeral requests forwarded to the brokers that own their queues.
    pub forwarded: LocalCounter,
    /// Messages dropped at their retry limit, once per group.
    pub dropped_retry: LocalCounter,
    pub dropped_abandoned: LocalCounter,
    /// Event-loop iterations.
    pub iterations: LocalCounter,
    /// The time for which the core has run tasks without returning to the kernel for I/O.
    pub turns_us: LocalHistogram,
    /// Kernel id of the core's thread, or 0 before it starts.
    thread: AtomicU64,
    /// Times that another thread woke the core to process frames.
    pub wakeups: LocalCounter,
    /// Frames sent to other cores.
    pub frames_sent: LocalCounter,
    /// Outgoing frames waiting because a channel is full.
    pub overflow_frames: LocalCounter,
}

impl CoreCounters {
    pub fn connection_buffer_bytes(&self) -> u64 {
        self.connection_buffer_bytes.get().map_or(0, |bytes| bytes.load(Ordering::Relaxed) as u64)
    }

    /// HTTP requests and session operations.
    pub fn received_requests(&self) -> u64 {
        self.requests.get() + self.sessions.operations.get()
    }

    /// Error responses and session errors.
    pub fn errors(&self) -> u64 {
        self.rejected.get() + self.sessions.errors.counts().map(|(_, count)| count).sum::<u64>()
    }

    /// HTTP connections and sessions.
    pub fn open_connections(&self) -> u64 {
        self.connections.get() + self.sessions.open.get()
    }

    /// Attributes the calling thread's CPU time to this core.
    pub fn register_current_thread(&self) {
        let thread = rustix::thread::gettid().as_raw_pid();
        self.thread.store(thread as u64, Ordering::Relaxed);
    }

    pub fn cpu_time(&self) -> Duration {
        match self.thread.load(Ordering::Relaxed) {
            0 => Duration::ZERO,
            thread => thread_cpu_time(thread),
        }
    }
}

/// The counters of all cores and the process start time.
#[derive(Clone, Debug)]
pub struct MetricsRegistry {
    cores: Vec<Arc<CoreCounters>>,
    started: Instant,
}

impl MetricsRegistry {
    /// Creates counters for 1 to [`limits::CORES_MAX`] cores and starts the uptime clock.
    pub fn new(cores: usize) -> MetricsRegistry {
        assert!(cores > 0, "a broker has at least one core");
        assert!(cores <= CORES_MAX, "{cores} cores");
        MetricsRegistry {
            cores: (0..cores).map(|_| Arc::default()).collect(),
            started: Instant::now(),
        }
    }

    pub fn core(&self, core: usize) -> &Arc<CoreCounters> {
        &self.cores[core]
    }

    /// All counters, indexed by core.
    pub fn cores(&self) -> &[Arc<CoreCounters>] {
        &self.cores
    }

    pub fn uptime(&self) -> Duration {
        self.started.elapsed()
    }

    /// Sums a value over all cores.
    pub fn sum(&self, read: fn(&CoreCounters) -> u64) -> u64 {
        self.cores.iter().map(|core| read(core)).sum()
    }

    /// Mean requests per second since startup.
    pub fn request_rate(&self) -> f64 {
        let seconds = self.uptime().as_secs_f64();
        let requests = self.sum(CoreCounters::received_requests);
        if seconds > 0.0 { requests as f64 / seconds } else { 0.0 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn totals_are_summed_over_cores() {
        let metrics = MetricsRegistry::new(2);
        metrics.core(0).pushed.add(3);
        metrics.core(1).pushed.add(4);
        metrics.core(0).connections.set(5);
        metrics.core(0).connections.set(1);
        metrics.core(1).dropped_retry.add(3);
        assert_eq!(metrics.sum(|core| core.pushed.get()), 7);
        assert_eq!(metrics.sum(CoreCounters::open_connections), 1);
        assert_eq!(metrics.sum(|core| core.dropped_retry.get()), 3);
    }

    #[test]
    fn cpu_time_follows_the_registered_thread() {
        let metrics = MetricsRegistry::new(2);
        assert_eq!(metrics.core(0).cpu_time(), Duration::ZERO);
        metrics.core(0).register_current_thread();
        let before = metrics.core(0).cpu_time();
        let deadline = Instant::now() + Duration::from_secs(10);
        while metrics.core(0).cpu_time() == before {
            assert!(Instant::now() < deadline, "CPU time did not advance");
        }
        assert_eq!(metrics.core(1).cpu_time(), Duration::ZERO);
    }
}
