//! In-memory time series with buckets of a second, a minute and an hour, each kept for a fixed
//! time.

use std::collections::VecDeque;
use std::ops::RangeInclusive;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use queen_types::MonoTime;

/// Returns Unix time in microseconds, derived from the monotonic clock so that it never decreases.
pub fn unix_now_us() -> i64 {
    MonoTime::ZERO.to_unix_us() + MonoTime::origin().elapsed().as_micros() as i64
}

/// The width of a bucket. Seconds are kept for 5 minutes, minutes for 4 hours and hours for 7 days.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Interval {
    Second,
    #[default]
    Minute,
    Hour,
}

impl Interval {
    pub const ALL: [Interval; 3] = [Interval::Second, Interval::Minute, Interval::Hour];

    pub fn width_us(self) -> i64 {
        [1, 60, 3_600][self as usize] * 1_000_000
    }

    fn retention_us(self) -> i64 {
        [5 * 60, 4 * 60, 7 * 24][self as usize] * self.width_us()
    }

    /// The start of the bucket that contains a time.
    pub fn start_us(self, time_us: i64) -> i64 {
        time_us - time_us.rem_euclid(self.width_us())
    }
}

/// Selects the buckets that start after `from_us` and no later than `to_us`.
#[derive(Clone, Copy, Debug)]
pub struct Window {
    pub interval: Interval,
    pub from_us: i64,
    pub to_us: i64,
}

impl Window {
    /// Limits a requested range to the retained one, which is also the default.
    pub fn new(
        interval: Interval,
        from_us: Option<i64>,
        to_us: Option<i64>,
        now_us: i64,
    ) -> Window {
        let oldest_us = now_us - interval.retention_us();
        Window {
            interval,
            from_us: from_us.unwrap_or(oldest_us).clamp(oldest_us, now_us),
            to_us: to_us.unwrap_or(now_us).clamp(oldest_us, now_us),
        }
    }

    /// The start times of the selected buckets, oldest first.
    pub fn starts_us(self) -> impl Iterator<Item = i64> {
        let width_us = self.interval.width_us();
        let first_us = self.interval.start_us(self.from_us) + width_us;
        RangeInclusive::new(first_us, self.to_us).step_by(width_us as usize)
    }
}

/// One series per [`Interval`]. Buckets that were never written take no memory.
#[derive(Debug, Default)]
pub struct History<T>([VecDeque<(i64, T)>; 3]);

impl<T: Default> History<T> {
    /// Returns the bucket for `now_us`, which must not decrease, and discards expired buckets.
    pub fn current(&mut self, interval: Interval, now_us: i64) -> &mut T {
        let series = &mut self.0[interval as usize];
        let start_us = interval.start_us(now_us);
        if series.back().is_none_or(|(last_us, _)| *last_us < start_us) {
            let expired =
                series.partition_point(|(us, _)| *us <= start_us - interval.retention_us());
            series.drain(..expired);
            series.push_back((start_us, T::default()));
        }
        &mut series.back_mut().expect("just added").1
    }

    pub fn get(&self, interval: Interval, start_us: i64) -> Option<&T> {
        let series = &self.0[interval as usize];
        let index = series.binary_search_by_key(&start_us, |(us, _)| *us).ok()?;
        Some(&series[index].1)
    }
}

/// A rate, rounded to three decimals.
pub fn per_second(count: u64, period_us: i64) -> f64 {
    (count as f64 * 1e9 / period_us.max(1) as f64).round() / 1e3
}

#[derive(Clone, Copy, Debug, Default, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct MessageRates {
    pub pushed_per_second: f64,
    /// Includes redeliveries.
    pub popped_per_second: f64,
    /// Counted once per consumer group.
    pub acked_per_second: f64,
}

impl MessageRates {
    pub fn new([pushed, popped, acked]: [u64; 3], period_us: i64) -> MessageRates {
        MessageRates {
            pushed_per_second: per_second(pushed, period_us),
            popped_per_second: per_second(popped, period_us),
            acked_per_second: per_second(acked, period_us),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_is_bounded_and_covers_every_window() {
        for (interval, buckets) in Interval::ALL.into_iter().zip([300, 240, 168]) {
            let mut history = History::<u32>::default();
            let step_us = interval.width_us() / 2;
            (0..2_000).for_each(|step| *history.current(interval, step * step_us) += 1);
            assert_eq!(history.0[interval as usize].len(), buckets);
            let window = Window::new(interval, Some(i64::MIN), Some(i64::MAX), 1_999 * step_us);
            let counts = Vec::from_iter(window.starts_us().map(|us| history.get(interval, us)));
            assert_eq!(counts, vec![Some(&2); buckets]);
        }
    }
}
