//! Building blocks for monitoring: counters, histograms, time series, the Prometheus format and
//! logs.
//!
//! Each `LocalCounter` is written by one thread at a time. `queen_server::monitoring` sums and
//! reports the counters.

mod calls;
mod counters;
mod durations;
mod exposition;
mod histogram;
mod history;
mod logs;
mod process;
mod queue;
mod requests;
mod sessions;

pub use calls::{CallOutcome, CallStats, CallTally, KeyChoices, OutcomeCounts};
pub use counters::{CoreCounters, LocalCounter, MetricsRegistry};
pub use durations::{Durations, Percentiles};
pub use exposition::{Exposition, Family, Value};
pub use histogram::{Distribution, LocalHistogram};
pub use history::{History, Interval, MessageRates, Window, per_second, unix_now_us};
pub use logs::{dropped_log_lines, finish_logging, init_logging};
pub use process::ProcessStats;
pub use queue::{QueueTraffic, TopicTraffic};
pub use requests::{Latencies, RequestRecorder, RequestStats};
pub use sessions::{CodeCounters, SessionCounters};

/// Locks a mutex that protects statistics, which stay usable after a panic.
pub fn lock<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}
