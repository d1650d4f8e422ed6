//! Histograms with the fixed buckets that Prometheus needs to aggregate over brokers.

use super::LocalCounter;

/// Inclusive upper bounds of the buckets. One more bucket takes all larger values.
const BOUNDS: [u64; 22] = [
    1, 2, 5, 10, 20, 50, 100, 200, 500, 1_000, 2_000, 5_000, 10_000, 20_000, 50_000, 100_000,
    200_000, 500_000, 1_000_000, 2_000_000, 5_000_000, 10_000_000,
];

/// A histogram with one writer, like [`LocalCounter`].
#[derive(Debug, Default)]
pub struct LocalHistogram {
    counts: [LocalCounter; BOUNDS.len() + 1],
    sum: LocalCounter,
}

impl LocalHistogram {
    /// Records `count` occurrences of `value`.
    pub fn record(&self, value: u64, count: u64) {
        self.counts[BOUNDS.partition_point(|&bound| bound < value)].add(count);
        self.sum.add(value * count);
    }
}

/// A snapshot of the sum of several histograms.
#[derive(Debug)]
pub struct Distribution {
    /// Upper bounds and non-cumulative counts.
    pub(super) buckets: Vec<(f64, u64)>,
    pub(super) sum: f64,
}

impl Distribution {
    /// Sums histograms of microseconds and converts them to seconds.
    pub fn of_durations<'a>(parts: impl Iterator<Item = &'a LocalHistogram>) -> Distribution {
        Distribution::new(parts, 1e6)
    }

    pub fn of_counts<'a>(parts: impl Iterator<Item = &'a LocalHistogram>) -> Distribution {
        Distribution::new(parts, 1.0)
    }

    fn new<'a>(parts: impl Iterator<Item = &'a LocalHistogram>, unit: f64) -> Distribution {
        let bounds = BOUNDS.iter().map(|&bound| bound as f64 / unit).chain([f64::INFINITY]);
        let mut buckets = Vec::from_iter(bounds.map(|bound| (bound, 0)));
        let mut sum = 0.0;
        for part in parts {
            for ((_, total), count) in buckets.iter_mut().zip(&part.counts) {
                *total += count.get();
            }
            sum += part.sum.get() as f64 / unit;
        }
        Distribution { buckets, sum }
    }

    pub fn count(&self) -> u64 {
        self.buckets.iter().map(|(_, count)| count).sum()
    }
}
