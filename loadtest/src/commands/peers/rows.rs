//! Defines the rows of the comparison: each workload, its equivalent on Redis and NATS, and its
//! goals.

use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use clap::ValueEnum;
use queen_loadtest::LoadError;
use queen_loadtest::interrupt::Interrupt;
use queen_loadtest::load::Load;
use queen_loadtest::report::Goal;
use queen_loadtest::report::Report;
use queen_loadtest::scenario::{self, AckMode, ExchangeOptions, InboxOptions};
use queen_loadtest::schedule::RunLength;

use super::comparison::{Spin, System};
use super::nats;
use super::redis::{self, Responders, Storage};
use crate::commands::args::TimingArgs;

/// Messages per batch push or pop.
pub(crate) const BATCH: u32 = 100;

/// Maximum requests per pop for responders that support batching.
const REQUESTS_MAX: u32 = 64;

const PUSH_CONNECTIONS: usize = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum RowName {
    RequestReply1,
    RequestReply16,
    RequestReply64,
    RequestReplyOneResponder,
    RequestReplyMultiplexed,
    RequestReplyPlain,
    Delivery,
    Store,
    Pop1,
    Pop8,
    PopAutoAck,
    Parked,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Metric {
    /// Percentiles in microseconds.
    Latency,
    /// Operations per second, multiplied by this number of messages per operation.
    Rate(u32),
    /// Bytes per consumer.
    Memory,
}

#[derive(Clone, Debug)]
pub(crate) struct Params {
    pub(crate) timing: TimingArgs,
    pub(crate) interrupt: Interrupt,
    /// Consumers in the delivery measurement.
    pub(crate) consumers: usize,
    /// Batches per push or pop measurement.
    pub(crate) batches: u64,
    /// Idle consumers in the memory measurement.
    pub(crate) waiting: usize,
}

pub(crate) type Run = dyn Fn(&Params, SocketAddr) -> Result<Report, LoadError>;

pub(crate) enum Method {
    /// Runs a workload on the shared server.
    Run(Rc<Run>),
    /// Parks consumers on a fresh server and measures its memory.
    Park,
}

/// One system's implementation of a row's workload.
pub(crate) struct Entry {
    pub(crate) system: System,
    /// Distinguishes entries of the same system, such as `RPUSH` and `XADD`. May be empty.
    pub(crate) variant: &'static str,
    pub(crate) method: Method,
    pub(crate) goals: Vec<RatioGoal>,
    pub(crate) samples: Vec<Sample>,
}

/// The result of one entry in one round.
#[derive(Clone, Debug)]
pub(crate) struct Sample {
    /// In the order of [`Metric::names`].
    pub(crate) values: Vec<f64>,
    /// The generator's idle fraction.
    pub(crate) idle_fraction: Option<f64>,
}

/// A goal for the ratio of the broker's value to a peer's.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RatioGoal {
    /// Index into [`Sample::values`].
    pub(crate) value_index: usize,
    /// The broker setting that the goal applies to.
    pub(crate) spin: Spin,
    pub(crate) goal: Goal,
}

pub(crate) struct Row {
    pub(crate) name: RowName,
    pub(crate) label: String,
    pub(crate) metric: Metric,
    /// The busy-poll settings to measure the broker with.
    pub(crate) spins: &'static [Spin],
    pub(crate) entries: Vec<Entry>,
}

const SPIN_ENABLED: &[Spin] = &[Spin::Polling, Spin::Default];
const SPIN_ALL: &[Spin] = &[Spin::Off, Spin::Polling, Spin::Default];

impl Row {
    fn new(name: RowName, label: impl Into<String>, metric: Metric, spins: &'static [Spin]) -> Row {
        Row { name, label: label.into(), metric, spins, entries: Vec::new() }
    }

    /// Adds one broker entry per busy-poll setting.
    fn broker(
        mut self,
        variant: &'static str,
        run: impl Fn(&Params, SocketAddr) -> Result<Report, LoadError> + 'static,
    ) -> Row {
        let run: Rc<Run> = Rc::new(run);
        let entry = |&spin| Entry::new(System::Broker(spin), variant, Method::Run(Rc::clone(&run)));
        self.entries.extend(self.spins.iter().map(entry));
        self
    }

    fn peer(mut self, entry: Entry) -> Row {
        self.entries.push(entry);
        self
    }
}

impl Entry {
    pub(crate) fn new(system: System, variant: &'static str, method: Method) -> Entry {
        Entry { system, variant, method, goals: Vec::new(), samples: Vec::new() }
    }

    fn run(
        system: System,
        variant: &'static str,
        run: impl Fn(&Params, SocketAddr) -> Result<Report, LoadError> + 'static,
    ) -> Entry {
        Entry::new(system, variant, Method::Run(Rc::new(run)))
    }

    /// Adds a goal for the first value, with the broker busy-polling.
    fn goal(self, goal: Goal) -> Entry {
        self.goal_for(0, Spin::Polling, goal)
    }

    pub(crate) fn goal_for(mut self, value_index: usize, spin: Spin, goal: Goal) -> Entry {
        let goal = RatioGoal { value_index, spin, goal };
        self.goals.push(goal);
        self
    }
}

