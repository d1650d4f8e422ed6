//! A table of workloads for one service: overload, bursts, uneven handlers and bad workers.
//!
//! The rules for ranking, limiting and shedding interact, so each workload runs against all of them.
//! Pass `--nocapture` to see the measured values.

use std::collections::VecDeque;
use std::ops::Range;

use queen_ephemeral::types::{Body, CallKind, Outcome};
use queen_types::MonoTime;

use super::clients::{CallRecord, Clients, member_of};
use super::cluster::{Cluster, Node, Shape};

const NODE: Node = Node { broker: 0, shard: 0 };
const QUEUE: &str = "quotes";

/// What the handlers of a worker share.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Resource {
    Nothing,
    /// This many handlers make progress, in the order of their start.
    Pool(usize),
    /// Threads on one CPU.
    Cpu,
    /// Handlers block an event loop, which reads calls and writes replies only between batches.
    EventLoop,
}

#[derive(Clone, Debug)]
struct Worker {
    slots: u32,
    handler_ms: u64,
    is_exponential: bool,
    /// Whether a handler ends when it is cancelled.
    is_cancellable: bool,
    resource: Resource,
    /// During these seconds, `failing_percent` of the handlers fail at once with `error_code`.
    failing: Range<u64>,
    failing_percent: u64,
    error_code: &'static str,
    /// During these seconds, no handler makes progress.
    hung: Range<u64>,
}

const ALWAYS: Range<u64> = 0..u64::MAX;

/// Has the default slots of the libraries.
fn worker(handler_ms: u64) -> Worker {
    Worker {
        slots: 64,
        handler_ms,
        is_exponential: false,
        is_cancellable: true,
        resource: Resource::Nothing,
        failing: 0..0,
        failing_percent: 100,
        error_code: "",
        hung: 0..0,
    }
}

fn with_slots(slots: u32, handler_ms: u64) -> Worker {
    Worker { slots, ..worker(handler_ms) }
}

#[derive(Clone, Copy, Debug)]
enum Arrivals {
    /// At random times.
    PerSecond(u64),
    Burst(usize),
    /// Keeps this many calls in progress.
    ClosedLoop(usize),
}

#[derive(Clone, Debug)]
struct Caller {
    arrivals: Arrivals,
    seconds: Range<u64>,
    timeout_ms: u32,
    /// It cancels a call after this time, of which the broker knows nothing.
    gives_up_ms: Option<u64>,
    /// Replaces the worker's time for its calls.
    handler_ms: Option<u64>,
}

fn caller(arrivals: Arrivals, timeout_ms: u32) -> Caller {
    Caller { arrivals, seconds: ALWAYS, timeout_ms, gives_up_ms: None, handler_ms: None }
}

fn steady(per_s: u64, timeout_ms: u32) -> Caller {
    caller(Arrivals::PerSecond(per_s), timeout_ms)
}

fn burst(count: usize, at_s: u64, timeout_ms: u32) -> Caller {
    Caller { seconds: at_s..at_s + 1, ..caller(Arrivals::Burst(count), timeout_ms) }
}

/// Applies to the calls that were sent from the second `from_s` on.
#[derive(Clone, Copy, Debug)]
enum Requirement {
    /// At least this share of `capacity_per_s` gets a reply.
    Goodput {
        capacity_per_s: f64,
        min: f64,
    },
    /// At most this share of a caller's calls gets no reply.
    Failures {
        caller: usize,
        from_s: u64,
        max: f64,
    },
    /// The first worker gets at least this share of the calls.
    Share {
        from_s: u64,
        min: f64,
    },
    Latency {
        from_s: u64,
        max_ms: u64,
    },
    InOrder {
        from_s: u64,
    },
    /// More calls are shed than time out.
    Sheds,
}

use Requirement::*;

const NO_LOSS: Requirement = Failures { caller: 0, from_s: 0, max: 0.0 };

#[derive(Debug)]
struct Workload {
    name: String,
    seconds: u64,
    workers: Vec<Worker>,
    callers: Vec<Caller>,
    requirements: Vec<Requirement>,
}

