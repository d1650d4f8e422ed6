//! Background ephemeral traffic for fault injection tests.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use crate::catalog::fixtures::{WAIT_TIMEOUT, assert_serves, within_timeout};
use crate::support::Broker;
use crate::support::poll::{eventually_within, step};

/// Stops the traffic thread even if the test panics.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Runs `event` while another thread pushes, pops and acks on an implicit and a declared queue.
/// Every request must succeed.
#[track_caller]
pub(crate) fn with_traffic<T>(broker: &Broker, declared: &str, event: impl FnOnce() -> T) -> T {
    let (stop, has_started) = (AtomicBool::new(false), AtomicBool::new(false));
    thread::scope(|scope| {
        let traffic = scope.spawn(|| {
            let queues = [broker.queue("traffic"), broker.queue_named(declared)];
            while !stop.load(Ordering::Relaxed) {
                for queue in &queues {
                    within_timeout("push, pop and ack", || assert_serves(queue));
                }
                has_started.store(true, Ordering::Relaxed);
                step();
            }
        });
        let outcome = {
            let _stop = StopOnDrop(&stop);
            eventually_within(WAIT_TIMEOUT, "the traffic starts", || {
                has_started.load(Ordering::Relaxed)
            });
            event()
        };
        traffic.join().expect("every request was served");
        outcome
    })
}