impl Params {
    fn closed_loop(&self, address: SocketAddr, connections: usize) -> Load {
        Load { interrupt: self.interrupt.clone(), ..self.timing.closed_loop(address, connections) }
    }

    /// Returns a closed loop of a fixed number of batches, without warm-up.
    fn counted(&self, address: SocketAddr, connections: usize) -> Load {
        Load {
            run_length: RunLength::Operations(self.batches),
            warmup: Duration::ZERO,
            ..self.closed_loop(address, connections)
        }
    }

    fn delivery(&self, address: SocketAddr) -> Load {
        Load { interrupt: self.interrupt.clone(), ..self.timing.delivery(address, self.consumers) }
    }
}

/// Returns the rows in report order.
pub(crate) fn rows() -> Vec<Row> {
    let mut rows = request_reply();
    rows.extend([delivery(), store()]);
    rows.extend([pop(RowName::Pop1, 1), pop(RowName::Pop8, 8)]);
    rows.extend([pop_auto_ack(), parked()]);
    rows
}

fn request_reply() -> Vec<Row> {
    vec![
        by_exchange(RowName::RequestReply1, Metric::Latency, 1, 1)
            .peer(nats_request_reply(1, 1).goal(Goal::AtMost(0.5)).goal_for(
                2,
                Spin::Polling,
                Goal::AtMost(0.6),
            ))
            .peer(redis_request_reply(1, 1, 1)),
        by_exchange(RowName::RequestReply16, Metric::Rate(1), 16, 4)
            .peer(nats_request_reply(16, 4).goal(Goal::AtLeast(1.3)))
            .peer(redis_request_reply(16, 4, 1)),
        by_exchange(RowName::RequestReply64, Metric::Rate(1), 64, 16)
            .peer(nats_request_reply(64, 16))
            .peer(nats_multiplexed(64, 16).goal(Goal::AtLeast(0.75)))
            .peer(redis_request_reply(64, 16, 1).goal(Goal::AtLeast(1.5))),
        by_exchange(RowName::RequestReplyOneResponder, Metric::Rate(1), 64, 1)
            .peer(nats_request_reply(64, 1).goal(Goal::AtLeast(1.0)))
            .peer(redis_request_reply(64, 1, 1))
            .peer(redis_request_reply(64, 1, REQUESTS_MAX)),
        multiplexed(64),
        by_push_and_pop(RowName::RequestReplyPlain, 16, 4)
            .peer(redis_request_reply(16, 4, 1).goal(Goal::AtLeast(1.0))),
    ]
}

fn by_exchange(name: RowName, metric: Metric, requesters: usize, responders: usize) -> Row {
    let options = ExchangeOptions { responders, batch: REQUESTS_MAX, acked: false };
    let clients = describe_clients(requesters, responders);
    let label = format!("request/reply by exchange, {clients}");
    Row::new(name, label, metric, SPIN_ENABLED).broker("", move |params, address| {
        scenario::exchange(&params.closed_loop(address, requesters), options)
    })
}

/// One connection for all requesters and one for the responder, on both systems.
fn multiplexed(requesters: usize) -> Row {
    let name = RowName::RequestReplyMultiplexed;
    let label = format!("request/reply, {requesters} requesters, both sides multiplexed");
    Row::new(name, label, Metric::Rate(1), SPIN_ENABLED)
        .broker("", move |params, address| {
            scenario::multiplexed(&params.closed_loop(address, requesters))
        })
        .peer(nats_multiplexed(requesters, 1).goal_for(0, Spin::Default, Goal::AtLeast(1.5)))
}

fn by_push_and_pop(name: RowName, requesters: usize, responders: usize) -> Row {
    let inboxes = InboxOptions {
        responders,
        // Reuse the inbox, as the Redis and NATS requesters do.
        requests_per_inbox: u64::MAX,
        pipelined: true,
    };
    let clients = describe_clients(requesters, responders);
    let label = format!("request/reply by plain push and pop, {clients}");
    Row::new(name, label, Metric::Rate(1), SPIN_ENABLED).broker("", move |params, address| {
        scenario::inboxes(&params.closed_loop(address, requesters), inboxes)
    })
}

fn describe_clients(requesters: usize, responders: usize) -> String {
    match (requesters, responders) {
        (1, 1) => "1 requester".to_owned(),
        (_, 1) => format!("{requesters} requesters, 1 batching responder"),
        _ => format!("{requesters} requesters, {responders} responders"),
    }
}

fn nats_request_reply(requesters: usize, responders: usize) -> Entry {
    Entry::run(System::Nats, "", move |params, address| {
        nats::request_reply(&params.closed_loop(address, requesters), responders)
    })
}

/// Multiplexes all requesters on one connection, as NATS client libraries do.
fn nats_multiplexed(requesters: usize, responders: usize) -> Entry {
    Entry::run(System::Nats, "multiplexed", move |params, address| {
        let load = Load { depth: requesters, ..params.closed_loop(address, 1) };
        nats::request_reply(&load, responders)
    })
}