fn row(
    name: impl Into<String>,
    seconds: u64,
    workers: &[Worker],
    callers: &[Caller],
    requirements: &[Requirement],
) -> Workload {
    let (workers, callers) = (workers.to_vec(), callers.to_vec());
    Workload { name: name.into(), seconds, workers, callers, requirements: requirements.to_vec() }
}

/// `bad` copies of `first`, followed by `others`, to make ten workers.
fn ten(bad: usize, first: Worker, others: &Worker) -> Vec<Worker> {
    [vec![first; bad], vec![others.clone(); 10 - bad]].concat()
}

fn bad_workers() -> Vec<Workload> {
    let broken = |worker: &Worker| Worker { failing: ALWAYS, ..worker.clone() };
    let few = [Failures { caller: 0, from_s: 0, max: 0.02 }];
    let (usual, single) = (&worker(200), &with_slots(1, 200));
    let mut rows = Vec::new();
    for (worker, per_s) in [(usual, 200), (usual, 20), (single, 20), (single, 40)] {
        let name = format!("{} slots, {per_s} calls/s", worker.slots);
        let calls = &[steady(per_s, 5_000)];
        let recovering = Worker { failing: 0..20, ..worker.clone() };
        rows.extend([
            row(format!("one broken, {name}"), 30, &ten(1, broken(worker), worker), calls, &few),
            row(
                format!("one recovers, {name}"),
                45,
                &ten(1, recovering, worker),
                calls,
                &[Share { from_s: 35, min: 0.07 }],
            ),
        ]);
    }
    let calls = &[steady(200, 5_000)];
    let flaky = Worker { failing_percent: 50, ..broken(usual) };
    let refusing = Worker { error_code: "not_found", ..broken(usual) };
    let hung = Worker { hung: ALWAYS, ..usual.clone() };
    let small = &with_slots(4, 200);
    rows.extend([
        row("seven broken", 30, &ten(7, broken(usual), usual), calls, &few),
        row("one fails half of its calls", 30, &ten(1, flaky, usual), calls, &few),
        row("one hangs", 30, &ten(1, hung, usual), &[steady(20, 1_000)], &few),
        row(
            "one broken, in a burst",
            1,
            &ten(1, broken(small), small),
            &[burst(2_000, 0, 60_000)],
            &few,
        ),
        row(
            "application errors",
            10,
            &ten(1, refusing, usual),
            calls,
            &[Share { from_s: 5, min: 0.1 }],
        ),
    ]);
    let recovering_at = |s| Worker { failing: 2..s, resource: Resource::Cpu, ..worker(10) };
    let in_turn = &[recovering_at(12), recovering_at(13), recovering_at(13)];
    let served =
        [Failures { caller: 0, from_s: 15, max: 0.0 }, Latency { from_s: 15, max_ms: 300 }];
    rows.push(row("all fail, and recover in turn", 20, in_turn, &[steady(110, 5_000)], &served));
    for (count, slots, handler_ms) in [(10, 1, 200), (2, 16, 200), (2, 1, 5)] {
        let name = format!("{count} workers with {slots} slots");
        let worker = &with_slots(slots, handler_ms);
        let (capacity, seconds) = (count * slots as usize, 3 + handler_ms / 20);
        let capacity_per_s = capacity as f64 * 1e3 / handler_ms as f64;
        let calls = &[caller(Arrivals::ClosedLoop(4 * capacity + 40), 5_000)];
        for failing_percent in [10, 50, 90] {
            let workers = &vec![Worker { failing_percent, ..broken(worker) }; count];
            let name = format!("{failing_percent}% bad input, {name}");
            rows.push(row(name, seconds, workers, calls, &[Goodput { capacity_per_s, min: 0.95 }]));
        }
        let workers = &vec![Worker { failing: 2..12, ..worker.clone() }; count];
        let calls = &[steady((0.8 * capacity_per_s) as u64, 1_000)];
        rows.push(row(
            format!("all fail, {name}"),
            15,
            workers,
            calls,
            &[Failures { caller: 0, from_s: 12, max: 0.0 }],
        ));
    }
    rows
}

