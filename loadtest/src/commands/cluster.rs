//! The `cluster` subcommand: measures the cost of forwarding an ephemeral request, and compares
//! request/reply across two brokers with a two-node NATS cluster.
//!
//! Both nodes of a cluster share the server CPU, so the brokers do not busy-poll.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use queen_loadtest::interrupt::Interrupt;
use queen_loadtest::load::Load;
use queen_loadtest::pin::start_on;
use queen_loadtest::report::Column::{Left, Right};
use queen_loadtest::report::{self, Report, Table, median};
use queen_loadtest::scenario::{self, EVICTING_OPTIONS, ExchangeOptions};
use queen_loadtest::server::Server;
use queen_loadtest::{LoadError, build, control};

use super::args::{CommonArgs, TimingArgs};
use super::durable::cluster::Cluster;
use super::durable::environment::Launcher;
use super::peers::program::Program;
use super::peers::{nats, server::start_nats_pair};

/// Time for the nodes to discover each other.
const SETTLE_TIME: Duration = Duration::from_secs(2);

#[derive(clap::Args)]
pub(crate) struct Options {
    #[command(flatten)]
    common: CommonArgs,
    #[command(flatten)]
    timing: TimingArgs,
    /// NATS executable. Default: found on PATH, or installed with apt-get.
    #[arg(long)]
    nats_server: Option<PathBuf>,
    /// I/O driver of the brokers.
    #[arg(long, default_value = "auto")]
    io: String,
}

struct Benchmark<'a> {
    options: &'a Options,
    interrupt: &'a Interrupt,
    brokers: [&'a Server; 2],
    nats: [&'a Server; 2],
}

pub(crate) fn run(options: &Options) -> Result<Vec<String>, LoadError> {
    let cpus = options.common.cpus()?;
    let program = Program::nats(options.nats_server.as_deref())?;
    let launcher = Launcher {
        broker: build::broker(options.common.broker.as_deref(), None)?,
        io: options.io.clone(),
        dir: std::env::temp_dir(),
        interrupt: Interrupt::install()?,
    };
    let mut cluster = Cluster::new(&launcher, None)?;
    cluster.settings.extend([("QUEEN_SHARDS", "1".into()), ("QUEEN_SPIN_US", "0".into())]);
    let start = |role| start_on(&[cpus.server], cpus.load, || cluster.start_broker(role));
    let brokers = [start("leader")?, start("follower")?];
    let nats = start_nats_pair(&program, cpus)?;
    launcher.interrupt.wait_until(Instant::now() + SETTLE_TIME)?;

    let benchmark = Benchmark {
        options,
        interrupt: &launcher.interrupt,
        brokers: brokers.each_ref().map(|broker| &broker.server),
        nats: nats.each_ref(),
    };
    report::print(&format!(
        "{}\n{}\n{}\n",
        benchmark.hop_table()?,
        benchmark.request_reply_table()?,
        program.version
    ))?;
    Ok(Vec::new())
}

impl Benchmark<'_> {
    fn load(&self, address: SocketAddr, connections: usize) -> Load {
        Load {
            interrupt: self.interrupt.clone(),
            ..self.options.timing.closed_loop(address, connections)
        }
    }

    /// Returns the median of each value over the rounds.
    fn medians<const N: usize>(
        &self,
        round: impl Fn() -> Result<[f64; N], LoadError>,
    ) -> Result<[f64; N], LoadError> {
        let rounds =
            (0..self.options.common.rounds).map(|_| round()).collect::<Result<Vec<_>, _>>()?;
        Ok(std::array::from_fn(|index| median(rounds.iter().map(|round| round[index]).collect())))
    }

    fn hop_table(&self) -> Result<String, LoadError> {
        let mut table = Table::new([
            Left("Push"),
            Right("Connections"),
            Right("p50"),
            Right("CPU of the owner"),
            Right("CPU of the other broker"),
        ]);
        self.load(self.brokers[0].address, 1).with_queues(EVICTING_OPTIONS, |queues| {
            let [first, second] = self.brokers;
            let before = forwarded(first)?;
            scenario::push_in(&self.load(first.address, 1), 1, queues)?;
            let [owner, other] =
                if forwarded(first)? == before { [first, second] } else { [second, first] };
            for connections in [1, 64] {
                for (label, entry) in [("Local", owner), ("Forwarded", other)] {
                    // The CPU time of a warm-up could not be separated.
                    let load =
                        Load { warmup: Duration::ZERO, ..self.load(entry.address, connections) };
                    let values = self.medians(|| {
                        let before = [owner.cpu_time()?, other.cpu_time()?];
                        let report = scenario::push_in(&load, 1, queues)?.ensure_success()?;
                        let per_push =
                            |cpu: Duration| cpu.as_secs_f64() * 1e6 / report.finished as f64;
                        Ok([
                            report.latency_us(50.0),
                            per_push(owner.cpu_time()? - before[0]),
                            per_push(other.cpu_time()? - before[1]),
                        ])
                    })?;
                    let [p50, owner_cpu, other_cpu] = values.map(|us| format!("{us:.1} µs"));
                    table.row([
                        label.to_owned(),
                        connections.to_string(),
                        p50,
                        owner_cpu,
                        other_cpu,
                    ]);
                }
            }
            Ok(())
        })?;
        Ok(table.finish())
    }

    /// Requesters connect to one node and responders to the other, so every request and reply
    /// crosses the link once, whichever broker owns its queue.
    fn request_reply_table(&self) -> Result<String, LoadError> {
        let mut table = Table::new([
            Left("Request/reply across two nodes"),
            Right("queen"),
            Right("NATS"),
            Right("Ratio"),
        ]);
        for (label, requesters, responders, is_multiplexed) in [
            ("1 requester, p50 in µs", 1, 1, false),
            ("16 requesters, 4 responders, per second", 16, 4, false),
            ("64 requesters on one connection, per second", 64, 1, true),
        ] {
            let across = |nodes: [&Server; 2]| Load {
                address_overrides: vec![nodes[1].address; responders],
                ..self.load(nodes[0].address, requesters)
            };
            let value = |report: Report| {
                report.ensure_success().map(|report| match requesters {
                    1 => report.latency_us(50.0),
                    _ => report.finished_per_s(),
                })
            };
            let [queen, nats, ratio] = self.medians(|| {
                let mut nats_load = across(self.nats);
                let queen = value(if is_multiplexed {
                    nats_load.connections = 1;
                    nats_load.depth = requesters;
                    scenario::multiplexed(&across(self.brokers))?
                } else {
                    scenario::exchange(
                        &across(self.brokers),
                        ExchangeOptions { responders, batch: 64, acked: false },
                    )?
                })?;
                let nats = value(nats::request_reply(&nats_load, responders)?)?;
                Ok([queen, nats, queen / nats])
            })?;
            table.row([
                label.to_owned(),
                format!("{queen:.0}"),
                format!("{nats:.0}"),
                format!("{ratio:.2}"),
            ]);
        }
        Ok(table.finish())
    }
}

/// Returns the number of ephemeral requests that the broker has forwarded.
fn forwarded(broker: &Server) -> Result<u64, LoadError> {
    let page = control::request(
        broker.address,
        b"GET /metrics/prometheus HTTP/1.1\r\nhost: queen\r\n\r\n",
    )?;
    String::from_utf8_lossy(&page)
        .lines()
        .find_map(|line| line.strip_prefix("queen_ephemeral_forwarded_total ")?.parse().ok())
        .ok_or_else(|| LoadError::other("the broker does not report forwarded requests"))
}
