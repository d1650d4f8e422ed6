//! The `faults` subcommand: checks that PostgreSQL failures do not slow down ephemeral queues. Each
//! round with an injected fault is compared with a healthy round just before it.

mod admin_client;
mod database;
mod disk;
mod fault;
mod round;
mod table;

use std::fs::File;
use std::path::Path;
use std::process::Command;
use std::thread;

use super::args::CommonArgs;
use clap::ValueEnum;
use database::{Database, pin_with_low_priority};
use fault::Fault;
use queen_loadtest::interrupt::Interrupt;
use queen_loadtest::load::Load;
use queen_loadtest::schedule::seconds;
use queen_loadtest::server::{Cpus, Server, print_log_tail};
use queen_loadtest::{LoadError, build, pin, report};
use round::{Harness, Phases, join};
use table::{RoundPair, Row};

#[derive(clap::Args)]
pub(crate) struct Options {
    #[command(flatten)]
    common: CommonArgs,
    /// I/O driver of the broker: auto, uring or epoll.
    #[arg(long, default_value = "auto")]
    io: String,
    /// CPU for the engine and PostgreSQL. Default: the third available CPU, else the generator's.
    #[arg(long)]
    database_cpu: Option<usize>,
    /// Faults to inject.
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = Fault::value_variants().to_vec())]
    faults: Vec<Fault>,
    /// Push-pop-ack cycles per second.
    #[arg(long, default_value_t = 1_000.0)]
    rate: f64,
    /// Number of client connections.
    #[arg(long, default_value_t = 16)]
    connections: usize,
    /// Payload size in bytes.
    #[arg(long, default_value_t = 256)]
    payload_bytes: usize,
    /// Warm-up before each round in seconds.
    #[arg(long, default_value_t = 0.5)]
    warmup_s: f64,
    /// Duration of each fault in seconds.
    #[arg(long, default_value_t = 6.0)]
    fault_s: f64,
    /// Seconds to keep measuring after the fault.
    #[arg(long, default_value_t = 2.0)]
    tail_s: f64,
    /// Do not fail on missed latency goals (for smoke runs). The broker must still recover.
    #[arg(long)]
    no_verdict: bool,
}

pub(crate) fn run(options: &Options) -> Result<Vec<String>, LoadError> {
    let phases = Phases {
        warmup: seconds(options.warmup_s)?,
        fault: seconds(options.fault_s)?,
        tail: seconds(options.tail_s)?,
    };
    let broker = build::broker(options.common.broker.as_deref(), None)?;
    let interrupt = Interrupt::install()?;
    let placement = Placement::choose(options)?;
    let mut database = create_database(placement, &interrupt)?;
    let root = database.disk().root();
    let log = root.join("broker.log");
    let server = start_broker(&broker, &options.io, placement, &database)?;
    let load = load(options, &server, &interrupt);
    let mut rows: Vec<Row> = Vec::new();
    for &fault in &options.faults {
        if fault == Fault::DiskFull && !database.disk().is_tmpfs() {
            eprintln!("NOTE: skipping disk-full because mounting a tmpfs is not permitted");
            continue;
        }
        rows.push(Row { fault, pairs: Vec::new() });
    }
    let result = load.with_queues("{}", |queues| {
        let mut harness = Harness {
            database: &mut database,
            database_cpu: placement.database,
            load: &load,
            queues,
            phases,
            interrupt: &interrupt,
        };
        measure(options.common.rounds, &mut harness, &mut rows)
    });
    if let Err(error) = &result
        && !matches!(error, LoadError::Interrupted)
    {
        print_log_tail(&log);
    }
    let text = describe_setup(options, placement) + &table::table(&rows);
    report::print(&text)?;
    result?;
    Ok(table::failures(&rows, !options.no_verdict))
}

/// Stops early if the broker does not recover, since later rounds would have no healthy baseline.
fn measure(rounds: u32, harness: &mut Harness<'_>, rows: &mut [Row]) -> Result<(), LoadError> {
    for round in 0..rounds {
        for row in &mut *rows {
            let name = row.fault.name();
            eprintln!("round {round}: baseline");
            let baseline = harness.round(None)?;
            eprintln!("round {round}: {name}");
            let faulted = harness.round(Some(row.fault))?;
            let recovered = faulted.health.recovery_time.is_some();
            eprintln!(
                "round {round}: {name}: p99 {:.0} us, baseline {:.0} us; {:?}",
                faulted.cycles.latency_us(99.0),
                baseline.cycles.latency_us(99.0),
                faulted.admin,
            );
            row.pairs.push(RoundPair { baseline, faulted });
            if !recovered {
                return Ok(());
            }
        }
    }
    Ok(())
}

/// CPU assignments.
#[derive(Clone, Copy)]
struct Placement {
    shard: usize,
    load: usize,
    /// Shared with the broker's engine thread.
    database: usize,
}

impl Placement {
    fn choose(options: &Options) -> Result<Placement, LoadError> {
        let Cpus { server, load } = options.common.cpus()?;
        let third = || {
            let usable = pin::usable_cpus();
            let free = |cpu: &usize| *cpu != server && *cpu != load;
            usable.into_iter().find(free)
        };
        Ok(Placement {
            shard: server,
            load,
            database: options.database_cpu.or_else(third).unwrap_or(load),
        })
    }
}

/// Uses a separate thread, because an unprivileged thread cannot restore its priority.
fn create_database(placement: Placement, interrupt: &Interrupt) -> Result<Database, LoadError> {
    let create = || {
        pin_with_low_priority(placement.database)?;
        Database::create(interrupt)
    };
    thread::scope(|scope| join(scope.spawn(create)))
}

/// Starts a single-shard broker and leaves the current thread pinned to the generator's CPU.
fn start_broker(
    program: &Path,
    io: &str,
    placement: Placement,
    database: &Database,
) -> Result<Server, LoadError> {
    let root = database.disk().root();
    let log = root.join("broker.log");
    let pins = if placement.shard == placement.database {
        "off".to_owned()
    } else {
        format!("{},{}", placement.shard, placement.database)
    };
    let mut command = Command::new(program);
    command
        .env_remove("DATABASE_URL")
        .envs(database.env_vars())
        .env("QUEEN_DATA_DIR", root.join("broker"))
        .env("QUEEN_DURABLE", "on")
        .env("QUEEN_SHARDS", "1")
        .env("QUEEN_PIN", pins)
        .env("QUEEN_IO", io)
        .env("QUEEN_LOG", "info")
        .stderr(File::create(&log)?);
    let cores = [placement.shard, placement.database];
    let server = pin::start_on(&cores, placement.load, || Server::spawn(&mut command));
    server
        .and_then(|server| server.wait_until_healthy().map(|()| server))
        .inspect_err(|_| print_log_tail(&log))
}

fn load(options: &Options, server: &Server, interrupt: &Interrupt) -> Load {
    Load {
        rate_per_s: options.rate,
        // With two cores, the generator shares one with PostgreSQL.
        spin: false,
        kernel_timestamps: true,
        interrupt: interrupt.clone(),
        ..Load::closed_loop(server.address, options.connections, options.payload_bytes)
    }
}

fn describe_setup(options: &Options, placement: Placement) -> String {
    format!(
        "Shard on CPU {}, generator on CPU {}, engine and PostgreSQL on CPU {}, `QUEEN_IO={}`, {} \
         cycles/s with {}-byte payloads; each fault lasts {} s; medians of {} rounds.\n\n",
        placement.shard,
        placement.load,
        placement.database,
        options.io,
        options.rate,
        options.payload_bytes,
        options.fault_s,
        options.common.rounds,
    )
}
