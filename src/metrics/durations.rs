//! A histogram that is small enough to keep several for each service, and precise enough for
//! percentiles. An `hdrhistogram` of the same range takes about ten times the memory.

use std::ops::AddAssign;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Distribution;

/// The upper bounds within one power of ten, in tenths.
const DECADE: [u32; 16] = [11, 12, 14, 16, 18, 20, 25, 30, 35, 40, 50, 60, 70, 80, 90, 100];

/// The inclusive upper bounds of the buckets, from 10 µs to 1,000 s. The last takes all larger values.
const BOUNDS_US: [u32; 1 + 8 * DECADE.len()] = {
    let mut bounds = [10; _];
    let mut index = 0;
    while index + 1 < bounds.len() {
        bounds[index + 1] =
            DECADE[index % DECADE.len()] * 10_u32.pow((index / DECADE.len()) as u32);
        index += 1;
    }
    bounds
};

/// The bounds for Prometheus, in microseconds. Each is one of [`BOUNDS_US`].
const EXPORTED_US: [u32; 21] = [
    10, 20, 50, 100, 200, 500, 1_000, 2_000, 5_000, 10_000, 20_000, 50_000, 100_000, 200_000,
    500_000, 1_000_000, 2_000_000, 5_000_000, 10_000_000, 30_000_000, 60_000_000,
];

/// A histogram of durations.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Durations {
    /// By bucket, up to the last that is used.
    counts: Vec<u64>,
    sum_us: u64,
    max_us: u32,
}

/// In milliseconds, with an error of at most a quarter.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "DurationPercentiles")]
pub struct Percentiles {
    pub p50: f64,
    pub p90: f64,
    pub p99: f64,
}

impl Durations {
    #[inline]
    pub fn record(&mut self, duration_us: u32) {
        let bucket = match duration_us {
            ..=10 => 0,
            _ => BOUNDS_US[..BOUNDS_US.len() - 1].partition_point(|&bound| bound < duration_us),
        };
        if self.counts.len() <= bucket {
            self.counts.resize(bucket + 1, 0);
        }
        self.counts[bucket] += 1;
        self.sum_us += u64::from(duration_us);
        self.max_us = self.max_us.max(duration_us);
    }

    /// Returns `None` if nothing was recorded.
    pub fn percentiles(&self) -> Option<Percentiles> {
        let total: u64 = self.counts.iter().sum();
        let [p50, p90, p99] = [0.5, 0.9, 0.99].map(|rank| self.value_ms(rank * total as f64));
        (total > 0).then_some(Percentiles { p50, p90, p99 })
    }

    /// The value at a position in the sorted durations, assuming an even spread within its bucket.
    fn value_ms(&self, mut position: f64) -> f64 {
        let mut lower_us = 0.0;
        for (&count, bound) in self.counts.iter().zip(BOUNDS_US) {
            let upper_us = f64::from(bound.min(self.max_us));
            if position <= count as f64 {
                return (lower_us + (upper_us - lower_us) * position / count as f64).round() / 1e3;
            }
            position -= count as f64;
            lower_us = upper_us;
        }
        lower_us / 1e3
    }

    pub fn distribution(&self) -> Distribution {
        let bounds = EXPORTED_US.iter().map(|&bound| f64::from(bound) / 1e6);
        let mut buckets = Vec::from_iter(bounds.chain([f64::INFINITY]).map(|bound| (bound, 0)));
        for (count, bound) in self.counts.iter().zip(BOUNDS_US) {
            buckets[EXPORTED_US.partition_point(|&exported| exported < bound)].1 += count;
        }
        Distribution { buckets, sum: self.sum_us as f64 / 1e6 }
    }
}

impl AddAssign<&Durations> for Durations {
    fn add_assign(&mut self, other: &Durations) {
        self.counts.resize(self.counts.len().max(other.counts.len()), 0);
        self.counts.iter_mut().zip(&other.counts).for_each(|(count, other)| *count += other);
        self.sum_us = self.sum_us.wrapping_add(other.sum_us);
        self.max_us = self.max_us.max(other.max_us);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_are_close_at_every_scale() {
        assert_eq!(Durations::default().percentiles(), None);
        for unit_us in [1, 37, 1_000, 900_000] {
            let mut parts = [Durations::default(), Durations::default()];
            (1..=1_000)
                .for_each(|number| parts[usize::from(number > 300)].record(number * unit_us));
            let [mut all, rest] = parts;
            all += &rest;
            let Percentiles { p50, p90, p99 } = all.percentiles().unwrap();
            for (found, expected) in [(p50, 0.5), (p90, 0.9), (p99, 0.99)] {
                assert!((found / f64::from(unit_us) - expected).abs() < 0.01, "{unit_us}: {found}");
            }
        }
    }

    #[test]
    fn exported_buckets_are_exact() {
        let mut durations = Durations::default();
        EXPORTED_US.iter().flat_map(|&us| [us, us + 1]).for_each(|us| durations.record(us));
        [0, u32::MAX].into_iter().for_each(|us| durations.record(us));
        assert!(durations.distribution().buckets.iter().all(|&(_, count)| count == 2));
    }
}
