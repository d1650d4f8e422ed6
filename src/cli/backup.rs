//! `backup` and `restore`: run `pg_dump` and `pg_restore` on the broker's database.

use std::fs::{self, File};
use std::io::{Read, Seek};
use std::ops::ControlFlow;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread;
use std::time::Duration;

use super::signals::Signals;
use super::{CliError, CliResult, output};
use queen_config::{Config, DatabaseChoice};
use queen_postgres::{
    ConnectOptions, EmbeddedError, EmbeddedPostgres, address_in, choose_installation, lacks_cluster,
};
use queen_server::startup::{connect_options, embedded_config};

const STOP_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Skips the ids and KV versions that may have been issued after the backup was taken.
const ADVANCE_IDS_SQL: &str = "SELECT queen.advance_ids()";

/// Dumps the `queen` schema to `<path>.partial`, and renames that to `path` once it is complete and
/// on disk.
pub(super) fn backup(config: &Config, path: &Path) -> CliResult {
    let check_unused = || match fs::symlink_metadata(path) {
        Ok(_) => Err(failed(format!("{} exists", path.display()))),
        Err(_) => Ok(()),
    };
    check_unused()?;
    let database = Database::open(config, false)?;
    let mut partial = std::path::absolute(path)?;
    partial.as_mut_os_string().push(".partial");
    // The dump contains every payload and the cluster secret.
    let file = File::options().write(true).create_new(true).mode(0o600).open(&partial);
    let file =
        file.map_err(|error| failed(format!("cannot create {}: {error}", partial.display())))?;
    let dump = || {
        let arguments = ["--format=custom", "--schema=queen", "--exclude-table-data=queen.broker"];
        let progress = output::progress("{spinner} {bytes} written, {elapsed}", 0);
        database.run(database.command("pg_dump", &arguments).stdout(file.try_clone()?), || {
            progress.set_position(position(&file))
        })?;
        file.sync_all()?;
        check_unused()?;
        fs::rename(&partial, path)?;
        Ok(File::open(partial.parent().expect("an absolute path"))?.sync_all()?)
    };
    dump().inspect_err(|_| drop(fs::remove_file(&partial)))
}

pub(super) fn restore(config: &Config, path: &Path) -> CliResult {
    let file = File::open(path)
        .map_err(|error| failed(format!("cannot open {}: {error}", path.display())))?;
    let database = Database::open(config, true)?;
    // The transaction starts with CREATE SCHEMA, so it cannot change existing data.
    let arguments = ["--single-transaction", "--no-owner", "--no-privileges", "--dbname="];
    let progress =
        output::progress("{wide_bar} {bytes}/{total_bytes}, {elapsed}", file.metadata()?.len());
    let restored = database
        .run(database.command("pg_restore", &arguments).stdin(file.try_clone()?), || {
            progress.set_position(position(&file))
        });
    restored.map_err(|error| failed(format!("nothing was restored: {error} (a restore needs a complete backup, and a new data directory or a database without the queen schema)")))?;
    let mut psql = database.command("psql", &["--no-psqlrc", "--command", ADVANCE_IDS_SQL]);
    database.run(&mut psql, || ()).map_err(|error| failed(format!("the data was restored, but KV versions would repeat; run {ADVANCE_IDS_SQL} before you start a broker: {error}")))
}

/// Returns the bytes read or written by the child process, which shares this file's offset.
fn position(mut file: &File) -> u64 {
    file.stream_position().unwrap_or(0)
}

fn failed(error: impl ToString) -> CliError {
    CliError::Failed(error.to_string())
}

/// The database to back up or restore, and the PostgreSQL client tools to use on it.
struct Database {
    options: ConnectOptions,
    /// Directory of the client tools; empty to search the `PATH`.
    bin_dir: PathBuf,
    /// `None` for an external server, or an embedded one that a running broker manages.
    _server: Option<TemporaryServer>,
    signals: Signals,
}

/// An embedded server that no broker is using. It runs until this is dropped.
struct TemporaryServer(EmbeddedPostgres);

impl Database {
    /// Locates the configured database, and starts embedded PostgreSQL unless a broker is using it.
    /// `may_create` allows the creation of a new embedded database.
    fn open(config: &Config, may_create: bool) -> CliResult<Database> {
        let signals = Signals::catch()?;
        let embedded = match &config.durable.choice {
            DatabaseChoice::Off { reason, .. } => {
                return Err(failed(format!("there is no database: {reason}")));
            }
            DatabaseChoice::Embedded => embedded_config(config)?,
            DatabaseChoice::Server(settings) => {
                let bin_dir = config.durable.pg_bin_dir.clone().unwrap_or_default();
                return Ok(Database {
                    options: connect_options(settings)?,
                    bin_dir,
                    _server: None,
                    signals,
                });
            }
        };
        let data_dir = embedded.data_dir.clone();
        // Tools of another major version may reject the server, or send settings that it lacks.
        let installation = choose_installation(&data_dir, &embedded.installations);
        let bin_dir = installation.map_err(failed)?.dir().to_owned();
        let missing = || {
            failed(format!(
                "no database in {}; set QUEEN_DATA_DIR or DATABASE_URL",
                data_dir.display()
            ))
        };
        if !may_create && lacks_cluster(&data_dir) {
            return Err(missing());
        }
        let mut server = match EmbeddedPostgres::open(embedded) {
            Err(EmbeddedError::Locked { .. }) => None,
            opened => Some(TemporaryServer(opened.map_err(failed)?)),
        };
        if let Some(TemporaryServer(server)) = &mut server {
            let _progress = output::progress("{spinner} starting PostgreSQL", 0);
            server
                .start(&mut |_| {
                    if signals.interrupted() {
                        ControlFlow::Break(())
                    } else {
                        ControlFlow::Continue(())
                    }
                })
                .map_err(failed)?;
        }
        let options = ConnectOptions::for_embedded(&address_in(&data_dir).ok_or_else(missing)?);
        Ok(Database { options, bin_dir, _server: server, signals })
    }

    fn command(&self, tool: &str, arguments: &[&str]) -> Command {
        let mut command = Command::new(self.bin_dir.join(tool));
        command
            .arg("--no-password")
            .args(arguments)
            .envs(self.options.libpq_environment())
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::piped());
        command
    }

    /// Runs a tool until it exits or a signal arrives, and calls `tick` meanwhile.
    fn run(&self, command: &mut Command, tick: impl Fn()) -> CliResult {
        let mut tool = command.spawn().map_err(|error| {
            let name = command.get_program().display();
            failed(format!("cannot run {name}: {error}; install the PostgreSQL client tools"))
        })?;
        let mut stderr = tool.stderr.take().expect("piped");
        let errors = thread::spawn(move || {
            let mut bytes = Vec::new();
            let _ = stderr.read_to_end(&mut bytes);
            String::from_utf8_lossy(&bytes).into_owned()
        });
        while tool.try_wait()?.is_none() {
            if self.signals.interrupted() {
                tool.kill()?;
            }
            tick();
            thread::sleep(POLL_INTERVAL);
        }
        if tool.wait()?.success() {
            Ok(())
        } else if self.signals.interrupted() {
            Err(failed("interrupted"))
        } else {
            Err(failed(errors.join().expect("a panic aborts").trim()))
        }
    }
}

impl Drop for TemporaryServer {
    fn drop(&mut self) {
        self.0.stop(STOP_TIMEOUT);
    }
}
