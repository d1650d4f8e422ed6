//! The `compare` subcommand: measures the broker against a baseline on the same core. The baseline
//! is the null responder, or with `--runtimes` the broker on epoll. Ratios are computed within each
//! round, and the median is reported.

mod tls;

use std::env;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

use queen_loadtest::load::Load;
use queen_loadtest::report::Column::{Left, Right};
use queen_loadtest::report::{self, Goal, Report, Table, median, percent};
use queen_loadtest::scenario::{self, BaselineKind, CycleAck};
use queen_loadtest::server::{Cpus, Server};
use queen_loadtest::{LoadError, build};

use super::args::{CommonArgs, TimingArgs};

const PERCENTILES: [f64; 3] = [50.0, 99.0, 99.9];

/// Single-message push throughput relative to the null responder.
const PUSH_GOAL: Goal = Goal::AtLeast(0.85);

#[derive(clap::Args)]
pub(crate) struct Options {
    #[command(flatten)]
    common: CommonArgs,
    #[command(flatten)]
    timing: TimingArgs,
    /// Instead, compare the broker on io_uring and on glommio with the broker on epoll.
    #[arg(long, conflicts_with_all = ["io", "tls"])]
    runtimes: bool,
    /// Instead, compare pushes with and without TLS, on one connection. Needs openssl.
    #[arg(long, conflicts_with_all = ["connections", "parked", "payload_bytes"])]
    tls: bool,
    /// I/O driver of both servers: auto, uring or epoll.
    #[arg(long, default_value = "auto")]
    io: String,
    /// Connection counts for the throughput measurements.
    #[arg(long, value_delimiter = ',', default_value = "1,16,64,256")]
    connections: Vec<usize>,
    /// Long polls in the delivery measurement, one per queue.
    #[arg(long, default_value_t = 64)]
    parked: usize,
    /// Do not fail on missed goals (for smoke runs).
    #[arg(long)]
    no_verdict: bool,
}

pub(crate) fn run(options: &Options) -> Result<Vec<String>, LoadError> {
    let cpus = options.common.cpus()?;
    let feature = options.runtimes.then_some("queen-broker/glommio");
    let program = build::broker(options.common.broker.as_deref(), feature)?;
    report::print(&format!(
        "Servers on CPU {}, generator on CPU {}; medians of {} rounds.\n\n",
        cpus.server, cpus.load, options.common.rounds
    ))?;
    if options.tls {
        tls::compare(options, &program, cpus)?;
        return Ok(Vec::new());
    }
    if options.runtimes {
        compare_runtimes(options, &program, cpus)?;
        return Ok(Vec::new());
    }
    let mut null_responder = Command::new(env::current_exe()?);
    let servers = Servers {
        title: format!("Broker and null responder with `QUEEN_IO={}`", options.io),
        broker: Server::start(&mut Command::new(program), &options.io, cpus)?,
        baseline: Server::start(null_responder.arg("null-responder"), &options.io, cpus)?,
        baseline_is_broker: false,
    };
    let lines = compare(options, &servers)?;
    if options.no_verdict {
        return Ok(Vec::new());
    }
    Ok(missed_goals(&lines))
}

fn compare_runtimes(options: &Options, program: &Path, cpus: Cpus) -> Result<(), LoadError> {
    let spin_us = env::var("QUEEN_SPIN_US").unwrap_or_else(|_| "50".to_owned());
    let start = |io| Server::one_shard(program, io, cpus, &[("QUEEN_SPIN_US", spin_us.clone())]);
    for io in ["uring", "glommio"] {
        let broker = match start(io) {
            Ok(broker) => broker,
            Err(error) => {
                eprintln!("skipping unavailable runtime {io}: {error}");
                continue;
            }
        };
        let servers = Servers {
            title: format!("Broker on {io}, baseline on epoll, `QUEEN_SPIN_US={spin_us}`"),
            broker,
            baseline: start("epoll")?,
            baseline_is_broker: true,
        };
        compare(options, &servers)?;
    }
    Ok(())
}

