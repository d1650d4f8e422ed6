//! A service that is offered more calls than its workers can finish.

use std::collections::BTreeMap;

use queen_ephemeral::types::CallKind;
use queen_types::MonoTime;

use super::clients::Clients;
use super::cluster::{Cluster, Node, Shape};

const NODE: Node = Node { broker: 0, shard: 0 };
const QUEUE: &str = "quotes";

#[derive(Clone, Copy, Debug)]
struct Setup {
    slots: u32,
    handler_ms: u64,
    is_exponential: bool,
    /// Whether a handler ends when it is cancelled.
    is_cancellable: bool,
    timeout_ms: u32,
}

/// 200 calls per second.
const SMALL_CALLS: Setup = Setup {
    slots: 4,
    handler_ms: 20,
    is_exponential: false,
    is_cancellable: true,
    timeout_ms: 1_000,
};

/// One worker, whose handlers take simulated time.
struct Load {
    clients: Clients,
    setup: Setup,
    /// By number, when each running handler ends.
    ends: BTreeMap<u32, MonoTime>,
    /// By call, when it was sent.
    sent_at: Vec<MonoTime>,
    /// The calls in the order of their start.
    started: Vec<usize>,
}

impl Load {
    fn new(setup: Setup) -> Load {
        let mut clients = Clients::new(Cluster::new(1, Shape::new(1, 1)));
        clients.serve(NODE, QUEUE, setup.slots, 0, None);
        Load { clients, setup, ends: BTreeMap::new(), sent_at: Vec::new(), started: Vec::new() }
    }

    fn capacity_per_s(&self) -> f64 {
        f64::from(self.setup.slots) * 1e3 / self.setup.handler_ms as f64
    }

    fn call(&mut self, count: usize) {
        self.sent_at.extend(vec![self.clients.cluster.now; count]);
        self.clients.call(NODE, QUEUE, CallKind::Single, self.setup.timeout_ms, count);
    }

    /// Lets a millisecond pass.
    fn step(&mut self) {
        let Setup { handler_ms, is_exponential, is_cancellable, .. } = self.setup;
        let Clients { cluster, workers, .. } = &mut self.clients;
        for (&number, running) in &workers[0].running {
            self.ends.entry(number).or_insert_with(|| {
                self.started.push(running.call);
                let uniform = cluster.random.between(1, 10_000) as f64 / 1e4;
                let factor = if is_exponential { -uniform.ln() } else { 1.0 };
                cluster.now.after_ms((handler_ms as f64 * factor).round() as u64)
            });
        }
        cluster.advance(1);
        self.clients.observe();
        let Clients { cluster, workers, .. } = &self.clients;
        let has_ended = |number: &u32, end: &mut MonoTime| {
            *end <= cluster.now || (is_cancellable && workers[0].running[number].is_cancelled)
        };
        let ended = Vec::from_iter(self.ends.extract_if(.., has_ended).map(|(number, _)| number));
        self.clients.finish(0, &ended);
    }

    /// Sends calls at random times, at this multiple of the capacity. Returns their indexes.
    fn offer(&mut self, factor: f64, ms: u64) -> std::ops::Range<usize> {
        let first = self.sent_at.len();
        let per_million = (self.capacity_per_s() * factor * 1e3) as u64;
        for _ in 0..ms {
            if self.clients.cluster.random.below(1_000_000) < per_million {
                self.call(1);
            }
            self.step();
        }
        first..self.sent_at.len()
    }

    fn finish(&mut self) {
        self.offer(0.0, u64::from(self.setup.timeout_ms) + 1);
    }

    fn latency_ms(&self, call: usize) -> u128 {
        self.clients.calls[call].outcome.as_ref().unwrap().1.since(self.sent_at[call]).as_millis()
    }

    /// Keeps `callers` calls in progress.
    fn run_closed_loop(&mut self, callers: usize, ms: u64) {
        for _ in 0..ms {
            let recent = self.clients.calls.iter().rev().take(2_000);
            self.call(callers - recent.filter(|call| call.outcome.is_none()).count());
            self.step();
        }
    }
}

#[test]
fn most_of_the_capacity_succeeds_under_overload() {
    let setups = [
        SMALL_CALLS,
        Setup { slots: 1, handler_ms: 200, timeout_ms: 2_000, ..SMALL_CALLS },
        Setup { slots: 32, handler_ms: 600, ..SMALL_CALLS },
    ];
    let variants = [(false, false), (false, true), (true, false), (true, true)];
    for (setup, (is_exponential, is_cancellable)) in
        setups.into_iter().flat_map(|setup| variants.map(|it| (setup, it)))
    {
        // A fifth of such handlers take longer than the timeout.
        if is_exponential && setup.handler_ms > 500 {
            continue;
        }
        for factor in [1.5, 3.0] {
            let mut load = Load::new(Setup { is_exponential, is_cancellable, ..setup });
            let seconds = if setup.slots == 1 { 40 } else { 8 };
            load.offer(factor, seconds * 1_000);
            let share = load.clients.count("reply") as f64 / load.capacity_per_s() / seconds as f64;
            let required = if is_exponential { 0.7 } else { 0.85 };
            assert!(
                share >= required,
                "{share} at {factor} times the capacity of {:?}",
                load.setup
            );
            assert!(load.clients.count("service_overloaded") > load.clients.count("timeout"));
            for call in load.clients.calls.iter().filter(|it| it.code() == "service_overloaded") {
                assert!(
                    call.runs.is_empty()
                        && call.outcome.as_ref().unwrap().1.after_ms(40) < call.deadline
                );
            }
        }
    }
}

#[test]
fn latency_is_normal_one_timeout_after_an_overload() {
    let mut load = Load::new(SMALL_CALLS);
    load.offer(3.0, 5_000);
    load.offer(0.7, 1_000);
    let later = load.offer(0.7, 2_000);
    load.finish();
    for call in later {
        assert!(
            load.clients.calls[call].code() == "reply" && load.latency_ms(call) < 150,
            "{call}"
        );
    }
}

#[test]
fn burst_that_can_finish_in_time_does_so_in_order() {
    let mut load = Load::new(SMALL_CALLS);
    load.call(188);
    load.finish();
    assert_eq!(load.clients.count("reply"), 188);
    assert!(load.started.is_sorted());
}

#[test]
fn very_slow_call_causes_no_shedding() {
    let mut load = Load::new(Setup { handler_ms: 3_000, is_cancellable: false, ..SMALL_CALLS });
    load.call(1);
    load.step();
    load.setup.handler_ms = 20;
    load.run_closed_loop(40, 4_000);
    load.finish();
    assert_eq!(load.clients.count("reply"), load.sent_at.len() - 1);
    assert!(load.started.is_sorted());
}

#[test]
fn callers_that_wait_for_their_replies_are_served_in_order_again_after_a_pause() {
    let mut load = Load::new(Setup { handler_ms: 1_500, is_cancellable: false, ..SMALL_CALLS });
    load.run_closed_loop(40, 1_400);
    load.setup.handler_ms = 20;
    load.run_closed_loop(40, 2_000);
    let shed = load.clients.count("service_overloaded");
    load.started.clear();
    load.run_closed_loop(40, 3_000);
    assert!(shed > 0 && load.clients.count("service_overloaded") == shed);
    assert!(load.started.is_sorted());
}
