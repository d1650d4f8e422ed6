//! Tells a background job that keeps failing from one that has failed once.

use std::time::{Duration, Instant};

/// The latest error of a job that has not succeeded since an earlier one.
#[derive(Clone, Debug)]
pub struct LastingError {
    pub since: Instant,
    text: String,
}

impl LastingError {
    /// The longest pause before a retry. Otherwise a single error would last for the job's interval.
    pub const RETRY_INTERVAL: Duration = Duration::from_secs(5);
    const REPORTED_AFTER: Duration = Duration::from_secs(30);

    /// `previous` is the error of the job's previous attempt, if that has failed too.
    pub fn new(previous: Option<&LastingError>, text: String) -> LastingError {
        LastingError { since: previous.map_or_else(Instant::now, |error| error.since), text }
    }

    /// The error's text, once the job has failed for long enough to make the broker `degraded`.
    pub fn reason(&self, now: Instant) -> Option<String> {
        (now.duration_since(self.since) >= Self::REPORTED_AFTER).then(|| self.text.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latest_error_is_reported_30_seconds_after_the_first() {
        let first = LastingError::new(None, "first".into());
        let second = LastingError::new(Some(&first), "second".into());
        let reasons = [29, 30].map(|s| second.reason(first.since + Duration::from_secs(s)));
        assert_eq!(reasons, [None, Some("second".into())]);
    }
}
