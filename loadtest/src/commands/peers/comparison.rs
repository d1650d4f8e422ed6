//! Runs the rounds of the comparison, starting each server on first use.

use std::path::PathBuf;

use queen_loadtest::LoadError;
use queen_loadtest::server::{Cpus, Server};

use super::parked::bytes_per_consumer;
use super::program::Program;
use super::rows::{BATCH, Entry, Method, Params, Row, Sample};
use super::server::{ServerHandle, start_nats, start_redis};

/// Minimum memory budget of the broker; raised if a scenario stores more.
const BROKER_BYTES: u64 = 256 * 1024 * 1024;

/// Connection allowance in addition to the parked consumers.
const OTHER_CONNECTIONS: usize = 200;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum System {
    Broker(Spin),
    Redis,
    /// Core NATS, without JetStream.
    Nats,
    JetStream,
}

/// The broker's busy-poll window (`QUEEN_SPIN_US`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Spin {
    Off,
    /// Longer than the interval between messages, so the broker never sleeps.
    Polling,
    Default,
}

pub(crate) struct Comparison {
    pub(crate) broker: PathBuf,
    pub(crate) redis: Program,
    pub(crate) nats: Program,
    pub(crate) io: String,
    pub(crate) cpus: Cpus,
    pub(crate) params: Params,
    pub(crate) polling_us: u32,
}

/// Servers reused across scenarios, suspended except while being measured.
struct Servers(Vec<(System, ServerHandle)>);

impl Comparison {
    /// Measures the entries of each row back to back, reversing the order in odd rounds to cancel
    /// drift.
    pub(crate) fn run(&self, rounds: u32, rows: &mut [Row]) -> Result<(), LoadError> {
        let mut servers = Servers(Vec::new());
        for round in 0..rounds {
            for row in &mut *rows {
                let mut order: Vec<usize> = (0..row.entries.len()).collect();
                if round % 2 == 1 {
                    order.reverse();
                }
                for index in order {
                    self.params.interrupt.check()?;
                    let outcome = self.measure(&mut servers, row, &row.entries[index])?;
                    let Entry { system, variant, .. } = row.entries[index];
                    let label = &row.label;
                    let values = &outcome.values;
                    eprintln!("round {round}: {label}: {system:?} {variant} {values:.0?}");
                    row.entries[index].samples.push(outcome);
                }
            }
        }
        Ok(())
    }

    fn measure(
        &self,
        servers: &mut Servers,
        row: &Row,
        entry: &Entry,
    ) -> Result<Sample, LoadError> {
        match &entry.method {
            Method::Park => {
                let ServerHandle { server, .. } = &self.start(entry.system)?;
                let waiting = self.params.waiting;
                let interrupt = &self.params.interrupt;
                let bytes = bytes_per_consumer(server, entry.system, waiting, interrupt)?;
                Ok(Sample { values: vec![bytes], idle_fraction: None })
            }
            Method::Run(run) => {
                let server = servers.get(self, entry.system)?;
                let report = server.measure(|address| run(&self.params, address));
                let label = &row.label;
                let system = entry.system;
                let variant = entry.variant;
                let with_context =
                    |error| LoadError::other(format!("{label}, {system:?} {variant}: {error}"));
                let report = report.map_err(with_context)?;
                Ok(Sample { values: row.metric.of(&report), idle_fraction: report.idle_fraction() })
            }
        }
    }

    fn start(&self, system: System) -> Result<ServerHandle, LoadError> {
        match system {
            System::Broker(spin) => self.start_broker(spin).map(ServerHandle::from),
            System::Redis => start_redis(&self.redis, self.cpus),
            System::Nats => start_nats(&self.nats, self.cpus, false),
            System::JetStream => start_nats(&self.nats, self.cpus, true),
        }
    }

    fn start_broker(&self, spin: Spin) -> Result<Server, LoadError> {
        let messages = self.params.batches * u64::from(BATCH);
        let bytes = messages * self.params.timing.payload_bytes as u64;
        let bytes_max = bytes.max(BROKER_BYTES);
        let connections = self.params.waiting + OTHER_CONNECTIONS;
        let mut settings = vec![
            ("QUEEN_MAX_CONNECTIONS", connections.to_string()),
            ("QUEEN_EPHEMERAL_QUEUE_MAX_LENGTH", messages.to_string()),
            ("QUEEN_EPHEMERAL_QUEUE_MAX_BYTES", bytes.to_string()),
            ("QUEEN_EPHEMERAL_MAX_BYTES", bytes_max.to_string()),
        ];
        let spin_us = match spin {
            Spin::Off => Some(0),
            Spin::Polling => Some(self.polling_us),
            Spin::Default => None,
        };
        settings.extend(spin_us.map(|spin_us| ("QUEEN_SPIN_US", spin_us.to_string())));
        Server::one_shard(&self.broker, &self.io, self.cpus, &settings)
    }
}

impl Servers {
    /// Returns the suspended server for `system`, starting it if necessary.
    fn get(&mut self, comparison: &Comparison, system: System) -> Result<&Server, LoadError> {
        let found = self.0.iter().position(|(known, _)| *known == system);
        let at = match found {
            Some(at) => at,
            None => {
                let running = comparison.start(system)?;
                running.server.suspend()?;
                self.0.push((system, running));
                self.0.len() - 1
            }
        };
        Ok(&self.0[at].1.server)
    }
}
