//! Statistics routes under `/api/v1/resources`, `/status` and `/analytics`: per queue and partition
//! (`queues`), and for a whole tenant (`overview`).

pub mod overview;
pub mod queues;

/// Converts microseconds to seconds, rounded to milliseconds.
fn seconds(duration_us: i64) -> f64 {
    (duration_us as f64 / 1_000.0).round() / 1_000.0
}
