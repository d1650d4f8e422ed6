//! Settings of the retention worker.

use std::time::Duration;

#[derive(Clone, Copy, Debug)]
pub struct RetentionConfig {
    /// Time between two rounds.
    pub interval: Duration,
    /// Rows that one step may delete.
    pub rows_max: i32,
    /// Idle time after which an empty partition is deleted; `None` means never.
    pub idle: Option<Duration>,
}
