//! `backup` and `restore`: run `pg_dump` and `pg_restore` on the broker's database.

use std::fs::{self, File};
use std::io;
use std::ops::ControlFlow;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use super::{CliError, CliResult, output};
use crate::config::{Config, DatabaseChoice};
use crate::postgres::{ConnectOptions, EmbeddedError, EmbeddedPostgres, address_in};
use crate::server::startup::{connect_options, embedded_config};

const STOP_TIMEOUT: Duration = Duration::from_secs(60);
const ADVANCE_IDS_SQL: &str = "SELECT queen.advance_ids()";

pub(super) fn backup(config: &Config, path: &Path) -> CliResult {
    let database = Database::open(config, false)?;
    // The dump contains every payload and the cluster secret.
    let file = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path);
    let mut file =
        file.map_err(|error| failed(format!("cannot create {}: {error}", path.display())))?;
    let mut dump = || {
        let arguments = [
            "--format=custom",
            "--schema=queen",
            "--exclude-table-data=queen.broker",
        ];
        let mut tool = database.spawn("pg_dump", &arguments)?;
        let progress = output::progress("{spinner} {bytes} written, {elapsed}", 0);
        io::copy(
            &mut progress.wrap_read(tool.stdout.take().expect("piped")),
            &mut file,
        )?;
        finish(tool)?;
        Ok(file.sync_all()?)
    };
    dump().inspect_err(|_| drop(fs::remove_file(path)))
}

pub(super) fn restore(config: &Config, path: &Path) -> CliResult {
    let file = File::open(path)
        .map_err(|error| failed(format!("cannot open {}: {error}", path.display())))?;
    let database = Database::open(config, true)?;
    // The transaction starts with CREATE SCHEMA, so it cannot change existing data.
    let mut tool = database.spawn(
        "pg_restore",
        &[
            "--single-transaction",
            "--no-owner",
            "--no-privileges",
            "--dbname=",
        ],
    )?;
    let progress = output::progress(
        "{wide_bar} {bytes}/{total_bytes}, {elapsed}",
        file.metadata()?.len(),
    );
    let copied = io::copy(
        &mut progress.wrap_read(file),
        &mut tool.stdin.take().expect("piped"),
    );
    finish(tool).map_err(|error| failed(format!("nothing was restored; the target must be a new data directory or a database without the queen schema: {error}")))?;
    let advanced = database
        .spawn("psql", &["--no-psqlrc", "--command", ADVANCE_IDS_SQL])
        .and_then(finish);
    advanced.map_err(|error| failed(format!("the data was restored, but KV versions would repeat; run {ADVANCE_IDS_SQL} before you start a broker: {error}")))?;
    Ok(copied.map(drop)?)
}

fn finish(tool: Child) -> CliResult {
    let output = tool.wait_with_output()?;
    output
        .status
        .success()
        .then_some(())
        .ok_or_else(|| failed(String::from_utf8_lossy(&output.stderr)))
}

fn failed(error: impl ToString) -> CliError {
    CliError::Failed(error.to_string())
}

struct Database {
    options: ConnectOptions,
    /// Empty if the tools are to be found on the `PATH`.
    bin_dir: PathBuf,
    /// An embedded server that no broker is using. It runs until this is dropped.
    server: Option<EmbeddedPostgres>,
}

impl Database {
    fn open(config: &Config, may_create: bool) -> CliResult<Database> {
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
                    server: None,
                });
            }
        };
        let (data_dir, bin_dir) = (
            embedded.data_dir.clone(),
            embedded.installations[0].dir().to_owned(),
        );
        let missing = || {
            failed(format!(
                "no database in {}; set QUEEN_DATA_DIR or DATABASE_URL",
                data_dir.display()
            ))
        };
        if !may_create && !data_dir.exists() {
            return Err(missing());
        }
        let mut server = match EmbeddedPostgres::open(embedded) {
            Err(EmbeddedError::Locked { .. }) => None,
            opened => Some(opened.map_err(failed)?),
        };
        if let Some(server) = &mut server {
            let _progress = output::progress("{spinner} starting PostgreSQL", 0);
            server
                .start(&mut |_| ControlFlow::Continue(()))
                .map_err(failed)?;
        }
        let options = ConnectOptions::for_embedded(&address_in(&data_dir).ok_or_else(missing)?);
        Ok(Database {
            options,
            bin_dir,
            server,
        })
    }

    fn spawn(&self, tool: &str, arguments: &[&str]) -> CliResult<Child> {
        let mut command = Command::new(self.bin_dir.join(tool));
        command
            .arg("--no-password")
            .args(arguments)
            .envs(self.options.libpq_environment());
        let child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn();
        child.map_err(|error| {
            failed(format!(
                "cannot run {tool}: {error}; install the PostgreSQL client tools"
            ))
        })
    }
}

impl Drop for Database {
    fn drop(&mut self) {
        if let Some(server) = &mut self.server {
            server.stop(STOP_TIMEOUT);
        }
    }
}
