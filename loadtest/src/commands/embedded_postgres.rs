//! Helpers for benchmarks that run their own PostgreSQL server.

use std::io;
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::time::Duration;

use queen_loadtest::LoadError;
use queen_loadtest::interrupt::Interrupt;
use queen_postgres::{Address, EmbeddedPostgres, Installation, find_installations};

/// Time allowed for a clean shutdown before the server is killed.
pub(crate) const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// Finds the PostgreSQL binaries the same way as the broker.
pub(crate) fn installations() -> Result<Vec<Installation>, LoadError> {
    let bin_dir = std::env::var_os("QUEEN_PG_BIN").map(PathBuf::from);
    match find_installations(bin_dir.as_deref()).map_err(io::Error::other)? {
        installations if !installations.is_empty() => Ok(installations),
        _ => Err(LoadError::other("PostgreSQL not found; install it or set QUEEN_PG_BIN")),
    }
}

/// Starts the server and waits until it accepts connections or the benchmark is interrupted.
pub(crate) fn start(server: &mut EmbeddedPostgres, interrupt: &Interrupt) -> Result<(), LoadError> {
    server
        .start(&mut |_| match interrupt.check() {
            Ok(()) => ControlFlow::Continue(()),
            Err(_) => ControlFlow::Break(()),
        })
        .map_err(io::Error::other)?;
    Ok(())
}

pub(crate) fn client_config(address: &Address) -> postgres::Config {
    let mut config = postgres::Config::new();
    config
        .host_path(&address.socket_dir)
        .port(address.port)
        .user(address.user)
        .dbname(address.database);
    config
}
