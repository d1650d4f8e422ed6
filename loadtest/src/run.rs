//! The generator's event loop: starts operations on schedule, passes responses to the workload and
//! records latencies.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use crate::LoadError;
use crate::load::Load;
use crate::pool::ConnectionPool;
use crate::protocol::Protocol;
use crate::report::Report;
use crate::schedule::{Due, Schedule, nanoseconds};

/// Limits each sleep so that interrupts and the drain timeout are noticed promptly.
const SLEEP_MAX: Duration = Duration::from_millis(50);

/// The request logic of a scenario.
///
/// The first [`Self::consumers`] connections are started once and then driven by their responses.
/// Each remaining connection has [`Load::depth`] slots, which run the scheduled operations.
pub trait Workload {
    type Protocol: Protocol;

    /// Returns the number of consumer connections.
    fn consumers(&self) -> usize {
        0
    }

    /// Appends a consumer's first request to `out`.
    fn start_consumer(&mut self, connection: usize, out: &mut Vec<u8>) {
        panic!("connection {connection} is not a consumer: {out:?}");
    }

    /// Returns false for fire-and-forget requests. A slot is then free as soon as its request is
    /// written, and the operation completes with [`Step::Delivered`].
    fn expects_response(&self) -> bool {
        true
    }

    /// Appends the first request of an operation scheduled for `due_ns` to `out`.
    fn begin(&mut self, slot: Slot, due_ns: u64, out: &mut Vec<u8>);

    /// Handles a response and appends any follow-up request to `out`.
    fn on_response(
        &mut self,
        connection: usize,
        response: &ResponseOf<'_, Self>,
        out: &mut Vec<u8>,
    ) -> Step;

    /// Returns the next slot that finished with the last response, if that was a batch.
    fn next_finished(&mut self) -> Option<usize> {
        None
    }

    /// Appends a request that combines the work deferred by `begin` and `on_response`.
    fn send_batch(&mut self, _connection: usize, _out: &mut Vec<u8>) {}
}

pub type ResponseOf<'a, W> = <<W as Workload>::Protocol as Protocol>::Response<'a>;

/// Capacity for one in-flight operation on a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Slot {
    /// Zero-based and unique across connections.
    pub index: usize,
    pub connection: usize,
}

impl Slot {
    /// Assigns slots round-robin to the `scheduled` connections that follow the consumers.
    pub fn spread(index: usize, consumers: usize, scheduled: usize) -> Slot {
        let connection = consumers + index % scheduled;
        Slot { index, connection }
    }
}

/// The effect of a response. The `usize` fields are slot indexes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// No operation has completed.
    Continued,
    /// The slot's operation succeeded.
    Finished(usize),
    /// The slot is free, but its operation completes on a consumer with [`Step::Delivered`].
    Published(usize),
    /// A consumer received the message of the operation scheduled for `due_ns`.
    Delivered { due_ns: u64 },
    /// The operation failed. Its latency is not recorded.
    Rejected(usize),
    /// The response invalidates the measurement, so the run aborts.
    Fatal,
}

/// Runs `workload` to the end of its schedule. Connection errors and [`Step::Fatal`] abort the run;
/// rejected and timed-out operations are counted in the report.
pub fn run<W: Workload>(load: &Load, workload: &mut W) -> Result<Report, LoadError> {
    let consumers = workload.consumers();
    let scheduled = load.connections;
    assert!(scheduled > 0, "connections must be positive");
    assert!(load.depth > 0, "depth must be positive");
    assert!(
        workload.expects_response() || load.rate_per_s > 0.0,
        "fire-and-forget workloads require a rate"
    );
    let slots = scheduled * load.depth;
    let addresses = (0..consumers + scheduled)
        .map(|index| *load.address_overrides.get(index).unwrap_or(&load.address));
    let mut pool = ConnectionPool::connect(addresses)?;
    let mut run = Run {
        workload,
        schedule: Schedule::new(load.rate_per_s, load.warmup, load.run_length),
        started: Instant::now(),
        due: vec![Due { at_ns: 0, measured: false }; slots],
        free: (0..slots).map(|index| Slot::spread(index, consumers, scheduled)).collect(),
        consumers,
        scheduled,
        in_flight: 0,
        in_flight_measured: 0,
        last_due_ns: 0,
        last_response_ns: 0,
        idle_ns: 0,
        report: Report::default(),
    };
    for connection in 0..consumers {
        run.workload.start_consumer(connection, pool.outgoing(connection));
        pool.flush(connection)?;
    }
    run.event_loop(load, &mut pool)?;
    let mut report = run.report;
    let measured_ns = run.last_response_ns.saturating_sub(run.schedule.warmup_ns());
    report.elapsed = Duration::from_nanos(measured_ns);
    report.idle = load.spin.then_some(Duration::from_nanos(run.idle_ns));
    Ok(report)
}

struct Run<'a, W> {
    workload: &'a mut W,
    schedule: Schedule,
    started: Instant,
    /// Numbers of consumer and scheduled connections.
    consumers: usize,
    scheduled: usize,
    /// The current operation of each slot.
    due: Vec<Due>,
    free: VecDeque<Slot>,
    in_flight: u64,
    /// In-flight operations that were due after the warm-up.
    in_flight_measured: u64,
    last_due_ns: u64,
    last_response_ns: u64,
    idle_ns: u64,
    report: Report,
}