fn overloads() -> Vec<Workload> {
    let mut rows = Vec::new();
    for (slots, handler_ms, timeout_ms, seconds) in
        [(4, 20, 1_000, 8), (4, 100, 1_000, 20), (1, 200, 2_000, 40), (32, 600, 1_000, 12)]
    {
        let capacity_per_s = f64::from(slots) * 1e3 / handler_ms as f64;
        for (is_exponential, is_cancellable) in
            [(false, false), (false, true), (true, false), (true, true)]
        {
            // A fifth of such handlers take longer than the timeout.
            if is_exponential && handler_ms > 500 {
                continue;
            }
            let workers =
                &[Worker { is_exponential, is_cancellable, ..with_slots(slots, handler_ms) }];
            let goodput = Goodput { capacity_per_s, min: if is_exponential { 0.7 } else { 0.85 } };
            for factor in [1.5, 3.0] {
                let name = format!(
                    "{factor} times {slots} slots of {handler_ms} ms, exponential: {is_exponential}, cancellable: {is_cancellable}"
                );
                let timed = steady((factor * capacity_per_s) as u64, timeout_ms);
                let cancelling = Caller {
                    timeout_ms: 5_000,
                    gives_up_ms: Some(timeout_ms.into()),
                    ..timed.clone()
                };
                rows.push(row(&name, seconds, workers, &[timed], &[goodput, Sheds]));
                rows.push(row(
                    name + ", callers cancel",
                    seconds,
                    workers,
                    &[cancelling],
                    &[goodput],
                ));
            }
        }
    }
    let after = [
        Caller { seconds: 0..5, ..steady(600, 1_000) },
        Caller { seconds: 5..8, ..steady(140, 1_000) },
    ];
    let normal = [Failures { caller: 1, from_s: 6, max: 0.0 }, Latency { from_s: 6, max_ms: 150 }];
    rows.push(row("after an overload", 8, &[with_slots(4, 20)], &after, &normal));
    rows
}

fn excess_slots() -> Vec<Workload> {
    let pooled = Worker { resource: Resource::Pool(4), ..worker(100) };
    let threads = Worker { resource: Resource::Cpu, is_cancellable: false, ..worker(30) };
    let blocking = Worker { resource: Resource::EventLoop, ..threads.clone() };
    let uneven = Worker { is_exponential: true, ..pooled.clone() };
    let mut rows = Vec::new();
    for (worker, capacity_per_s) in
        [(&pooled, 40.0), (&uneven, 40.0), (&threads, 33.3), (&blocking, 33.3)]
    {
        let name = format!("{:?}, exponential: {}", worker.resource, worker.is_exponential);
        let (workers, goodput) =
            (std::slice::from_ref(worker), &[Goodput { capacity_per_s, min: 0.8 }]);
        let timed = steady(2 * capacity_per_s as u64, 1_000);
        let cancelling = Caller { timeout_ms: 5_000, gives_up_ms: Some(1_000), ..timed.clone() };
        // Calls that end together wait for long between the batches.
        let (slight, most) =
            (steady((1.2 * capacity_per_s) as u64, 1_000), Goodput { capacity_per_s, min: 0.6 });
        let light = Caller { seconds: 0..1, ..steady(5, 1_000) };
        let step = Caller { seconds: 1..40, ..caller(Arrivals::ClosedLoop(100), 1_000) };
        rows.extend([
            row(
                format!("twice the capacity, {name}"),
                40,
                workers,
                std::slice::from_ref(&timed),
                goodput,
            ),
            row(format!("callers cancel, {name}"), 40, workers, &[cancelling], goodput),
            row(
                format!("patient bystander, {name}"),
                40,
                workers,
                &[timed, steady(1, 30_000)],
                goodput,
            ),
            row(format!("slight overload, {name}"), 40, workers, &[slight], &[most]),
            row(format!("sudden load, {name}"), 40, workers, &[light, step], goodput),
        ]);
    }
    let goodput = [Goodput { capacity_per_s: 120.0, min: 0.8 }];
    rows.push(row("three workers", 30, &vec![pooled; 3], &[steady(240, 1_000)], &goodput));
    rows
}