fn redis_request_reply(requesters: usize, connections: usize, batch: u32) -> Entry {
    let variant = if batch == 1 { "BLPOP" } else { "BLMPOP" };
    Entry::run(System::Redis, variant, move |params, address| {
        let responders = Responders { connections, batch };
        redis::request_reply(&params.closed_loop(address, requesters), responders)
    })
}

fn delivery() -> Row {
    let label = "delivery to a parked consumer";
    Row::new(RowName::Delivery, label, Metric::Latency, SPIN_ALL)
        .broker("", |params, address| {
            scenario::delivery(&params.delivery(address), params.consumers)
        })
        .peer(
            Entry::run(System::Nats, "", |params, address| {
                nats::delivery(&params.delivery(address))
            })
            .goal_for(0, Spin::Off, Goal::AtMost(1.1))
            .goal(Goal::AtMost(0.5)),
        )
        .peer(Entry::run(System::Redis, "", |params, address| {
            redis::delivery(&params.delivery(address))
        }))
}

/// Runs twice and reports the second run. The first pays for page faults, whose cost depends on the
/// machine and its history.
fn warmed(
    run: impl Fn(&Load) -> Result<Report, LoadError> + 'static,
) -> impl Fn(&Params, SocketAddr) -> Result<Report, LoadError> + 'static {
    move |params, address| {
        let load = params.counted(address, PUSH_CONNECTIONS);
        run(&load)?;
        run(&load)
    }
}

fn store() -> Row {
    const MESSAGES: usize = BATCH as usize;
    let redis_entry = |variant, storage| {
        let run = warmed(move |load| redis::push(load, MESSAGES, storage));
        Entry::run(System::Redis, variant, run)
    };
    let label = format!("push, batches of {BATCH}, {PUSH_CONNECTIONS} connections, all stored");
    Row::new(RowName::Store, label, Metric::Rate(BATCH), SPIN_ENABLED)
        .broker("", warmed(|load| scenario::store(load, MESSAGES)))
        .peer(Entry::run(System::JetStream, "", warmed(|load| nats::push(load, MESSAGES))))
        .peer(redis_entry("RPUSH", Storage::List).goal(Goal::AtLeast(0.8)))
        .peer(redis_entry("XADD", Storage::Stream))
}

fn pop(name: RowName, connections: usize) -> Row {
    let with_ack_mode = move |ack_mode| {
        move |params: &Params, address: SocketAddr| {
            scenario::pop(&params.counted(address, connections), BATCH, ack_mode)
        }
    };
    let plural = if connections == 1 { "" } else { "s" };
    let label = format!("pop {BATCH} + ack, {connections} connection{plural}");
    Row::new(name, label, Metric::Rate(BATCH), SPIN_ENABLED)
        .broker("exchange", with_ack_mode(AckMode::Exchange))
        .broker("pipelined", with_ack_mode(AckMode::Pipelined))
        .peer(Entry::run(System::JetStream, "", move |params, address| {
            nats::pop(&params.counted(address, connections), BATCH)
        }))
        .peer(
            Entry::run(System::Redis, "XREADGROUP + XACK", move |params, address| {
                let load = params.counted(address, connections);
                redis::pop(&load, BATCH, redis::AckMode::ReadAndAck)
            })
            .goal(Goal::AtLeast(2.0)),
        )
}

fn pop_auto_ack() -> Row {
    let label = format!("pop {BATCH} with `autoAck`, 1 connection");
    Row::new(RowName::PopAutoAck, label, Metric::Rate(BATCH), SPIN_ENABLED)
        .broker("", |params, address| {
            scenario::pop(&params.counted(address, 1), BATCH, AckMode::AutoAck)
        })
        .peer(
            Entry::run(System::Redis, "LPOP 100", |params, address| {
                redis::pop(&params.counted(address, 1), BATCH, redis::AckMode::Pop)
            })
            .goal(Goal::AtLeast(0.7)),
        )
}

/// Has no goal here; the `memory` subcommand checks the broker's value.
fn parked() -> Row {
    let label = "RSS of a parked consumer, connection included";
    let mut row = Row::new(RowName::Parked, label, Metric::Memory, &[Spin::Default]);
    let systems = [System::Broker(Spin::Default), System::Nats, System::Redis];
    row.entries = systems.map(|system| Entry::new(system, "", Method::Park)).into();
    row
}

impl Metric {
    pub(crate) fn of(self, report: &Report) -> Vec<f64> {
        match self {
            Metric::Latency => {
                [50.0, 90.0, 99.0, 99.9].map(|percentile| report.latency_us(percentile)).into()
            }
            Metric::Rate(messages) => vec![report.finished_per_s() * f64::from(messages)],
            Metric::Memory => Vec::new(),
        }
    }

    pub(crate) fn names(self) -> &'static [&'static str] {
        match self {
            Metric::Latency => &["p50, us", "p90, us", "p99, us", "p99.9, us"],
            Metric::Rate(1) => &["round trips/s"],
            Metric::Rate(_) => &["messages/s"],
            Metric::Memory => &["bytes"],
        }
    }

    pub(crate) fn is_rate(self) -> bool {
        matches!(self, Metric::Rate(_))
    }
}
