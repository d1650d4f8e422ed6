//! Decides which keyed calls skip a worker because of its failures.
//!
//! The [`ErrorHistory`](super::error_history) assumes that bad input reaches all workers alike, and
//! that a small penalty keeps calls away. Routing keys defeat both, so two rules are added:
//!
//! - A *source*, which is an end user or else a key, skips a worker on which it has failed twice in a
//!   row. Its calls thus leave a broken worker, and bad input ends up spread like that without a key.
//! - All keys skip a worker on which three sources have failed since its last reply, unless every
//!   worker fails often. That lasts only a few times as long as the series, so one that is due to
//!   chance moves few calls. Without this rule, a broken worker fails nine calls before it is paused.

use std::sync::Arc;

use super::error_history::{PAUSE_FACTOR, PENALTY_MS};
use crate::types::RoutingKey;
use queen_types::MonoTime;

const SOURCES_MAX: usize = 8;

/// How long a source skips a worker.
const SKIP_MS: u64 = 60_000;

/// More than the two end users that can make a failure count.
const BROKEN_SOURCES: usize = 3;

/// An end user can choose any number of keys, so all of them count as one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Source(RoutingKey);

impl Source {
    pub(super) fn new(key: RoutingKey, end_user: Option<&Arc<str>>) -> Source {
        Source(end_user.map_or(key, |subject| RoutingKey::new(subject.as_bytes())))
    }
}

#[derive(Debug)]
struct Failure {
    source: Source,
    at: MonoTime,
    is_repeated: bool,
}

/// The sources whose last call on one worker has failed.
#[derive(Debug, Default)]
pub(super) struct KeyFailures {
    /// Oldest first.
    failures: Vec<Failure>,
    /// The first failure since the worker's last reply.
    failing_since: MonoTime,
    broken_until: MonoTime,
}

impl KeyFailures {
    pub(super) fn on_success(&mut self, source: Source) {
        self.failures.retain(|failure| failure.source != source);
    }

    pub(super) fn on_failure(&mut self, now: MonoTime, source: Source, last_reply_at: MonoTime) {
        if self.failing_since <= last_reply_at {
            self.failing_since = now;
            self.broken_until = MonoTime::ZERO;
        }
        let previous = self.failures.iter().position(|failure| failure.source == source);
        if previous.is_some() || self.failures.len() == SOURCES_MAX {
            self.failures.remove(previous.unwrap_or(0));
        }
        self.failures.push(Failure { source, at: now, is_repeated: previous.is_some() });
        let series = self.failures.iter().filter(|failure| failure.at > last_reply_at);
        if series.count() >= BROKEN_SOURCES {
            let series_ms = now.since(self.failing_since).as_millis() as u64 + 1;
            self.broken_until = now.after_ms(PENALTY_MS.min(PAUSE_FACTOR * series_ms));
        }
    }

    pub(super) fn excludes(&self, now: MonoTime, source: Source) -> bool {
        let skips =
            |it: &Failure| it.source == source && it.is_repeated && now < it.at.after_ms(SKIP_MS);
        self.failures.iter().any(skips)
    }

    /// Whether the worker fails the calls of all sources.
    pub(super) fn is_broken(&self, now: MonoTime, last_reply_at: MonoTime) -> bool {
        now < self.broken_until && last_reply_at < self.failing_since
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> MonoTime {
        MonoTime::ZERO.after_ms(ms)
    }

    fn key(name: &str) -> Source {
        Source::new(RoutingKey::new(name.as_bytes()), None)
    }

    #[test]
    fn source_skips_a_worker_after_two_failures_in_a_row() {
        let mut failures = KeyFailures::default();
        failures.on_failure(at(1), key("a"), at(0));
        failures.on_success(key("a"));
        failures.on_failure(at(3), key("a"), at(2));
        assert!(!failures.excludes(at(3), key("a")));
        failures.on_failure(at(4), key("a"), at(2));
        let excludes = |(ms, name)| failures.excludes(at(ms), key(name));
        assert_eq!([(4, "a"), (4, "b"), (4 + SKIP_MS, "a")].map(excludes), [true, false, false]);
    }

    #[test]
    fn worker_is_broken_after_three_sources_have_failed() {
        let mut failures = KeyFailures::default();
        for (ms, name) in [(1, "a"), (50, "b"), (100, "c")] {
            assert!(!failures.is_broken(at(ms), at(0)));
            failures.on_failure(at(ms), key(name), at(0));
        }
        let is_broken = |(ms, reply_ms)| failures.is_broken(at(ms), at(reply_ms));
        assert_eq!([(499, 0), (500, 0), (200, 150)].map(is_broken), [true, false, false]);
    }
}
