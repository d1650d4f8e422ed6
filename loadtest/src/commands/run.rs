//! The `run` subcommand: runs one scenario against an already running server.

use clap::{Args, Subcommand};
use queen_loadtest::load::Load;
use queen_loadtest::report::Report;
use queen_loadtest::scenario::{
    self, AckMode, BaselineKind, CycleAck, ExchangeOptions, InboxOptions,
};
use queen_loadtest::schedule::{RunLength, seconds};
use queen_loadtest::{LoadError, pin, wire};
use std::fs::File;
use std::io::{self, BufWriter};
use std::net::{SocketAddr, ToSocketAddrs};
use std::path::PathBuf;

#[derive(Args)]
pub(crate) struct Options {
    #[command(subcommand)]
    scenario: Scenario,
    #[command(flatten)]
    load_args: LoadArgs,
}

#[derive(Subcommand)]
enum Scenario {
    /// Push to bounded queues that evict their oldest message.
    Push {
        /// Messages per push.
        #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1000))]
        batch: u32,
    },
    /// Push, pop and ack on each connection.
    Cycle {
        /// Pop with autoAck instead of sending an ack.
        #[arg(long)]
        auto_ack: bool,
    },
    /// Measure latency from push to delivery at a long poll. --connections sets the producers.
    Delivery {
        /// Number of long polls.
        #[arg(long, default_value_t = 64)]
        parked: usize,
    },
    /// Pop from one prefilled queue. Requires --requests.
    Pop {
        /// Messages per pop.
        #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
        batch: u32,
        /// How messages are acknowledged.
        #[arg(long, value_enum, default_value_t = AckMode::Exchange)]
        ack: AckMode,
    },
    /// Request/reply through the exchange route. --connections sets the requesters.
    Exchange {
        /// Number of responder connections.
        #[arg(long, default_value_t = 4)]
        responders: usize,
        /// Maximum requests per responder pop.
        #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..))]
        batch: u32,
        /// Pop requests with autoAck instead of sending acks.
        #[arg(long)]
        auto_ack: bool,
    },
    /// Send the requests of another scenario to a null responder.
    Baseline {
        /// The scenario to imitate.
        #[arg(long, value_enum, default_value_t = BaselineKind::Push)]
        of: BaselineKind,
    },
    /// Request/reply with plain push and pop on inbox queues. --connections sets the requesters.
    Inboxes {
        /// Number of responder connections.
        #[arg(long, default_value_t = 4)]
        responders: usize,
        /// Requests sent before a requester switches to a new inbox.
        #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..))]
        requests_per_inbox: u64,
        /// Pipeline each push with the following pop.
        #[arg(long)]
        pipelined: bool,
    },
}

#[derive(Args)]
struct LoadArgs {
    /// Host and port of the server.
    #[arg(long, global = true, default_value = "127.0.0.1:6632")]
    address: String,
    /// Connections that run scheduled operations.
    #[arg(long, global = true, default_value_t = 16)]
    connections: usize,
    /// Pipelined requests per connection (push, cycle and baseline only).
    #[arg(long, global = true, default_value_t = 1)]
    depth: usize,
    /// Number of queues to spread the connections over.
    #[arg(long, global = true, default_value_t = 1)]
    queues: usize,
    /// Payload size in bytes.
    #[arg(long, global = true, default_value_t = 256)]
    payload_bytes: usize,
    /// Operations per second (open loop), or 0 for maximum throughput (closed loop).
    #[arg(long, global = true, default_value_t = 0.0)]
    rate: f64,
    /// Measurement duration in seconds.
    #[arg(long, global = true, default_value_t = 10.0, conflicts_with = "requests")]
    duration_s: f64,
    /// Measure this many operations instead of a duration.
    #[arg(long, global = true)]
    requests: Option<u64>,
    /// Warm-up duration in seconds.
    #[arg(long, global = true, default_value_t = 1.0)]
    warmup_s: f64,
    /// Seconds to wait for outstanding operations at the end.
    #[arg(long, global = true, default_value_t = 10.0)]
    drain_s: f64,
    /// Pin the generator to this CPU.
    #[arg(long, global = true)]
    cpu: Option<usize>,
    /// Sleep when idle instead of busy-polling. Adds wake-up time to the latencies.
    #[arg(long, global = true)]
    sleep: bool,
    /// Write the latency distribution to this file in HdrHistogram's text format.
    #[arg(long, global = true)]
    histogram: Option<PathBuf>,
}