/// Prints the throughput and delivery tables, and returns the rows of the first.
fn compare(options: &Options, servers: &Servers) -> Result<Vec<Throughput>, LoadError> {
    servers.broker.suspend()?;
    servers.baseline.suspend()?;
    let lines = throughput(options, servers)?;
    report::print(&format!(
        "{}, {}-byte payloads.\n\n{}\n{}\n",
        servers.title,
        options.timing.payload_bytes,
        table(&lines),
        delivery(options, servers)?
    ))?;
    Ok(lines)
}

/// Each server is suspended except while it is measured.
struct Servers {
    title: String,
    broker: Server,
    baseline: Server,
    /// Otherwise it is the null responder, to which the goals refer.
    baseline_is_broker: bool,
}

impl Servers {
    /// Measures both servers, alternating the order between rounds to cancel drift. The null
    /// responder runs `null_scenario` instead of `scenario`.
    fn round(
        &self,
        round: u32,
        load: impl Fn(SocketAddr) -> Load,
        scenario: impl Fn(&Load) -> Result<Report, LoadError>,
        null_scenario: BaselineKind,
    ) -> Result<Round, LoadError> {
        let broker = || self.broker.measure(|address| scenario(&load(address)));
        let baseline = || {
            self.baseline.measure(|address| {
                if self.baseline_is_broker {
                    return scenario(&load(address));
                }
                scenario::baseline(&load(address), null_scenario)
            })
        };
        if round.is_multiple_of(2) {
            Ok(Round { baseline: baseline()?, broker: broker()? })
        } else {
            Ok(Round { broker: broker()?, baseline: baseline()? })
        }
    }
}

struct Round {
    baseline: Report,
    broker: Report,
}

struct Throughput {
    operation: &'static str,
    connections: usize,
    goal: Option<Goal>,
    /// Requests per second.
    baseline: f64,
    broker: f64,
    ratio: f64,
    /// The generator's idle fraction.
    baseline_idle: f64,
    broker_idle: f64,
}

fn throughput(options: &Options, servers: &Servers) -> Result<Vec<Throughput>, LoadError> {
    let pushes: ScenarioPair = (|load| scenario::push(load, 1), BaselineKind::Push);
    let cycles: ScenarioPair = (|load| scenario::cycle(load, CycleAck::Ack), BaselineKind::Cycle);
    let push_goal = (!servers.baseline_is_broker).then_some(PUSH_GOAL);
    let mut rows = Vec::new();
    for (operation, goal, run_broker) in
        [("push", push_goal, pushes), ("push, pop, ack", None, cycles)]
    {
        for &connections in &options.connections {
            rows.push((operation, goal, run_broker, connections, Vec::new()));
        }
    }
    for round in 0..options.common.rounds {
        for (operation, _, (run_broker, baseline_kind), connections, measured) in &mut rows {
            eprintln!("round {round}: {operation}, {connections} connections");
            let load = |address| options.timing.closed_loop(address, *connections);
            measured.push(servers.round(round, load, *run_broker, *baseline_kind)?);
        }
    }
    let lines = rows.iter().map(|(operation, goal, _, connections, measured)| {
        let medians_of = |metric: fn(&Report) -> f64| medians(measured, metric);
        let (baseline, broker, ratio) = medians_of(Report::responses_per_s);
        let (baseline_idle, broker_idle, _) =
            medians_of(|report| report.idle_fraction().unwrap_or(0.0));
        Throughput {
            operation,
            connections: *connections,
            goal: *goal,
            baseline,
            broker,
            ratio,
            baseline_idle,
            broker_idle,
        }
    });
    Ok(lines.collect())
}

