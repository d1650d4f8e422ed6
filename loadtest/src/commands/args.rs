//! Command-line options shared by several subcommands.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use queen_loadtest::LoadError;
use queen_loadtest::load::Load;
use queen_loadtest::schedule::{RunLength, seconds};
use queen_loadtest::server::Cpus;

/// Enough producer connections that pushes do not queue behind each other.
const DELIVERY_PRODUCERS: usize = 8;

#[derive(Args, Debug)]
pub(crate) struct CommonArgs {
    /// Broker executable. Default: build it with the release profile.
    #[arg(long)]
    pub(crate) broker: Option<PathBuf>,
    /// CPU for the servers. Default: the first available CPU.
    #[arg(long)]
    server_cpu: Option<usize>,
    /// CPU for the generator. Default: the second available CPU.
    #[arg(long)]
    load_cpu: Option<usize>,
    /// Number of rounds; the median is reported.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) rounds: u32,
}

impl CommonArgs {
    pub(crate) fn cpus(&self) -> Result<Cpus, LoadError> {
        Cpus::choose(self.server_cpu, self.load_cpu)
    }
}

#[derive(Args, Clone, Copy, Debug)]
pub(crate) struct TimingArgs {
    /// Duration of each closed-loop measurement in seconds.
    #[arg(long = "duration-s", default_value = "2", value_parser = parse_seconds)]
    pub(crate) duration: Duration,
    /// Warm-up before each measurement in seconds.
    #[arg(long = "warmup-s", default_value = "0.3", value_parser = parse_seconds)]
    warmup: Duration,
    /// Messages per second in the delivery measurement.
    #[arg(long, default_value_t = 2_000.0)]
    pub(crate) delivery_rate: f64,
    /// Duration of each delivery measurement in seconds.
    #[arg(long = "delivery-duration-s", default_value = "5", value_parser = parse_seconds)]
    delivery_duration: Duration,
    /// Payload size in bytes.
    #[arg(long, default_value_t = 256)]
    pub(crate) payload_bytes: usize,
}

impl TimingArgs {
    pub(crate) fn closed_loop(&self, address: SocketAddr, connections: usize) -> Load {
        Load {
            warmup: self.warmup,
            run_length: RunLength::Time(self.duration),
            ..Load::closed_loop(address, connections, self.payload_bytes)
        }
    }

    /// Returns the open-loop load for measuring delivery latency.
    pub(crate) fn delivery(&self, address: SocketAddr, queues: usize) -> Load {
        Load {
            queues,
            rate_per_s: self.delivery_rate,
            run_length: RunLength::Time(self.delivery_duration),
            ..self.closed_loop(address, DELIVERY_PRODUCERS)
        }
    }
}

fn parse_seconds(text: &str) -> Result<Duration, Box<dyn std::error::Error + Send + Sync>> {
    Ok(seconds(text.parse()?)?)
}
