//! The `runtimes` subcommand: measures the broker on each I/O runtime relative to monoio on epoll.
//! Ratios are computed within each round, and the median is reported.

use std::net::SocketAddr;
use std::path::Path;

use queen_loadtest::report::Column::{Left, Right};
use queen_loadtest::report::{self, Report, Table, median};
use queen_loadtest::scenario::{self, CycleAck};
use queen_loadtest::server::{Cpus, Server};
use queen_loadtest::{LoadError, build};

use super::args::{CommonArgs, TimingArgs};

/// Values of `QUEEN_IO`. The first is the baseline.
const RUNTIMES: [&str; 3] = ["epoll", "uring", "glommio"];

const PERCENTILES: [f64; 2] = [50.0, 99.0];

#[derive(clap::Args)]
#[command(mut_arg("duration", |arg| arg.default_value("1")))]
#[command(mut_arg("warmup", |arg| arg.default_value("0.2")))]
#[command(mut_arg("delivery_duration", |arg| arg.default_value("3")))]
pub(crate) struct Options {
    #[command(flatten)]
    common: CommonArgs,
    /// Connection counts for the throughput measurements.
    #[arg(long, value_delimiter = ',', default_value = "1,16,64")]
    connections: Vec<usize>,
    /// Values of QUEEN_SPIN_US to measure.
    #[arg(long, value_delimiter = ',', default_value = "0,50")]
    spin_us: Vec<u64>,
    #[command(flatten)]
    timing: TimingArgs,
    /// Long polls in the delivery measurement, one per queue.
    #[arg(long, default_value_t = 64)]
    parked: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Operation {
    Push { connections: usize },
    Cycle { connections: usize },
    Delivery { parked: usize },
}

struct Row {
    operation: Operation,
    spin_us: u64,
    /// Indexed by round, then by runtime.
    rounds: Vec<Vec<Report>>,
}

/// One suspended broker per runtime, all with the same `QUEEN_SPIN_US`.
struct Brokers {
    spin_us: u64,
    servers: Vec<Server>,
}

pub(crate) fn run(options: &Options) -> Result<Vec<String>, LoadError> {
    let (cpus, explicit_path) = (options.common.cpus()?, options.common.broker.as_deref());
    let broker = build::broker(explicit_path, Some("queen/glommio"))?;
    let runtimes = available_runtimes(&broker, cpus);
    let mut text = format!(
        "Shard on CPU {}, generator on CPU {}, {}-byte payloads; medians of {} rounds. \
         Ratios are within a round.\n\n",
        cpus.server, cpus.load, options.timing.payload_bytes, options.common.rounds
    );
    let mut brokers = Vec::new();
    for &spin_us in &options.spin_us {
        let mut servers = Vec::new();
        for io in &runtimes {
            let server = start(&broker, io, spin_us, cpus)?;
            server.suspend()?;
            servers.push(server);
        }
        brokers.push(Brokers { spin_us, servers });
    }
    let mut rows = empty_rows(options);
    for round in 0..options.common.rounds {
        for row in &mut rows {
            let (operation, spin_us) = (row.operation, row.spin_us);
            eprintln!("round {round}: {operation:?}, QUEEN_SPIN_US={spin_us}");
            let brokers = brokers.iter().find(|brokers| brokers.spin_us == spin_us);
            let servers = &brokers.expect("brokers were started for every spin value").servers;
            row.rounds.push(measure_all(options, operation, servers, round)?);
        }
    }
    text += &tables(&rows, &runtimes);
    report::print(&text)?;
    Ok(Vec::new())
}

fn available_runtimes(broker: &Path, cpus: Cpus) -> Vec<&'static str> {
    let starts = |io: &&str| match start(broker, io, 0, cpus) {
        Ok(_) => true,
        Err(error) => {
            eprintln!("skipping unavailable runtime {io}: {error}");
            false
        }
    };
    let others = RUNTIMES[1..].iter().copied().filter(starts);
    std::iter::once(RUNTIMES[0]).chain(others).collect()
}

