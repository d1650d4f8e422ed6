//! The time that the handlers of the `request` workload take.

use std::time::Duration;

use clap::{Args, ValueEnum};

use super::bounded_duration;

const SLOW_CALL_INTERVAL: u64 = 50;
const SLOW_CALL_FACTOR: u32 = 250;

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Distribution {
    /// Every call takes the delay
    Constant,
    /// The delay is the mean
    Exponential,
    /// Every 50th call takes 250 times the delay, and is reported separately
    Uneven,
}

#[derive(Args, Clone, Copy)]
pub(super) struct HandlerDelay {
    /// For request and work: how long a handler waits [default: no wait]
    #[arg(long, value_parser = bounded_duration)]
    handler_delay: Option<Duration>,
    /// How the handler delay varies between calls
    #[arg(long, value_enum, default_value = "constant", requires = "handler_delay")]
    pub distribution: Distribution,
}

impl HandlerDelay {
    /// `payload` is an array that starts with the call's sequence number.
    pub(super) fn is_slow(self, payload: &str) -> bool {
        let sequence = payload.split(['[', ',']).nth(1).unwrap_or_default();
        self.distribution == Distribution::Uneven
            && sequence.parse().is_ok_and(|number: u64| number.is_multiple_of(SLOW_CALL_INTERVAL))
    }

    pub(super) fn of(self, payload: &str) -> Option<Duration> {
        let delay = self.handler_delay?;
        Some(match self.distribution {
            Distribution::Exponential => delay.mul_f64((1.0 - fastrand::f64()).ln().abs()),
            _ if self.is_slow(payload) => delay * SLOW_CALL_FACTOR,
            _ => delay,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn distributions_have_their_mean_and_tail() {
        fastrand::seed(1);
        let handler_delay = Some(Duration::from_secs(1));
        for (distribution, mean_s, share_above_2_s) in [
            (Distribution::Constant, 1.0, 0.0),
            (Distribution::Exponential, 1.0, 0.135),
            (Distribution::Uneven, 5.98, 0.02),
        ] {
            let delay = HandlerDelay { handler_delay, distribution };
            let delay_s = |number| delay.of(&format!("[{number},1]")).unwrap().as_secs_f64();
            let delays_s = Vec::from_iter((0..10_000).map(delay_s));
            assert!((delays_s.iter().sum::<f64>() / 1e4 - mean_s).abs() < 0.05);
            let long = delays_s.iter().filter(|&&delay_s| delay_s > 2.0).count();
            assert!((long as f64 / 1e4 - share_above_2_s).abs() < 0.01);
        }
    }
}
