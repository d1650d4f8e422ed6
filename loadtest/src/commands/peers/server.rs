//! Starts Redis and NATS under the same conditions as the broker: one core and no persistence.

use std::net::SocketAddr;
use std::process::{Command, Stdio};

use queen_loadtest::LoadError;
use queen_loadtest::pin::start_on;
use queen_loadtest::server::{Cpus, Server, free_address};

use super::program::Program;
use crate::commands::temp_dir::TempDir;

/// A server and its store directory, which JetStream requires even for in-memory streams.
#[derive(Debug)]
pub(crate) struct ServerHandle {
    // Declared first so that it stops before the directory is removed.
    pub(crate) server: Server,
    _store: Option<TempDir>,
}

impl From<Server> for ServerHandle {
    fn from(server: Server) -> ServerHandle {
        ServerHandle { server, _store: None }
    }
}

pub(crate) fn start_redis(program: &Program, cpus: Cpus) -> Result<ServerHandle, LoadError> {
    let address = free_address()?;
    let mut command = program.command();
    command
        .args(["--bind", &address.ip().to_string()])
        .args(["--port", &address.port().to_string()])
        .args(["--save", "", "--appendonly", "no"])
        // The server has no password but listens only on loopback.
        .args(["--protected-mode", "no"])
        .args(["--maxclients", "20000"])
        .args(["--loglevel", "warning"]);
    let start = || Server::spawn_at(address, &mut command);
    Ok(start_on(&[cpus.server], cpus.load, start)?.into())
}

pub(crate) fn start_nats(
    program: &Program,
    cpus: Cpus,
    jetstream: bool,
) -> Result<ServerHandle, LoadError> {
    let address = free_address()?;
    let store = jetstream.then(|| TempDir::new("jetstream")).transpose()?;
    let mut command = nats_command(program, address);
    if let Some(dir) = &store {
        command.arg("--jetstream").arg("--store_dir").arg(dir.path());
    }
    let start = || Server::spawn_at(address, &mut command);
    Ok(ServerHandle { server: start_on(&[cpus.server], cpus.load, start)?, _store: store })
}

/// Starts a cluster of two NATS servers on the same core.
pub(crate) fn start_nats_pair(program: &Program, cpus: Cpus) -> Result<[Server; 2], LoadError> {
    let seed = format!("nats://{}", free_address()?);
    let start = |arguments: &[&str]| {
        let address = free_address()?;
        let mut command = nats_command(program, address);
        command.args(["--cluster_name", "load"]).args(arguments);
        start_on(&[cpus.server], cpus.load, || Server::spawn_at(address, &mut command))
    };
    // Port -1 selects a free port.
    Ok([
        start(&["--cluster", &seed])?,
        start(&["--cluster", "nats://127.0.0.1:-1", "--routes", &seed])?,
    ])
}

fn nats_command(program: &Program, address: SocketAddr) -> Command {
    let mut command = program.command();
    command
        .args(["--addr", &address.ip().to_string()])
        .args(["--port", &address.port().to_string()])
        // Match the single core it is pinned to.
        .env("GOMAXPROCS", "1")
        // NATS logs routine startup and shutdown messages to stderr.
        .stderr(Stdio::null());
    command
}