impl<W: Workload> Run<'_, W> {
    fn now_ns(&self) -> u64 {
        nanoseconds(self.started.elapsed())
    }

    fn event_loop(&mut self, load: &Load, pool: &mut ConnectionPool) -> Result<(), LoadError> {
        loop {
            load.interrupt.check()?;
            let now_ns = self.now_ns();
            while let Some(&slot) = self.free.front() {
                if !self.begin(slot, now_ns, pool.outgoing(slot.connection)) {
                    break;
                }
                self.free.pop_front();
                if !self.workload.expects_response() {
                    self.free.push_back(slot);
                }
                self.workload.send_batch(slot.connection, pool.outgoing(slot.connection));
                pool.flush(slot.connection)?;
            }
            let next_ns = self.schedule.next_ns(now_ns);
            if next_ns.is_none() && self.in_flight == 0 {
                return Ok(());
            }
            let end_ns = self.schedule.end_ns().unwrap_or(self.last_response_ns);
            if now_ns.saturating_sub(end_ns) > nanoseconds(load.drain) {
                self.record_timeouts(now_ns);
                return Ok(());
            }
            let timeout = self.timeout(load.spin, now_ns, next_ns);
            let responses = pool
                .poll::<W::Protocol>(timeout, &mut |connection, response, out| {
                    self.on_response(connection, &response, out)
                })?;
            if responses == 0 && now_ns >= self.schedule.warmup_ns() {
                self.idle_ns += self.now_ns() - now_ns;
            }
        }
    }

    /// Starts the next operation in `slot`. Returns false if none is due.
    fn begin(&mut self, slot: Slot, now_ns: u64, out: &mut Vec<u8>) -> bool {
        let Some(due) = self.schedule.take(now_ns) else {
            return false;
        };
        self.due[slot.index] = due;
        self.in_flight += 1;
        self.in_flight_measured += u64::from(due.measured);
        self.last_due_ns = due.at_ns;
        self.workload.begin(slot, due.at_ns, out);
        true
    }

    fn timeout(&self, spin: bool, now_ns: u64, next_ns: Option<u64>) -> Duration {
        if spin {
            return Duration::ZERO;
        }
        let Some(at_ns) = next_ns.filter(|_| !self.free.is_empty()) else {
            return SLEEP_MAX;
        };
        let remaining_ns = at_ns.saturating_sub(now_ns);
        Duration::from_nanos(remaining_ns).min(SLEEP_MAX)
    }

    fn reuse_slot(&mut self, index: usize, now_ns: u64, out: &mut Vec<u8>) {
        let slot = Slot::spread(index, self.consumers, self.scheduled);
        if !self.begin(slot, now_ns, out) {
            self.free.push_back(slot);
        }
    }

    fn record_completion(&mut self, due_ns: u64, now_ns: u64) {
        self.in_flight = self.in_flight.saturating_sub(1);
        if due_ns >= self.schedule.warmup_ns() {
            self.in_flight_measured = self.in_flight_measured.saturating_sub(1);
            self.report.finished += 1;
            self.report.latency.saturating_record(now_ns.saturating_sub(due_ns).max(1));
        }
    }

    /// Records a lower bound for each unfinished operation; omitting them would hide the worst
    /// latencies.
    fn record_timeouts(&mut self, now_ns: u64) {
        let waited_ns = now_ns.saturating_sub(self.last_due_ns).max(1);
        self.report.latency.saturating_record_n(waited_ns, self.in_flight_measured);
        self.report.timed_out = self.in_flight_measured;
        if !self.schedule.is_open_loop() {
            return;
        }
        while let Some(due) = self.schedule.take(now_ns) {
            if due.measured {
                self.report.latency.saturating_record((now_ns - due.at_ns).max(1));
                self.report.timed_out += 1;
            }
        }
    }

    fn on_response(
        &mut self,
        connection: usize,
        response: &ResponseOf<'_, W>,
        out: &mut Vec<u8>,
    ) -> Result<(), LoadError> {
        let now_ns = self.now_ns();
        self.last_response_ns = now_ns;
        if now_ns >= self.schedule.warmup_ns() {
            self.report.responses += 1;
        }
        match self.workload.on_response(connection, response, out) {
            Step::Continued => {}
            Step::Finished(slot) => {
                self.record_completion(self.due[slot].at_ns, now_ns);
                self.reuse_slot(slot, now_ns, out);
            }
            Step::Published(slot) => self.reuse_slot(slot, now_ns, out),
            Step::Delivered { due_ns } => self.record_completion(due_ns, now_ns),
            Step::Fatal => return Err(W::Protocol::to_error(response).into()),
            Step::Rejected(slot) => {
                self.in_flight = self.in_flight.saturating_sub(1);
                let measured = u64::from(self.due[slot].measured);
                self.in_flight_measured = self.in_flight_measured.saturating_sub(measured);
                self.report.record_rejection(W::Protocol::to_error(response));
                self.reuse_slot(slot, now_ns, out);
            }
        }
        while let Some(slot) = self.workload.next_finished() {
            self.record_completion(self.due[slot].at_ns, now_ns);
            self.reuse_slot(slot, now_ns, out);
        }
        self.workload.send_batch(connection, out);
        Ok(())
    }
}