fn start(broker: &Path, io: &str, spin_us: u64, cpus: Cpus) -> Result<Server, LoadError> {
    let settings = [("QUEEN_SPIN_US", spin_us.to_string())];
    Server::one_shard(broker, io, cpus, &settings)
}

fn empty_rows(options: &Options) -> Vec<Row> {
    let loops = |operation: fn(usize) -> Operation| {
        options.connections.iter().map(move |&count| operation(count))
    };
    let pushes = loops(|connections| Operation::Push { connections });
    let cycles = loops(|connections| Operation::Cycle { connections });
    let operations = pushes.chain(cycles).chain([Operation::Delivery { parked: options.parked }]);
    let rows = operations.flat_map(|operation| {
        options.spin_us.iter().map(move |&spin_us| Row { operation, spin_us, rounds: Vec::new() })
    });
    rows.collect()
}

/// Returns one report per runtime. The measurement order rotates between rounds to cancel drift.
fn measure_all(
    options: &Options,
    operation: Operation,
    servers: &[Server],
    round: u32,
) -> Result<Vec<Report>, LoadError> {
    let first = round as usize % servers.len();
    let mut reports = Vec::new();
    for offset in 0..servers.len() {
        let at = (first + offset) % servers.len();
        let report = servers[at].measure(|address| measure(options, operation, address))?;
        reports.push((at, report));
    }
    reports.sort_by_key(|(at, _)| *at);
    Ok(reports.into_iter().map(|(_, report)| report).collect())
}

fn measure(
    options: &Options,
    operation: Operation,
    address: SocketAddr,
) -> Result<Report, LoadError> {
    let closed_loop = |connections| options.timing.closed_loop(address, connections);
    match operation {
        Operation::Push { connections } => scenario::push(&closed_loop(connections), 1),
        Operation::Cycle { connections } => {
            scenario::cycle(&closed_loop(connections), CycleAck::Ack)
        }
        Operation::Delivery { parked } => {
            scenario::delivery(&options.timing.delivery(address, parked), parked)
        }
    }
}

fn tables(rows: &[Row], runtimes: &[&str]) -> String {
    let mut throughput = new_table("Connections", "requests/s", runtimes);
    let mut latency = new_table("Long polls", "us", runtimes);
    let rate = Report::responses_per_s;
    for row in rows {
        match row.operation {
            Operation::Push { connections } => throughput.row(row.cells("push", connections, rate)),
            Operation::Cycle { connections } => {
                throughput.row(row.cells("push, pop, ack", connections, rate));
            }
            Operation::Delivery { parked } => {
                for percentile in PERCENTILES {
                    let label = format!("delivery to a long poll, p{percentile}");
                    latency.row(row.cells(&label, parked, |report| report.latency_us(percentile)));
                }
            }
        }
    }
    throughput.finish() + "\n" + &latency.finish()
}

fn new_table(count_title: &str, unit: &str, runtimes: &[&str]) -> Table {
    let base = runtimes[0];
    let mut titles = vec![format!("{base}, {unit}")];
    titles.extend(runtimes[1..].iter().map(|other| format!("{other} : {base}")));
    let mut columns = vec![Left("Operation"), Right(count_title), Right("`QUEEN_SPIN_US`")];
    columns.extend(titles.iter().map(|title| Right(title)));
    Table::new(columns)
}

impl Row {
    fn cells(&self, label: &str, count: usize, metric: impl Fn(&Report) -> f64) -> Vec<String> {
        let base = median(self.rounds.iter().map(|round| metric(&round[0])).collect());
        let mut cells = vec![
            label.to_owned(),
            count.to_string(),
            self.spin_us.to_string(),
            format!("{base:.0}"),
        ];
        for other in 1..self.rounds[0].len() {
            let ratio = |round: &Vec<Report>| metric(&round[other]) / metric(&round[0]);
            let ratios = self.rounds.iter().map(ratio).collect();
            cells.push(format!("{:.2}", median(ratios)));
        }
        cells
    }
}
