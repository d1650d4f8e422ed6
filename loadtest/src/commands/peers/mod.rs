//! The `peers` subcommand: measures the broker against Redis and NATS with the same generator.
//! Ratios are computed within each round, and the median is reported.

mod comparison;
pub(super) mod nats;
mod parked;
pub(super) mod program;
mod redis;
mod rows;
pub(super) mod server;
mod table;

use std::path::PathBuf;

use super::args::{CommonArgs, TimingArgs};
use comparison::Comparison;
use program::Program;
use queen_loadtest::interrupt::Interrupt;
use queen_loadtest::server::Cpus;
use queen_loadtest::{LoadError, build, open_files, report};
use rows::{BATCH, Params, RowName};

#[derive(clap::Args)]
#[command(mut_arg("duration", |arg| arg.default_value("1.5")))]
#[command(mut_arg("delivery_duration", |arg| arg.default_value("3")))]
pub(crate) struct Options {
    #[command(flatten)]
    common: CommonArgs,
    /// Redis executable. Default: found on PATH, or installed with apt-get.
    #[arg(long)]
    redis_server: Option<PathBuf>,
    /// NATS executable. Default: found on PATH, or installed with apt-get.
    #[arg(long)]
    nats_server: Option<PathBuf>,
    /// I/O driver of the broker: auto, uring or epoll.
    #[arg(long, default_value = "auto")]
    io: String,
    /// Report rows to measure. Default: all.
    #[arg(long, value_enum, value_delimiter = ',')]
    rows: Vec<RowName>,
    #[command(flatten)]
    timing: TimingArgs,
    /// Consumers in the delivery measurement, one per queue or subject.
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..))]
    consumers: u32,
    /// Messages per batch push or pop measurement.
    #[arg(long, default_value_t = 500_000, value_parser = clap::value_parser!(u64).range(100..))]
    messages: u64,
    /// Idle consumers in the memory measurement.
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..))]
    waiting: u32,
    /// QUEEN_SPIN_US for the busy-polling rows. Should exceed the interval between messages.
    #[arg(long, default_value_t = 1_000)]
    spin_us: u32,
    /// Also write the results to this file as JSON.
    #[arg(long)]
    save: Option<PathBuf>,
    /// Do not fail on missed goals (for smoke runs).
    #[arg(long)]
    no_verdict: bool,
}

pub(crate) fn run(options: &Options) -> Result<Vec<String>, LoadError> {
    let interrupt = Interrupt::install()?;
    let cpus = options.common.cpus()?;
    open_files::raise_limit(options.waiting as usize)?;
    let redis = Program::redis(options.redis_server.as_deref())?;
    let nats = Program::nats(options.nats_server.as_deref())?;
    let broker = build::broker(options.common.broker.as_deref(), None)?;
    let params = Params {
        timing: options.timing,
        interrupt,
        consumers: options.consumers as usize,
        batches: options.messages / u64::from(BATCH),
        waiting: options.waiting as usize,
    };
    let mut rows = rows::rows();
    if !options.rows.is_empty() {
        rows.retain(|row| options.rows.contains(&row.name));
    }
    let versions = format!("{}; {}", redis.version, nats.version);
    let comparison = Comparison {
        broker,
        redis,
        nats,
        io: options.io.clone(),
        cpus,
        params,
        polling_us: options.spin_us,
    };
    comparison.run(options.common.rounds, &mut rows)?;
    let text = describe_setup(options, cpus, &versions) + &table::table(&rows, options.spin_us);
    report::print(&text)?;
    if let Some(path) = &options.save {
        let results = serde_json::json!({"versions": versions, "rows": table::records(&rows)});
        std::fs::write(path, results.to_string())?;
    }
    if options.no_verdict {
        return Ok(Vec::new());
    }
    Ok(table::missed_goals(&rows))
}

fn describe_setup(options: &Options, cpus: Cpus, versions: &str) -> String {
    format!(
        "Servers on CPU {}, generator on CPU {}, `QUEEN_IO={}`; {versions}; {}-byte payloads; \
         medians of {} rounds.\n\n",
        cpus.server, cpus.load, options.io, options.timing.payload_bytes, options.common.rounds,
    )
}
