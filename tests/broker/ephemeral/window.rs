//! The `windowBuffer` option, which delays a long poll to collect a larger batch.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::ephemeral::UNTIL_WOKEN;
use crate::support::each_setup;
use crate::support::poll::sleep;
use crate::support::queue::numbers;
use crate::support::{Broker, Queue};

fn queue_with(broker: &Broker, name: &str, window: Value) -> Queue {
    let queue = broker.queue(name);
    queue.configure(json!({"windowBuffer": window}));
    queue
}

/// Returns the elapsed milliseconds and the result of `work`.
fn timed<T>(work: impl FnOnce() -> T) -> (u128, T) {
    let started = Instant::now();
    let outcome = work();
    (started.elapsed().as_millis(), outcome)
}

#[test]
fn window_closes_after_delay() {
    each_setup(|broker| {
        let queue = queue_with(broker, "window-closes", json!({"ms": 400, "count": 5}));
        queue.push(&numbers(0..2));
        let (took_ms, received) = timed(|| queue.pop(&format!("batch=5&{UNTIL_WOKEN}")));
        assert_eq!(received.len(), 2);
        assert!(took_ms >= 350, "{took_ms} ms");
    });
}

#[test]
fn empty_window_keeps_waiting() {
    each_setup(|broker| {
        let queue = queue_with(broker, "empty-window", json!({"ms": 100, "count": 5}));
        let mut parked = queue.park(broker.client(), "batch=5");
        sleep(Duration::from_millis(300));
        parked.assert_waiting();
        queue.push(&[json!(1)]);
        assert_eq!(parked.message().payload, 1);
    });
}

#[test]
fn full_batch_returns_immediately() {
    each_setup(|broker| {
        let queue = queue_with(broker, "full-batch", json!({"ms": 60_000, "count": 50}));
        queue.push(&numbers(0..3));
        assert_eq!(queue.pop(&format!("batch=2&{UNTIL_WOKEN}")).len(), 2);
    });
}

#[test]
fn count_only_window_ignores_time() {
    each_setup(|broker| {
        let queue = queue_with(broker, "count-only-count", json!({"count": 3}));
        queue.push(&numbers(0..2));
        let mut parked = queue.park(broker.client(), "batch=10&group=g");
        sleep(Duration::from_millis(300));
        parked.assert_waiting();
        queue.push(&[json!(2)]);
        assert_eq!(parked.messages().len(), 3);
        queue.push(&[json!(3)]);
        let (took_ms, received) = timed(|| queue.pop("wait=true&batch=10&timeout=300&group=g"));
        assert_eq!(received.len(), 1, "a timed-out pop returns a partial batch");
        assert!(took_ms >= 280, "{took_ms} ms");
    });
}

#[test]
fn time_only_window_ignores_count() {
    each_setup(|broker| {
        let queue = queue_with(broker, "time-only-time", json!({"ms": 4_000, "count": 0}));
        let mut parked = queue.park(broker.client(), "batch=100");
        let (took_ms, received) = timed(|| {
            queue.push(&[json!(0)]);
            queue.push(&numbers(1..20));
            parked.messages()
        });
        assert_eq!(received.len(), 20);
        assert!(took_ms >= 3_950, "{took_ms} ms");
    });
}

#[test]
fn zero_window_and_non_waiting_pop_do_not_delay() {
    each_setup(|broker| {
        let queue = queue_with(broker, "window-off", json!({"ms": 0, "count": 0}));
        queue.push(&[json!(1)]);
        queue.pop_one(&format!("batch=5&{UNTIL_WOKEN}"));

        let queue = queue_with(broker, "window-no-wait", json!({"ms": 60_000, "count": 9}));
        queue.push(&[json!(1)]);
        queue.pop_one("batch=5");
    });
}

#[test]
fn disconnect_during_window_costs_no_attempt() {
    each_setup(|broker| {
        let queue = queue_with(broker, "window-vanish", json!({"ms": 60_000, "count": 50}));
        queue.push(&numbers(0..2));
        let parked = queue.park(broker.client(), "batch=50&group=g");
        drop(parked);
        crate::support::eventually("the messages are requeued", || {
            let received = queue.pop("batch=50&group=g&autoAck=true");
            assert!(received.iter().all(|message| message.attempts == 1), "{received:?}");
            received.len() == 2
        });
    });
}
