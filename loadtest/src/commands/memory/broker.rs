//! Starts a broker for memory measurements (one shard, no linger, no database) and samples its RSS.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use queen_loadtest::LoadError;
use queen_loadtest::interrupt::Interrupt;
use queen_loadtest::pin::start_on;
use queen_loadtest::server::{Cpus, Server};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// RSS is stable once it stays within [`STABLE_TOLERANCE_BYTES`] for this long.
const STABLE_PERIOD: Duration = Duration::from_secs(3);

const STABLE_TOLERANCE_BYTES: u64 = 256 * 1024;

const STABLE_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(crate) struct Broker {
    pub(crate) server: Server,
    interrupt: Interrupt,
}

#[derive(Debug)]
pub(crate) struct Launcher<'a> {
    pub(crate) interrupt: Interrupt,
    pub(crate) program: &'a Path,
    pub(crate) io: &'a str,
    pub(crate) cpus: Cpus,
    /// How long to wait for memory to be released after a burst.
    pub(crate) release_timeout: Duration,
}

impl Launcher<'_> {
    pub(crate) fn broker(&self) -> Result<Broker, LoadError> {
        let mut command = Command::new(self.program);
        command.envs([
            ("QUEEN_IO", self.io),
            ("QUEEN_DURABLE", "off"),
            ("QUEEN_SHARDS", "1"),
            ("QUEEN_EPHEMERAL_LINGER_S", "0"),
            ("QUEEN_EPHEMERAL_MAX_BYTES", "4294967296"),
            ("QUEEN_LOG", "error"),
        ]);
        let Cpus { server, load } = self.cpus;
        Ok(Broker {
            server: start_on(&[server], load, || Server::spawn(&mut command))?,
            interrupt: self.interrupt.clone(),
        })
    }
}

impl Broker {
    pub(crate) fn wait_for_next_sample(&self) -> Result<(), LoadError> {
        self.interrupt.wait_until(Instant::now() + POLL_INTERVAL)
    }

    /// Waits for the RSS to stabilise and returns it in bytes.
    pub(crate) fn stable_rss(&self) -> Result<u64, LoadError> {
        let started = Instant::now();
        let mut rss = self.server.resident_bytes()?;
        let mut since = Instant::now();
        while since.elapsed() < STABLE_PERIOD {
            if started.elapsed() > STABLE_TIMEOUT {
                return Err(LoadError::other(
                    "timed out waiting for the broker's RSS to stabilise",
                ));
            }
            self.wait_for_next_sample()?;
            let now = self.server.resident_bytes()?;
            if now.abs_diff(rss) > STABLE_TOLERANCE_BYTES {
                rss = now;
                since = Instant::now();
            }
        }
        self.server.resident_bytes()
    }
}
