//! The `jetstream` subcommand: compares durable pushes with publishes to a JetStream stream in
//! files. Each side appends to one ordered log on the same disk, and may use every CPU.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use queen_loadtest::interrupt::Interrupt;
use queen_loadtest::load::{Load, unique_name};
use queen_loadtest::report::Column::{Left, Right};
use queen_loadtest::report::{self, Table, abbreviate, median};
use queen_loadtest::server::{Server, free_address};
use queen_loadtest::{LoadError, build, control};
use serde_json::json;

use super::environment::{Broker, Launcher, db_error};
use super::wire;
use super::workload::{PushOptions, Spread, push};
use crate::commands::args::TimingArgs;
use crate::commands::peers::nats;
use crate::commands::peers::program::Program;
use crate::commands::temp_dir::TempDir;

// A batch that starts during a warm-up is not counted, which would understate a slow system.
#[derive(clap::Args)]
#[command(mut_arg("warmup", |arg| arg.default_value("0")))]
pub(crate) struct Options {
    /// Broker executable. Default: build it with the release profile.
    #[arg(long)]
    broker: Option<PathBuf>,
    /// NATS executable. Default: found on PATH, or installed with apt-get.
    #[arg(long)]
    nats_server: Option<PathBuf>,
    /// Parent directory of the data of both servers. Must be on a disk.
    #[arg(long, default_value = "/var/tmp")]
    dir: PathBuf,
    /// Number of rounds; the median is reported.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    #[command(flatten)]
    timing: TimingArgs,
    /// Also write the results to this file as JSON.
    #[arg(long)]
    save: Option<PathBuf>,
}

struct Workload {
    label: &'static str,
    clients: usize,
    /// Messages that a client sends before it waits for their acknowledgement.
    batch: usize,
}

const WORKLOADS: [Workload; 3] = [
    Workload { label: "durable push, 1 client", clients: 1, batch: 1 },
    Workload { label: "durable push, 64 clients", clients: 64, batch: 1 },
    Workload { label: "durable push, 8 clients, batches of 100", clients: 8, batch: 100 },
];

#[derive(Clone, Copy)]
enum System {
    Broker,
    /// Calls `fsync` before it acknowledges, like the broker. Requires NATS 2.10.
    JetStreamAlways,
    /// Acknowledges first, and calls `fsync` periodically.
    JetStreamDefault,
}

impl System {
    fn name(self) -> &'static str {
        match self {
            System::Broker => "queen",
            System::JetStreamAlways => "JetStream with fsync",
            System::JetStreamDefault => "JetStream without fsync",
        }
    }
}

const SYNC_ALWAYS: &str = "jetstream { sync_interval: always }";

struct Comparison<'a> {
    options: &'a Options,
    broker: Broker,
    nats: Program,
    interrupt: Interrupt,
}

pub(crate) fn run(options: &Options) -> Result<Vec<String>, LoadError> {
    let interrupt = Interrupt::install()?;
    let nats = Program::nats(options.nats_server.as_deref())?;
    let mut systems = vec![System::Broker, System::JetStreamDefault];
    if supports_sync_always(&nats, &options.dir)? {
        systems.insert(1, System::JetStreamAlways);
    } else {
        eprintln!("note: skipping `sync_interval: always`, which {} lacks", nats.version);
    }
    let launcher = Launcher {
        broker: build::broker(options.broker.as_deref(), None)?,
        io: "auto".to_owned(),
        dir: options.dir.clone(),
        interrupt: interrupt.clone(),
    };
    let broker = launcher.start_broker("jetstream-comparison")?;
    let comparison = Comparison { options, broker, nats, interrupt };
    let mut table = Table::new([Left("Workload"), Left("System"), Right("Messages/s")]);
    let mut rows = Vec::new();
    for workload in &WORKLOADS {
        let rates = comparison.median_rates(workload, &systems)?;
        for (system, &rate) in systems.iter().zip(&rates) {
            table.row([workload.label.to_owned(), system.name().to_owned(), abbreviate(rate)]);
        }
        for (peer, rate) in systems.iter().zip(&rates).skip(1) {
            rows.push(json!({
                "workload": workload.label,
                "metric": "messages/s",
                "peer": peer.name(),
                "queen": rates[0],
                "other": rate,
            }));
        }
    }
    report::print(&table.finish())?;
    if let Some(path) = &options.save {
        let row = comparison.broker.session()?.query_one("SHOW server_version", &[]);
        let version: String = row.map_err(db_error)?.get(0);
        fs::write(path, json!({"postgres": version, "rows": rows}).to_string())?;
    }
    Ok(Vec::new())
}

fn supports_sync_always(nats: &Program, parent: &Path) -> Result<bool, LoadError> {
    let dir = TempDir::new_in(parent, "jetstream")?;
    let config = dir.path().join("nats.conf");
    fs::write(&config, SYNC_ALWAYS)?;
    Ok(nats.command().args(["-t", "--config"]).arg(config).output()?.status.success())
}

impl Comparison<'_> {
    /// Returns messages per second for each system. Odd rounds reverse the order to cancel drift.
    fn median_rates(&self, workload: &Workload, systems: &[System]) -> Result<Vec<f64>, LoadError> {
        let mut samples = vec![Vec::new(); systems.len()];
        for round in 0..self.options.rounds {
            let mut order: Vec<usize> = (0..systems.len()).collect();
            if round % 2 == 1 {
                order.reverse();
            }
            for index in order {
                self.interrupt.check()?;
                let batches_per_s = match systems[index] {
                    System::Broker => self.measure_broker(workload)?,
                    System::JetStreamAlways => self.measure_jetstream(workload, SYNC_ALWAYS)?,
                    System::JetStreamDefault => self.measure_jetstream(workload, "jetstream {}")?,
                };
                samples[index].push(batches_per_s * workload.batch as f64);
            }
        }
        Ok(samples.into_iter().map(median).collect())
    }

    fn load(&self, server: &Server, workload: &Workload) -> Load {
        Load {
            drain: Duration::from_secs(30),
            // The generator shares its cores with the servers.
            spin: false,
            interrupt: self.interrupt.clone(),
            ..self.options.timing.closed_loop(server.address, workload.clients)
        }
    }

    fn measure_broker(&self, workload: &Workload) -> Result<f64, LoadError> {
        let server = &self.broker.server;
        let queue = unique_name();
        control::request(server.address, &wire::configure(&queue, "{}"))?;
        let push_options = PushOptions {
            queue: &queue,
            batch: workload.batch,
            partitions: 1,
            spread: Spread::PerRequest,
        };
        let report = push(&self.load(server, workload), push_options)?;
        // Otherwise PostgreSQL would write its dirty pages while JetStream is measured.
        self.broker.vacuum_and_checkpoint()?;
        Ok(report.finished_per_s())
    }

    fn measure_jetstream(&self, workload: &Workload, settings: &str) -> Result<f64, LoadError> {
        let dir = TempDir::new_in(&self.options.dir, "jetstream")?;
        let config = dir.path().join("nats.conf");
        fs::write(&config, settings)?;
        let address = free_address()?;
        let mut command = self.nats.command();
        command
            .args(["--addr", &address.ip().to_string()])
            .args(["--port", &address.port().to_string()])
            .arg("--config")
            .arg(config)
            .arg("--store_dir")
            .arg(dir.path())
            .stderr(Stdio::null());
        let server = Server::spawn_at(address, &mut command)?;
        let report = nats::push_to_file(&self.load(&server, workload), workload.batch)?;
        Ok(report.ensure_success()?.finished_per_s())
    }
}
