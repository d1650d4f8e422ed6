//! Sends the calls with one routing key to the same worker, as far as the load allows.
//!
//! Each key ranks the workers by rendezvous hashing (Thaler and Ravishankar, 1998), so a worker that
//! joins or leaves moves only the keys for which it is first. A call goes to the first worker that has
//! a free slot and is not much busier than the least busy one. It never waits for its first choice.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::pool::Candidate;
use crate::types::{Instance, RoutingKey};

/// A worker may have this many times the least load, plus [`SPARE_LOAD`].
const LOAD_FACTOR: u32 = 2;
const SPARE_LOAD: u32 = 8;

/// The ordinary workers of a service.
#[derive(Debug, Default)]
pub(super) struct KeyRanking {
    /// Each with its key in the service. A worker that changes sessions is briefly here twice.
    workers: BTreeSet<(Instance, usize)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Choice {
    pub(super) candidate: Candidate,
    /// No worker ranks higher for the key.
    pub(super) is_first: bool,
}

fn score(key: RoutingKey, instance: Instance) -> u64 {
    xxh3_64_with_seed(&key.to_bytes(), instance.0)
}

impl KeyRanking {
    pub(super) fn add(&mut self, instance: Instance, worker: usize) {
        self.workers.insert((instance, worker));
    }

    pub(super) fn remove(&mut self, instance: Instance, worker: usize) {
        self.workers.remove(&(instance, worker));
    }

    /// Chooses among the workers for which `offer` returns a candidate, or else `least_busy`.
    pub(super) fn choose(
        &self,
        key: RoutingKey,
        least_busy: Candidate,
        offer: impl Fn(usize) -> Option<Candidate>,
    ) -> Choice {
        let load_max = LOAD_FACTOR * least_busy.load + SPARE_LOAD;
        let (mut first_score, mut least_busy_score) = (0, 0);
        let mut best = None;
        for &(instance, worker) in &self.workers {
            let score = score(key, instance);
            first_score = first_score.max(score);
            if worker == least_busy.worker {
                least_busy_score = score;
            }
            if best.is_none_or(|(best_score, _)| score >= best_score)
                && let Some(candidate) = offer(worker).filter(|it| it.load <= load_max)
            {
                best = best.max(Some((score, Reverse(candidate))));
            }
        }
        let (score, Reverse(candidate)) = best.unwrap_or((least_busy_score, Reverse(least_busy)));
        Choice { candidate, is_first: score == first_score }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ranking(workers: impl IntoIterator<Item = usize>) -> KeyRanking {
        let entry = |worker: usize| (Instance::new(&worker.to_string()), worker);
        KeyRanking { workers: workers.into_iter().map(entry).collect() }
    }

    fn with_load(worker: usize, load: u32) -> Candidate {
        Candidate { load, turn: 0, worker }
    }

    #[test]
    fn first_choice_may_have_twice_the_least_load_plus_eight() {
        let (ranking, key) = (ranking(0..2), RoutingKey::new(b"key"));
        let first = ranking.choose(key, with_load(0, 0), |it| Some(with_load(it, 0)));
        let first = first.candidate.worker;
        for (least, load, is_first) in [(0, 8, true), (0, 9, false), (5, 18, true), (5, 19, false)]
        {
            let offer = |it| Some(with_load(it, if it == first { load } else { least }));
            let choice = ranking.choose(key, with_load(1 - first, least), offer);
            assert_eq!((choice.is_first, choice.candidate.worker == first), (is_first, is_first));
        }
    }

    #[test]
    fn least_busy_worker_gets_a_call_that_all_decline() {
        let choice = ranking(0..4).choose(RoutingKey::new(b"key"), with_load(2, 0), |_| None);
        assert_eq!(choice.candidate.worker, 2);
    }

    #[test]
    fn less_busy_registration_of_an_instance_is_chosen() {
        let mut ranking = KeyRanking::default();
        (0..3).for_each(|worker| ranking.add(Instance::new("same"), worker));
        let offer = |it| Some(with_load(it, u32::from(it != 1)));
        let choice = ranking.choose(RoutingKey::new(b"key"), with_load(1, 0), offer);
        assert_eq!(choice, Choice { candidate: with_load(1, 0), is_first: true });
    }
}