/// Calls are late for reasons that a limit cannot remove.
fn false_alarms() -> Vec<Workload> {
    let pooled = Worker { resource: Resource::Pool(4), ..worker(100) };
    let mut rows = Vec::new();
    let recovered = &[Failures { caller: 0, from_s: 17, max: 0.0 }];
    for (worker, per_s) in [(pooled, 30), (worker(100), 400), (worker(600), 70), (worker(800), 50)]
    {
        let name = format!("outage, {:?} with {} ms", worker.resource, worker.handler_ms);
        let cached = Caller { handler_ms: Some(1), seconds: 2..25, ..steady(2, 1_000) };
        rows.push(row(
            name,
            25,
            &[Worker { hung: 5..15, ..worker }],
            &[steady(per_s, 1_000), cached],
            recovered,
        ));
    }
    // A dependency becomes slow for all calls alike. A quarter of them time out, with or without a limit.
    let slowed =
        |ms, per_s| Caller { handler_ms: Some(ms), seconds: 3..40, ..steady(per_s, 1_000) };
    let before = Caller { seconds: 0..3, ..steady(60, 1_000) };
    for ms in [550, 750, 900] {
        let callers = &[slowed(ms, 40), slowed(1_200, 14), before.clone()];
        let requirements = [
            Failures { caller: 0, from_s: 0, max: 0.1 },
            Failures { caller: 0, from_s: 20, max: 0.01 },
        ];
        rows.push(row(
            format!("handlers slow down to {ms} ms"),
            40,
            &[worker(100)],
            callers,
            &requirements,
        ));
    }
    let slow = Caller { handler_ms: Some(3_000), ..steady(100, 120) };
    let hedging = Caller { gives_up_ms: Some(150), ..steady(100, 5_000) };
    let exponential = Worker { is_exponential: true, ..worker(100) };
    let (patient, bursts) = (steady(200, 1_000), [burst(10, 0, 3_000), burst(40, 5, 3_000)]);
    rows.extend([
        row(
            "impatient caller",
            10,
            &[worker(100)],
            &[patient.clone(), steady(300, 50)],
            &[NO_LOSS],
        ),
        row("impatient caller with slow calls", 10, &[worker(100)], &[patient, slow], &[NO_LOSS]),
        row(
            "impatient caller, uneven handlers",
            10,
            &[exponential],
            &[steady(200, 5_000), hedging],
            &[NO_LOSS],
        ),
        row(
            "impatient caller, rare bursts",
            8,
            &[worker(2_000)],
            &[bursts[1].clone(), bursts[0].clone(), steady(20, 500)],
            &[NO_LOSS],
        ),
    ]);
    rows
}

fn bursts() -> Vec<Workload> {
    let workers = &[Worker { is_cancellable: false, ..with_slots(4, 20) }];
    let waiting = caller(Arrivals::ClosedLoop(40), 1_000);
    let very_slow = Caller { handler_ms: Some(3_000), ..burst(1, 0, 1_000) };
    let paused = &[Worker { hung: 0..2, ..workers[0].clone() }];
    let neither = [NO_LOSS, Failures { caller: 1, from_s: 0, max: 0.0 }];
    let in_order = &[NO_LOSS, InOrder { from_s: 0 }];
    vec![
        row("burst that can finish in time", 1, workers, &[burst(188, 0, 1_000)], in_order),
        row(
            "one very slow call",
            4,
            workers,
            &[very_slow, waiting.clone()],
            &[neither[1], in_order[1]],
        ),
        row(
            "closed loop after a pause",
            7,
            paused,
            &[waiting],
            &[Failures { caller: 0, from_s: 4, max: 0.0 }, InOrder { from_s: 4 }],
        ),
        row(
            "patient burst",
            20,
            &[with_slots(8, 50)],
            &[steady(20, 1_000), burst(2_000, 1, 60_000)],
            &neither,
        ),
    ]
}

struct Handler {
    number: u32,
    remaining_ms: f64,
}

/// The state of a simulated worker.
#[derive(Default)]
struct Process {
    /// In the order of their start.
    handlers: Vec<Handler>,
    last_number: u32,
}

struct Sent {
    caller: usize,
    at: MonoTime,
}

struct Run<'a> {
    workload: &'a Workload,
    clients: Clients,
    start: MonoTime,
    processes: Vec<Process>,
    /// By call.
    sent: Vec<Sent>,
    /// By caller, the calls that may have no outcome yet.
    open: Vec<VecDeque<usize>>,
    /// The calls in the order of their start.
    started: Vec<usize>,
}

