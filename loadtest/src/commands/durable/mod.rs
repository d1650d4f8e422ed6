//! The `durable` subcommand: measures durable queues against plain PostgreSQL on the same machine.
//! Ratios are computed within each round, and the median is reported.

mod baseline;
pub(super) mod cluster;
mod delay_proxy;
pub(super) mod environment;
mod interference;
mod isolated;
pub(crate) mod jetstream;
mod kv;
mod scenario;
mod table;
mod timers;
mod transaction;
mod wire;
mod workload;

use std::path::PathBuf;
use std::time::Duration;

use environment::Launcher;
use queen_loadtest::interrupt::Interrupt;
use queen_loadtest::load::Load;
use queen_loadtest::schedule::seconds;
use queen_loadtest::{LoadError, build, pin, report};
use scenario::{Environment, Params, Scenario, ScenarioName};

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Broker executable. Default: build it with the release profile.
    #[arg(long)]
    broker: Option<PathBuf>,
    /// Number of rounds; the median is reported.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// I/O driver of the broker: auto, uring or epoll.
    #[arg(long, default_value = "auto")]
    io: String,
    /// Scenarios to run. Default: all.
    #[arg(long, value_enum, value_delimiter = ',')]
    scenarios: Vec<ScenarioName>,
    /// Parent directory of the temporary databases. Default: the system's temporary directory.
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Duration of each measurement in seconds.
    #[arg(long, default_value_t = 10.0)]
    duration_s: f64,
    /// Warm-up before each measurement in seconds.
    #[arg(long, default_value_t = 0.5)]
    warmup_s: f64,
    /// Payload size in bytes.
    #[arg(long, default_value_t = 256)]
    payload_bytes: usize,
    /// Messages in the `stored` scenario, and both timers and keys in `stored-timers`.
    #[arg(long, default_value_t = 5_000_000)]
    stored: u64,
    /// Messages for retention to delete. Must keep it busy for a whole measurement.
    #[arg(long, default_value_t = 500_000)]
    retained: u64,
    /// Partition count for the many-partition measurements (at least 100). The two-brokers
    /// scenario uses 10 times as many, and the cold starts 5 times as many.
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(100..))]
    partitions: u32,
    /// Do not fail on missed goals (for smoke runs).
    #[arg(long)]
    no_verdict: bool,
}

pub(crate) fn run(options: &Options) -> Result<Vec<String>, LoadError> {
    let interrupt = Interrupt::install()?;
    let launcher = Launcher {
        broker: build::broker(options.broker.as_deref(), None)?,
        io: options.io.clone(),
        dir: options.dir.clone().unwrap_or_else(std::env::temp_dir),
        interrupt: interrupt.clone(),
    };
    let params = params(options, interrupt)?;
    let mut scenarios = scenario::all();
    if !options.scenarios.is_empty() {
        scenarios.retain(|scenario| options.scenarios.contains(&scenario.name));
    }
    let result = measure(options.rounds, &launcher, &params, &mut scenarios);
    let text = describe_setup(options) + &table::table(&scenarios);
    report::print(&text)?;
    result?;
    if options.no_verdict {
        return Ok(Vec::new());
    }
    Ok(table::missed_goals(&scenarios))
}

fn measure(
    rounds: u32,
    launcher: &Launcher,
    params: &Params,
    scenarios: &mut [Scenario],
) -> Result<(), LoadError> {
    let env = Environment {
        baseline_db: launcher.start_database()?,
        empty: launcher.start_broker("empty")?,
        launcher: launcher.clone(),
    };
    for round in 0..rounds {
        for scenario in &mut *scenarios {
            params.load.interrupt.check()?;
            let samples =
                (scenario.measure)(&env, params).inspect_err(|_| env.empty.print_log())?;
            assert_eq!(samples.len(), scenario.metrics.len(), "expected one sample per metric");
            for (metric, sample) in scenario.metrics.iter_mut().zip(samples) {
                let label = metric.label;
                let ratio = sample.broker / sample.baseline;
                eprintln!("round {round}: {label}: {sample:.0?}, {ratio:.2}");
                metric.samples.push(sample);
            }
        }
    }
    Ok(())
}

/// The address and connection count are placeholders that each scenario overrides.
fn params(options: &Options, interrupt: Interrupt) -> Result<Params, LoadError> {
    Ok(Params {
        load: Load {
            warmup: seconds(options.warmup_s)?,
            drain: Duration::from_secs(30),
            // The generator shares its cores with the broker and PostgreSQL.
            spin: false,
            interrupt,
            ..Load::closed_loop(([127, 0, 0, 1], 0).into(), 1, options.payload_bytes)
        },
        duration: seconds(options.duration_s)?,
        stored: options.stored,
        retained: options.retained,
        wide: options.partitions as usize,
    })
}

fn describe_setup(options: &Options) -> String {
    format!(
        "Broker, PostgreSQL, `pgbench` and generator share {} CPUs (default broker \
         pinning), `QUEEN_IO={}`; {}-byte payloads; many partitions = {}; large backlog = \
         {} messages; {} s per measurement, medians of {} rounds.\n\n",
        pin::usable_cpus().len(),
        options.io,
        options.payload_bytes,
        options.partitions,
        options.stored,
        options.duration_s,
        options.rounds,
    )
}
