//! Selects the oldest running calls of a service for its report.
//!
//! A call does not carry the name of its client, which would cost every call time. The service asks
//! the caller's shard instead, once for each listed call that has lasted for a while.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use crate::types::{CallId, CallerName};
use queen_types::MonoTime;

const CALLS_MAX: usize = 20;

/// The time at which a job has arrived, and a number that breaks ties.
type Arrival = (MonoTime, u64);

/// Keeps the first values by arrival, from any number in any order.
pub(super) struct Oldest<T> {
    by_arrival: BTreeMap<Arrival, T>,
    /// Later arrivals are not among the oldest.
    arrival_max: Arrival,
}

impl<T> Oldest<T> {
    pub(super) fn new() -> Oldest<T> {
        Oldest { by_arrival: BTreeMap::new(), arrival_max: (MonoTime::NEVER, u64::MAX) }
    }

    #[inline]
    pub(super) fn offer(&mut self, arrival: Arrival, value: T) {
        if arrival < self.arrival_max {
            self.by_arrival.insert(arrival, value);
            if self.by_arrival.len() > CALLS_MAX {
                self.arrival_max = self.by_arrival.pop_last().expect("not empty").0;
            }
        }
    }

    pub(super) fn into_values(self) -> impl Iterator<Item = T> {
        self.by_arrival.into_values()
    }
}

/// The callers of the last report. That shares each cell, so it gets a name that arrives later.
#[derive(Debug, Default)]
pub(super) struct ListedCallers(Vec<(CallId, Arc<OnceLock<CallerName>>)>);

impl ListedCallers {
    pub(super) fn get(&self, call: CallId) -> Option<&Arc<OnceLock<CallerName>>> {
        self.0.iter().find_map(|(id, name)| (*id == call).then_some(name))
    }

    pub(super) fn add(&mut self, call: CallId, name: Arc<OnceLock<CallerName>>) {
        self.0.push((call, name));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_oldest_are_kept() {
        let mut oldest = Oldest::new();
        for arrival in (0..1_000).map(|number| (number * 37 + 500) % 1_000) {
            oldest.offer((MonoTime::from_us(arrival), 0), arrival);
            assert!(oldest.by_arrival.len() <= CALLS_MAX);
        }
        assert!(oldest.into_values().eq(0..20));
    }
}
