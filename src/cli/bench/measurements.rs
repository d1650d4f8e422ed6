//! The latencies and failures of a run.

use std::collections::BTreeMap;
use std::time::Duration;

use hdrhistogram::Histogram;

/// Why an operation has failed.
pub(super) struct Failure {
    code: String,
    message: String,
}

impl Failure {
    pub(super) fn new(code: &str, message: impl ToString) -> Failure {
        Failure { code: code.to_owned(), message: message.to_string() }
    }
}

impl From<queen_rpc::Error> for Failure {
    fn from(error: queen_rpc::Error) -> Failure {
        Failure::new(error.code(), &error)
    }
}

pub(super) struct Measurements {
    /// Operations started. One of `push-pop` transfers a batch.
    pub operations: u64,
    /// Messages that completed and were checked.
    pub messages: u64,
    /// One histogram per row of the report.
    pub latencies_us: [Histogram<u64>; 3],
    pub elapsed: Duration,
    /// The share of the time that the busiest thread ran or waited for a CPU.
    pub busy_percent: Option<u64>,
    /// By code, the first message and the number of failures.
    pub errors: BTreeMap<String, (String, u64)>,
}

impl Default for Measurements {
    fn default() -> Measurements {
        Measurements {
            operations: 0,
            messages: 0,
            latencies_us: std::array::from_fn(|_| Histogram::new(2).expect("a valid precision")),
            elapsed: Duration::ZERO,
            busy_percent: None,
            errors: BTreeMap::new(),
        }
    }
}

impl Measurements {
    pub(super) fn record_error(&mut self, Failure { code, message }: Failure, number: u64) {
        self.errors.entry(code).or_insert((message, 0)).1 += number;
    }

    /// The number of successes, and then of the failures with each code.
    pub(super) fn outcomes(&self) -> impl Iterator<Item = (&str, u64)> {
        let failures = self.errors.iter().map(|(code, (_, number))| (code.as_str(), *number));
        [("ok", self.messages)].into_iter().chain(failures)
    }

    pub(super) fn merge(&mut self, other: Measurements) {
        self.operations += other.operations;
        self.messages += other.messages;
        self.elapsed = self.elapsed.max(other.elapsed);
        self.busy_percent = self.busy_percent.max(other.busy_percent);
        for (total, latencies) in self.latencies_us.iter_mut().zip(&other.latencies_us) {
            *total += latencies;
        }
        for (code, (message, number)) in other.errors {
            self.record_error(Failure { code, message }, number);
        }
    }
}
