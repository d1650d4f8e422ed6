//! Response counts and latencies per route.
//!
//! Every response is counted. Timing one costs two clock reads and two histogram updates, so a busy
//! route is sampled, and each sample is weighted by the number of requests that it represents.

use std::cell::Cell;
use std::sync::{Arc, Mutex, OnceLock};

use super::{CoreCounters, LocalCounter, LocalHistogram, lock};
use queen_types::{MonoTime, RequestTag};

/// Requests per second, route and core that are all timed before sampling starts.
const TIMED_PER_S: u32 = 200;
/// A busy route times one request in this many. It is a prime, so that samples do not follow a
/// client's pipeline depth.
const SAMPLE_WEIGHT: u8 = 17;
const ROUTES_MAX: usize = 256;
const STATUS_END: usize = 600;

/// Latencies in microseconds, with two significant digits.
#[derive(Debug)]
pub struct Latencies(pub hdrhistogram::Histogram<u64>);

impl Default for Latencies {
    fn default() -> Latencies {
        Latencies(hdrhistogram::Histogram::new_with_max(u32::MAX.into(), 2).expect("valid bounds"))
    }
}

/// The responses of one route on one core.
#[derive(Debug)]
pub struct RouteStats {
    by_status: [LocalCounter; STATUS_END],
    pub duration_us: LocalHistogram,
}

impl RouteStats {
    /// The statuses that have occurred, and their counts.
    pub fn statuses(&self) -> impl Iterator<Item = (usize, u64)> {
        let counts = self.by_status.iter().map(LocalCounter::get);
        counts.enumerate().filter(|(_, count)| *count > 0)
    }
}

/// The responses of one core.
#[derive(Debug)]
pub struct RequestStats {
    routes: [OnceLock<Box<RouteStats>>; ROUTES_MAX],
    recent: Mutex<Latencies>,
}

impl Default for RequestStats {
    fn default() -> RequestStats {
        RequestStats { routes: [const { OnceLock::new() }; ROUTES_MAX], recent: Mutex::default() }
    }
}

impl RequestStats {
    /// `None` until the route's first response.
    pub fn route(&self, route: u8) -> Option<&RouteStats> {
        self.routes[usize::from(route)].get().map(Box::as_ref)
    }

    /// Returns the latencies of all routes since the previous call.
    pub fn take_latencies(&self) -> Latencies {
        let empty = Latencies::default();
        std::mem::replace(&mut lock(&self.recent), empty)
    }
}

/// Selects the requests to time on one route.
#[derive(Debug, Default)]
struct Sampler {
    /// Requests to pass before the next one is timed.
    skip: Cell<u8>,
    /// Requests timed since `period_end` was set.
    timed: Cell<u32>,
    period_end: Cell<MonoTime>,
}

/// Records the requests of one core.
#[derive(Debug)]
pub struct RequestRecorder {
    counters: Arc<CoreCounters>,
    samplers: [Sampler; ROUTES_MAX],
    clock: fn() -> MonoTime,
}

impl RequestRecorder {
    pub fn new(counters: Arc<CoreCounters>, clock: fn() -> MonoTime) -> RequestRecorder {
        RequestRecorder { counters, samplers: std::array::from_fn(|_| Sampler::default()), clock }
    }

    /// Decides whether to time a request, and returns the tag to pass to [`Self::finish`].
    #[inline]
    pub fn begin(&self, route: u8) -> RequestTag {
        let sampler = &self.samplers[usize::from(route)];
        if let Some(skip) = sampler.skip.get().checked_sub(1) {
            sampler.skip.set(skip);
            return RequestTag::untimed(route);
        }
        let now = (self.clock)();
        if now >= sampler.period_end.get() {
            sampler.period_end.set(now.after_ms(1_000));
            sampler.timed.set(0);
        }
        sampler.timed.set(sampler.timed.get() + 1);
        let weight = if sampler.timed.get() > TIMED_PER_S { SAMPLE_WEIGHT } else { 1 };
        sampler.skip.set(weight - 1);
        RequestTag { route, weight, started_us: now.as_us() as u32 }
    }

    /// Records a response, which must start with its status line.
    #[inline]
    pub fn finish(&self, tag: RequestTag, response: &[u8]) {
        let digits = response.get("HTTP/1.1 ".len().."HTTP/1.1 200".len()).unwrap_or_default();
        let status = digits.iter().fold(0, |status, digit| 10 * status + usize::from(digit & 0xf));
        let stats = &self.counters.responses;
        let route = stats.routes[usize::from(tag.route)].get_or_init(|| {
            Box::new(RouteStats {
                by_status: std::array::from_fn(|_| LocalCounter::default()),
                duration_us: LocalHistogram::default(),
            })
        });
        route.by_status[status.min(STATUS_END - 1)].add(1);
        if status >= 400 {
            self.counters.rejected.add(1);
        }
        if tag.weight > 0 {
            let duration_us = ((self.clock)().as_us() as u32).wrapping_sub(tag.started_us).into();
            route.duration_us.record(duration_us, tag.weight.into());
            // The core never waits: it drops a sample that coincides with `take_latencies`.
            if let Ok(mut recent) = stats.recent.try_lock() {
                recent.0.saturating_record_n(duration_us, tag.weight.into());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::MetricsRegistry;

    #[test]
    fn sampling_preserves_counts_and_spares_quiet_routes() {
        let counters = Arc::clone(MetricsRegistry::new(1).core(0));
        let recorder = RequestRecorder::new(Arc::clone(&counters), || MonoTime::ZERO);
        let tags = Vec::from_iter((0..1_900).map(|_| recorder.begin(0)));
        assert_eq!(tags.iter().filter(|tag| tag.weight > 0).count(), 300);
        assert_eq!(recorder.begin(1).weight, 1);
        tags.into_iter().for_each(|tag| recorder.finish(tag, b"HTTP/1.1 429 "));
        assert!(counters.responses.route(0).unwrap().statuses().eq([(429, 1_900)]));
        assert_eq!(counters.responses.take_latencies().0.len(), 1_900);
    }
}