pub(crate) fn run(args: &Options) -> Result<Vec<String>, LoadError> {
    if let Some(cpu) = args.load_args.cpu {
        pin::pin(&[cpu])?;
    }
    let load = load(&args.load_args)?;
    let report = run_scenario(&args.scenario, &load)?;
    report.write(&mut io::stdout().lock())?;
    if let Some(path) = &args.load_args.histogram {
        report.write_percentiles(&mut BufWriter::new(File::create(path)?))?;
    }
    report.ensure_success().map(|_| Vec::new())
}

/// Runs the scenario with at least one consumer per queue.
fn run_scenario(scenario: &Scenario, load: &Load) -> Result<Report, LoadError> {
    match *scenario {
        Scenario::Push { batch } => scenario::push(load, batch as usize),
        Scenario::Cycle { auto_ack: false } => scenario::cycle(load, CycleAck::Ack),
        Scenario::Cycle { auto_ack: true } => scenario::cycle(load, CycleAck::AutoAck),
        Scenario::Delivery { parked } => scenario::delivery(load, parked.max(load.queues)),
        Scenario::Pop { batch, ack } => scenario::pop(load, batch, ack),
        Scenario::Exchange { responders, batch, auto_ack } => {
            let options = ExchangeOptions {
                responders: responders.max(load.queues),
                batch,
                acked: !auto_ack,
            };
            scenario::exchange(load, options)
        }
        Scenario::Baseline { of } => scenario::baseline(load, of),
        Scenario::Inboxes { responders, requests_per_inbox, pipelined } => {
            let responders = responders.max(load.queues);
            scenario::inboxes(load, InboxOptions { responders, requests_per_inbox, pipelined })
        }
    }
}

fn load(load_args: &LoadArgs) -> Result<Load, LoadError> {
    let seconds = |value: f64, name: &str| {
        seconds(value).map_err(|error| invalid_input(&format!("--{name}: {error}")))
    };
    if !(load_args.rate >= 0.0 && load_args.rate.is_finite()) {
        return Err(invalid_input("--rate must be 0 or more"));
    }
    if load_args.connections == 0 || load_args.queues == 0 || load_args.depth == 0 {
        return Err(invalid_input("--connections, --queues and --depth must be at least 1"));
    }
    if load_args.payload_bytes < wire::PAYLOAD_BYTES_MIN {
        let min = wire::PAYLOAD_BYTES_MIN;
        return Err(invalid_input(&format!("--payload-bytes must be at least {min}")));
    }
    let address = resolve(&load_args.address)?;
    Ok(Load {
        depth: load_args.depth,
        queues: load_args.queues,
        rate_per_s: load_args.rate,
        warmup: seconds(load_args.warmup_s, "warmup-s")?,
        run_length: match load_args.requests {
            Some(operations) => RunLength::Operations(operations),
            None => RunLength::Time(seconds(load_args.duration_s, "duration-s")?),
        },
        drain: seconds(load_args.drain_s, "drain-s")?,
        spin: !load_args.sleep,
        ..Load::closed_loop(address, load_args.connections, load_args.payload_bytes)
    })
}

fn resolve(address: &str) -> Result<SocketAddr, LoadError> {
    let found = address.to_socket_addrs()?.next();
    found.ok_or_else(|| invalid_input("could not resolve --address"))
}

fn invalid_input(text: &str) -> LoadError {
    io::Error::new(io::ErrorKind::InvalidInput, text).into()
}
