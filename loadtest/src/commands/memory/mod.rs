//! The `memory` subcommand: measures the RSS cost of idle inboxes, long polls and bursts, and the
//! throughput cost of many inboxes.

mod broker;
mod scenarios;

use std::path::PathBuf;
use std::time::Duration;

use super::args::CommonArgs;
use broker::Launcher;
use queen_loadtest::interrupt::Interrupt;
use queen_loadtest::report::Column::{Left, Right};
use queen_loadtest::report::{self, Table};
use queen_loadtest::{LoadError, build, open_files};
use scenarios::Row;

const RELEASE_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(clap::Args)]
pub(crate) struct Options {
    #[command(flatten)]
    common: CommonArgs,
    /// I/O driver of the broker: auto, uring or epoll.
    #[arg(long, default_value = "auto")]
    io: String,
    /// Inboxes to use once and then leave idle.
    #[arg(long, default_value_t = 1_000_000)]
    idle_inboxes: usize,
    /// Long polls to park, each with its own connection and inbox.
    #[arg(long, default_value_t = 10_000)]
    parked: usize,
    /// Inboxes in the throughput comparison with a single inbox.
    #[arg(long, default_value_t = 100_000)]
    inboxes: usize,
    /// Size of the message burst in MiB (at most 150).
    #[arg(long, default_value_t = 150, value_parser = clap::value_parser!(u16).range(1..=150))]
    burst_mib: u16,
    /// Size of the connection burst.
    #[arg(long, default_value_t = 10_000)]
    burst_connections: usize,
    /// Also write the bytes per idle inbox to this file as JSON.
    #[arg(long)]
    save: Option<PathBuf>,
    /// Do not fail on missed goals (for smoke runs).
    #[arg(long)]
    no_verdict: bool,
}

pub(crate) fn run(options: &Options) -> Result<Vec<String>, LoadError> {
    open_files::raise_limit(options.parked.max(options.burst_connections))?;
    let program = build::broker(options.common.broker.as_deref(), None)?;
    let launcher = Launcher {
        interrupt: Interrupt::install()?,
        program: &program,
        io: &options.io,
        cpus: options.common.cpus()?,
        release_timeout: if options.no_verdict { Duration::ZERO } else { RELEASE_TIMEOUT },
    };
    let mut rows = Vec::new();
    eprintln!("idle inboxes");
    let idle = scenarios::idle_inboxes(&launcher, options.idle_inboxes)?;
    if let Some(path) = &options.save {
        std::fs::write(path, serde_json::json!({"idle_inbox_bytes": idle.measured}).to_string())?;
    }
    rows.push(idle);
    eprintln!("parked pops");
    rows.push(scenarios::parked(&launcher, options.parked)?);
    eprintln!("inbox scaling");
    rows.extend(scenarios::inbox_scaling(&launcher, options.inboxes, options.common.rounds)?);
    eprintln!("burst of messages");
    rows.push(scenarios::burst_of_messages(&launcher, usize::from(options.burst_mib))?);
    eprintln!("burst of connections");
    rows.push(scenarios::burst_of_connections(&launcher, options.burst_connections)?);
    report::print(&table(options, &launcher, &rows))?;
    let missed_goals = rows
        .iter()
        .filter(|_| !options.no_verdict)
        .filter_map(|row| row.goal.failure(&row.label, row.measured, row.unit));
    Ok(missed_goals.collect())
}

fn table(options: &Options, launcher: &Launcher<'_>, rows: &[Row]) -> String {
    let mut table = Table::new([
        Left("Measurement"),
        Right("Goal"),
        Right("Measured"),
        Left("Met"),
        Left("Notes"),
    ]);
    for row in rows {
        let met = if options.no_verdict { "not checked" } else { row.goal.met_label(row.measured) };
        let digits = if row.unit == "bytes" { 0 } else { 2 };
        table.row([
            row.label.clone(),
            format!("{} {}", row.goal, row.unit),
            format!("{:.digits$} {}", row.measured, row.unit),
            met.to_owned(),
            row.note.clone(),
        ]);
    }
    format!(
        "Broker on CPU {} (one shard, no linger), generator on CPU {}, `QUEEN_IO={}`.\n\n{}",
        launcher.cpus.server,
        launcher.cpus.load,
        options.io,
        table.finish()
    )
}