impl Run<'_> {
    /// Sends the calls of a workload, and waits for their outcomes.
    fn complete(workload: &Workload) -> Run<'_> {
        let mut clients = Clients::new(Cluster::new(1, Shape::new(1, 1)));
        for worker in &workload.workers {
            clients.serve(NODE, QUEUE, worker.slots, 0, None);
        }
        let mut run = Run {
            workload,
            start: clients.cluster.now,
            clients,
            processes: Vec::from_iter(workload.workers.iter().map(|_| Process::default())),
            sent: Vec::new(),
            open: vec![VecDeque::new(); workload.callers.len()],
            started: Vec::new(),
        };
        for ms in 0.. {
            if ms >= workload.seconds * 1_000 && run.open.iter().all(VecDeque::is_empty) {
                break;
            }
            (0..workload.callers.len()).for_each(|caller| run.step_caller(caller, ms));
            (0..workload.workers.len()).for_each(|worker| run.start_handlers(worker, ms));
            run.clients.cluster.advance(1);
            run.clients.observe();
            (0..workload.workers.len()).for_each(|worker| run.run_handlers(worker, ms));
        }
        run
    }

    fn step_caller(&mut self, index: usize, ms: u64) {
        let Caller { arrivals, ref seconds, timeout_ms, gives_up_ms, .. } =
            self.workload.callers[index];
        let (open, now) = (&mut self.open[index], self.clients.cluster.now);
        while let Some(&call) = open.front() {
            let is_open = self.clients.calls[call].outcome.is_none();
            if is_open && gives_up_ms.is_none_or(|ms| now < self.sent[call].at.after_ms(ms)) {
                break;
            } else if is_open {
                self.clients.cancel(call);
            }
            open.pop_front();
        }
        let count = match arrivals {
            _ if !seconds.contains(&(ms / 1_000)) || ms >= self.workload.seconds * 1_000 => return,
            Arrivals::PerSecond(rate) => (self.clients.cluster.random.below(1_000) < rate).into(),
            Arrivals::Burst(count) => count * usize::from(ms.is_multiple_of(1_000)),
            Arrivals::ClosedLoop(count) => {
                open.retain(|&call| self.clients.calls[call].outcome.is_none());
                count - open.len()
            }
        };
        if count > 0 {
            open.extend(self.sent.len()..self.sent.len() + count);
            self.sent.extend((0..count).map(|_| Sent { caller: index, at: now }));
            self.clients.call(NODE, QUEUE, CallKind::Single, timeout_ms, count);
        }
    }

    /// Failures take no time, so the calls that replace them start in the same step.
    fn start_handlers(&mut self, index: usize, ms: u64) {
        let worker = &self.workload.workers[index];
        if worker.resource == Resource::EventLoop && !self.processes[index].handlers.is_empty() {
            return;
        }
        loop {
            let (process, clients) = (&mut self.processes[index], &mut self.clients);
            let mut new = clients.workers[index].running.range(process.last_number + 1..);
            let Some((&number, running)) = new.next() else {
                return;
            };
            process.last_number = number;
            self.started.push(running.call);
            let random = &mut clients.cluster.random;
            if worker.failing.contains(&(ms / 1_000)) && random.chance(worker.failing_percent) {
                let body = Body::json(running.call.to_string());
                let error = Some(Outcome::Error { code: worker.error_code.into(), body });
                clients.workers[index].running.remove(&number);
                clients.cluster.with(NODE, |messaging, now| {
                    messaging.answer(now, member_of(index), number, error)
                });
                clients.observe();
                continue;
            }
            let caller = &self.workload.callers[self.sent[running.call].caller];
            let uniform = random.between(1, 10_000) as f64 / 1e4;
            let factor = if worker.is_exponential { -uniform.ln() } else { 1.0 };
            let remaining_ms = caller.handler_ms.unwrap_or(worker.handler_ms) as f64 * factor;
            process.handlers.push(Handler { number, remaining_ms });
        }
    }

    /// Lets the handlers of a worker run for a millisecond.
    fn run_handlers(&mut self, index: usize, ms: u64) {
        let Worker { resource, is_cancellable, ref hung, .. } = self.workload.workers[index];
        let handlers = &mut self.processes[index].handlers;
        let (count, progress_ms) = match resource {
            _ if hung.contains(&(ms / 1_000)) => (0, 0.0),
            Resource::Nothing => (handlers.len(), 1.0),
            Resource::Pool(size) => (size, 1.0),
            // The handlers of a batch have the same length, so they end together.
            Resource::Cpu | Resource::EventLoop => (handlers.len(), 1.0 / handlers.len() as f64),
        };
        handlers.iter_mut().take(count).for_each(|handler| handler.remaining_ms -= progress_ms);
        let running = &self.clients.workers[index].running;
        let has_ended = |handler: &mut Handler| {
            handler.remaining_ms <= 0.0 || (is_cancellable && running[&handler.number].is_cancelled)
        };
        let ended =
            Vec::from_iter(handlers.extract_if(.., has_ended).map(|handler| handler.number));
        if !ended.is_empty() {
            self.clients.finish(index, &ended);
        }
    }

    fn calls_from(&self, second: u64) -> impl Iterator<Item = (&Sent, &CallRecord)> {
        let from = self.start.after_ms(second * 1_000);
        self.sent.iter().zip(&self.clients.calls).filter(move |(sent, _)| sent.at >= from)
    }

    /// Returns the measured value, and whether it meets the requirement.
    fn measure(&self, requirement: Requirement) -> (f64, bool) {
        fn share(values: impl Iterator<Item = bool>) -> f64 {
            let values = Vec::from_iter(values);
            values.iter().filter(|&&value| value).count() as f64 / values.len() as f64
        }
        let ended_at = |call: &CallRecord| call.outcome.as_ref().unwrap().1;
        match requirement {
            Goodput { capacity_per_s, min } => {
                let end = self.start.after_ms(self.workload.seconds * 1_000);
                let replies = self
                    .clients
                    .calls
                    .iter()
                    .filter(|it| it.code() == "reply" && ended_at(it) <= end);
                let value = replies.count() as f64 / capacity_per_s / self.workload.seconds as f64;
                (value, value >= min)
            }
            Failures { caller, from_s, max } => {
                let calls = self.calls_from(from_s).filter(|(sent, _)| sent.caller == caller);
                let value = share(calls.map(|(_, call)| call.code() != "reply"));
                (value, value <= max)
            }
            Share { from_s, min } => {
                let value = share(self.calls_from(from_s).map(|(_, call)| call.runs == [Some(0)]));
                (value, value >= min)
            }
            Latency { from_s, max_ms } => {
                let times =
                    self.calls_from(from_s).map(|(sent, call)| ended_at(call).since(sent.at));
                let value = times.max().unwrap().as_millis();
                (value as f64, value <= max_ms.into())
            }
            InOrder { from_s } => {
                let first = self.sent.len() - self.calls_from(from_s).count();
                let is_sorted = self.started.iter().filter(|&&call| call >= first).is_sorted();
                (u8::from(is_sorted).into(), is_sorted)
            }
            Sheds => {
                let shed = self.clients.count("service_overloaded");
                (shed as f64, shed > self.clients.count("timeout"))
            }
        }
    }
}

fn check(workloads: &[Workload]) {
    let mut misses = Vec::new();
    for workload in workloads {
        let run = Run::complete(workload);
        for call in run.clients.calls.iter().filter(|call| call.code() == "service_overloaded") {
            assert!(call.runs.is_empty() && call.outcome.as_ref().unwrap().1 < call.deadline);
        }
        for &requirement in &workload.requirements {
            let (value, is_met) = run.measure(requirement);
            let line = format!("{}: {value:.3} for {requirement:?}", workload.name);
            eprintln!("{line}");
            misses.extend((!is_met).then_some(line));
        }
    }
    assert!(misses.is_empty(), "{misses:#?}");
}

#[test]
fn calls_avoid_bad_workers() {
    check(&bad_workers());
}

#[test]
fn most_of_the_capacity_succeeds_under_overload() {
    check(&overloads());
}

#[test]
fn worker_with_too_many_slots_is_limited() {
    check(&excess_slots());
}

#[test]
fn outages_and_impatient_callers_cost_no_capacity() {
    check(&false_alarms());
}

#[test]
fn bursts_lose_no_calls() {
    check(&bursts());
}