fn table(lines: &[Throughput]) -> String {
    let mut table = Table::new([
        Left("Operation"),
        Right("Connections"),
        Right("Baseline, requests/s"),
        Right("Broker, requests/s"),
        Right("Broker : baseline"),
        Left("Goal"),
        Left("Met"),
        Right("Generator idle, baseline"),
        Right("Generator idle, broker"),
    ]);
    for line in lines {
        table.row([
            line.operation.to_owned(),
            line.connections.to_string(),
            format!("{:.0}", line.baseline),
            format!("{:.0}", line.broker),
            format!("{:.2}", line.ratio),
            report::optional(line.goal),
            report::optional(line.goal.map(|goal| goal.met_label(line.ratio))),
            percent(line.baseline_idle),
            percent(line.broker_idle),
        ]);
    }
    table.finish()
}

fn missed_goals(lines: &[Throughput]) -> Vec<String> {
    let check = |line: &Throughput| {
        let label = format!("{}, {} connections", line.operation, line.connections);
        line.goal?.failure(&label, line.ratio, "x baseline")
    };
    lines.iter().filter_map(check).collect()
}

/// A broker scenario and its equivalent for the null responder.
type ScenarioPair = (fn(&Load) -> Result<Report, LoadError>, BaselineKind);

fn delivery(options: &Options, servers: &Servers) -> Result<String, LoadError> {
    let load = |address| options.timing.delivery(address, options.parked);
    let mut measured = Vec::new();
    for round in 0..options.common.rounds {
        eprintln!("round {round}: delivery");
        let deliver = |load: &Load| scenario::delivery(load, options.parked);
        measured.push(servers.round(round, load, deliver, BaselineKind::Push)?);
    }
    let mut table = Table::new([
        Left("Percentile"),
        Right("Baseline, us"),
        Right("Delivery, us"),
        Right("Delivery : baseline"),
    ]);
    for percentile in PERCENTILES {
        let (baseline, broker, ratio) = medians(&measured, |report| report.latency_us(percentile));
        table.row([
            format!("p{percentile}"),
            format!("{baseline:.0}"),
            format!("{broker:.0}"),
            format!("{ratio:.2}"),
        ]);
    }
    let baseline = if servers.baseline_is_broker { "the same" } else { "one round trip" };
    Ok(format!(
        "Delivery to {} long polls, one per queue, at {:.0} messages/s (open loop), compared \
         with {baseline} on the baseline.\n\n{}",
        options.parked,
        options.timing.delivery_rate,
        table.finish()
    ))
}

/// Returns the medians of the baseline, the broker and their per-round ratio.
fn medians(measured: &[Round], metric: impl Fn(&Report) -> f64) -> (f64, f64, f64) {
    let baseline = measured.iter().map(|round| metric(&round.baseline)).collect();
    let broker = measured.iter().map(|round| metric(&round.broker)).collect();
    let ratio =
        measured.iter().map(|round| metric(&round.broker) / metric(&round.baseline)).collect();
    (median(baseline), median(broker), median(ratio))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(operation: &'static str, goal: Option<Goal>, ratio: f64) -> Throughput {
        Throughput {
            operation,
            connections: 16,
            goal,
            baseline: 1_000.0,
            broker: 1_000.0 * ratio,
            ratio,
            baseline_idle: 0.05,
            broker_idle: 0.1,
        }
    }

    #[test]
    fn only_rows_with_goals_can_fail() {
        let lines = [
            line("push", Some(PUSH_GOAL), 0.86),
            line("push", Some(PUSH_GOAL), 0.84),
            line("push, pop, ack", None, 0.5),
        ];
        assert_eq!(
            missed_goals(&lines),
            ["push, 16 connections: expected at least 0.85 x baseline, measured 0.84"]
        );
        let text = table(&lines);
        let cells: Vec<&str> = text.lines().skip(2).collect();
        assert_eq!(
            cells,
            [
                "| push | 16 | 1000 | 860 | 0.86 | at least 0.85 | yes | 5 % | 10 % |",
                "| push | 16 | 1000 | 840 | 0.84 | at least 0.85 | no | 5 % | 10 % |",
                "| push, pop, ack | 16 | 1000 | 500 | 0.50 |  |  | 5 % | 10 % |",
            ]
        );
    }
}
