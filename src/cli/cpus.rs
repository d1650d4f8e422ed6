//! `queen cpus`: prints how to divide this host's CPUs, as shell assignments.

use clap::Args;
use queen_config::CpuDivision;
use queen_types::limits::SHARDS_MAX;

use super::{CliError, CliResult, output, with_host};

#[derive(Args)]
pub(super) struct CpusArgs {
    /// Number of shards; by default, the broker gets about half of the physical cores
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=i64::from(SHARDS_MAX)))]
    shards: Option<u16>,
    /// Reserve nothing for a load generator, as QUEEN_PIN=auto does
    #[arg(long)]
    all: bool,
}

pub(super) fn run(args: &CpusArgs) -> CliResult {
    let divide = if args.all { CpuDivision::broker_alone } else { CpuDivision::with_load };
    with_host(|host| {
        let division = divide(host, args.shards).map_err(CliError::Usage)?;
        if let Some(warning) = division.isolation_warning(host) {
            output::warn(warning);
        }
        output::line(division)
    })?
}
