//! Converts the broker's clock to that of this process. See "Expiry" in docs/reference/sessions.md.

use std::time::Duration;

use tokio::time::Instant;

#[derive(Default)]
pub(crate) struct BrokerClock {
    /// The id of the latest `connect` or `ping`, and when it was sent.
    request: Option<(u32, Instant)>,
    estimate: Option<Estimate>,
}

#[derive(Clone, Copy)]
struct Estimate {
    /// A frame that the broker sent at `clock_ms` would arrive at `arrival`, unless it was delayed.
    clock_ms: u64,
    arrival: Instant,
    shortest_round_trip: Duration,
}

impl BrokerClock {
    pub(crate) fn on_request(&mut self, id: u32, now: Instant) {
        self.request = Some((id, now));
    }

    /// Moves the estimate only as far as the round trip proves it wrong, so a late result changes nothing.
    pub(crate) fn on_result(&mut self, id: u32, clock_ms: u64, now: Instant) {
        let Some((_, sent_at)) = self.request.take_if(|request| request.0 == id) else { return };
        let previous = self.estimate.map_or(Duration::MAX, |it| it.shortest_round_trip);
        let shortest_round_trip = previous.min(now - sent_at);
        let expected = self.to_local(clock_ms).unwrap_or(now);
        let arrival = expected.max(sent_at + shortest_round_trip).min(now);
        self.estimate = Some(Estimate { clock_ms, arrival, shortest_round_trip });
    }

    /// Returns `None` if the broker has not reported its clock, or the time is out of range.
    pub(crate) fn to_local(&self, time_ms: u64) -> Option<Instant> {
        let Estimate { clock_ms, arrival, .. } = self.estimate?;
        let distance = Duration::from_millis(time_ms.abs_diff(clock_ms));
        if time_ms < clock_ms {
            arrival.checked_sub(distance)
        } else {
            arrival.checked_add(distance)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn estimate_ignores_delays_and_follows_drift() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut clock = BrokerClock::default();
        // When a ping is sent, the clock in its result, when that arrives, and when it should have.
        for (sent_ms, clock_ms, arrived_ms, expected_ms) in [
            (0, 10, 500, 500),
            (1_000, 1_010, 1_020, 1_020),
            (2_000, 2_010, 5_000, 2_020),     // A late result.
            (6_000, 7_010, 7_020, 7_020),     // A late ping.
            (9_000, 8_010, 9_020, 9_020),     // The broker's clock has lost a second.
            (10_000, 11_010, 10_020, 10_020), // It has gained two.
        ] {
            clock.on_request(1, at(sent_ms));
            clock.on_result(1, clock_ms, at(arrived_ms));
            assert_eq!(clock.to_local(clock_ms + 5), Some(at(expected_ms + 5)));
        }
    }
}
