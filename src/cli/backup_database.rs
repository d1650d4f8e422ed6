//! Locates the database of `backup` and `restore`, and points PostgreSQL's client tools at it.

use std::fs::{self, File};
use std::io::{self, Write};
use std::ops::ControlFlow;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use rustix::fs::{MemfdFlags, memfd_create};

use super::backup_tools::{Tool, failed};
use super::signals::Signals;
use super::{CliResult, output};
use queen_config::{Config, DatabaseChoice};
use queen_postgres::{
    ClientTools, ConnectOptions, EmbeddedConfig, EmbeddedError, EmbeddedPostgres, Progress,
    address_in, hide_quoted, lacks_cluster, tool_command,
};
use queen_server::startup::{connect_options, embedded_config};

const STOP_TIMEOUT: Duration = Duration::from_secs(60);
/// Time to clean up after a signal, which includes stopping the server.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(90);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    Backup,
    /// May create an embedded database.
    Restore,
}

/// The database to back up or restore.
pub(super) struct Database {
    /// The server's major version.
    pub(super) version: u32,
    target: Target,
    /// `None` for an external server.
    data_dir: Option<PathBuf>,
    /// `None` for an external server, or an embedded one that a running broker manages.
    server: Option<TemporaryServer>,
    pub(super) signals: Signals,
}

impl Database {
    /// Locates the configured database, and starts embedded PostgreSQL unless a broker is using it.
    /// `tools` may have any version.
    pub(super) fn open(
        config: &Config,
        access: Access,
        tools: &ClientTools,
    ) -> CliResult<Database> {
        let signals = Signals::catch_with_timeout(CLEANUP_TIMEOUT)?;
        let embedded = match &config.durable.choice {
            DatabaseChoice::Off { reason, .. } => {
                return Err(failed(format!("there is no database: {reason}")));
            }
            DatabaseChoice::Embedded => embedded_config(config)?,
            DatabaseChoice::Server(settings) => {
                let (target, version) = Target::find(&connect_options(settings)?, tools, &signals)?;
                return Ok(Database { version, target, data_dir: None, server: None, signals });
            }
        };
        let data_dir = std::path::absolute(&embedded.data_dir)?;
        let missing = || {
            failed(format!(
                "no database in {}; set QUEEN_DATA_DIR or DATABASE_URL",
                data_dir.display()
            ))
        };
        if access == Access::Backup && lacks_cluster(&data_dir) {
            return Err(missing());
        }
        let embedded = EmbeddedConfig { is_for_restore: access == Access::Restore, ..embedded };
        let server = TemporaryServer::start(embedded, &signals)?;
        let options = ConnectOptions::for_embedded(&address_in(&data_dir).ok_or_else(missing)?);
        let (target, version) = Target::find(&options, tools, &signals)?;
        Ok(Database { version, target, data_dir: Some(data_dir), server, signals })
    }

    /// Describes the database for messages. For an external server, `psql` reports what it connected to.
    pub(super) fn name(&self, tools: &ClientTools) -> CliResult<String> {
        let command = r#"\echo database :"DBNAME" on :HOST, port :PORT"#;
        match &self.data_dir {
            Some(dir) => Ok(format!("the embedded database in {}", dir.display())),
            None => self.target.query(tools, command, &self.signals),
        }
    }

    pub(super) fn command(&self, tools: &ClientTools, tool: &str, arguments: &[&str]) -> Command {
        self.target.command(tools, tool, arguments)
    }

    /// Keeps an embedded database that [`Database::open`] has created. Otherwise a drop removes it.
    pub(super) fn finish_restore(&self) -> CliResult {
        self.server.as_ref().map_or(Ok(()), |it| it.server.finish_restore().map_err(failed))
    }
}

/// An embedded server that no broker is using. It runs until this is dropped.
struct TemporaryServer {
    server: EmbeddedPostgres,
    unused_dir: Option<UnusedDir>,
}

impl TemporaryServer {
    /// Returns `None` if a broker is using the data directory.
    fn start(config: EmbeddedConfig, signals: &Signals) -> CliResult<Option<TemporaryServer>> {
        let unused_dir = UnusedDir::at(&config.data_dir);
        let mut temporary = match EmbeddedPostgres::open(config) {
            Ok(server) => TemporaryServer { server, unused_dir },
            Err(EmbeddedError::Locked { .. }) => return Ok(None),
            Err(error) => {
                if let Some(dir) = &unused_dir {
                    dir.reset();
                }
                return Err(failed(error));
            }
        };
        let _progress = output::progress("{spinner} starting PostgreSQL", 0);
        let report = &mut |_: Progress<'_>| {
            if signals.interrupted() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        };
        temporary.server.start(report).map_err(failed)?;
        Ok(Some(temporary))
    }
}

impl Drop for TemporaryServer {
    fn drop(&mut self) {
        self.server.stop(STOP_TIMEOUT);
        // A cluster that remains is still marked as unfinished, so brokers reject it.
        let _ = self.server.discard_unfinished_restore();
        if let Some(dir) = &self.unused_dir {
            dir.reset();
        }
    }
}

/// A data directory that was missing or empty before this command.
struct UnusedDir {
    path: PathBuf,
    was_missing: bool,
}

impl UnusedDir {
    fn at(path: &Path) -> Option<UnusedDir> {
        let was_missing =
            fs::symlink_metadata(path).is_err_and(|error| error.kind() == io::ErrorKind::NotFound);
        let is_empty = fs::read_dir(path).is_ok_and(|mut entries| entries.next().is_none());
        (was_missing || is_empty).then(|| UnusedDir { path: path.to_owned(), was_missing })
    }

    /// Removes the files of a failed restore.
    fn reset(&self) {
        if !lacks_cluster(&self.path) {
            return;
        }
        // Only the lock, the log and the like. A subdirectory would belong to another process.
        for entry in fs::read_dir(&self.path).into_iter().flatten().flatten() {
            let _ = fs::remove_file(entry.path());
        }
        if self.was_missing {
            let _ = fs::remove_dir(&self.path);
        }
    }
}

/// Hosts that share their TLS settings, as libpq requires.
struct Target {
    options: ConnectOptions,
    /// The system's root certificates, because libpq before version 16 cannot find them.
    system_roots: Option<File>,
}

impl Target {
    /// Returns the first hosts of `options` that work, and the server's major version.
    fn find(
        options: &ConnectOptions,
        tools: &ClientTools,
        signals: &Signals,
    ) -> CliResult<(Target, u32)> {
        let mut errors = Vec::new();
        for options in options.split_by_tls() {
            let system_roots = options.uses_system_roots().then(export_system_roots).transpose()?;
            let target = Target { options, system_roots };
            match target.query(tools, "SHOW server_version_num", signals) {
                Ok(text) => {
                    let number: u32 = text.parse().map_err(|_| {
                        failed(format!("psql printed {text:?} instead of the server's version"))
                    })?;
                    return Ok((target, number / 10_000));
                }
                Err(error) => {
                    let text = error.to_string();
                    let is_tls = text.contains("SSL") || text.contains("certificate");
                    errors.push(text);
                    errors.extend(target.options.tls_remedy().filter(|_| is_tls));
                }
            }
        }
        Err(failed(errors.join("; ")))
    }

    /// Returns the output of a short statement or meta-command.
    fn query(&self, tools: &ClientTools, command: &str, signals: &Signals) -> CliResult<String> {
        let arguments = ["--no-psqlrc", "--tuples-only", "--command", command];
        let (output, writer) = io::pipe()?;
        let psql = Tool::spawn(self.command(tools, "psql", &arguments).stdout(writer))?;
        psql.wait(signals, || ()).map_err(|error| failed(hide_quoted(&error.to_string())))?;
        Ok(io::read_to_string(output)?.trim().to_owned())
    }

    fn command(&self, tools: &ClientTools, tool: &str, arguments: &[&str]) -> Command {
        let mut command = tool_command(&tools.dir.join(tool));
        command
            .arg("--no-password")
            .args(arguments)
            .envs(self.options.libpq_environment())
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::piped());
        if let Some(file) = &self.system_roots {
            command.env("PGSSLROOTCERT", format!("/proc/self/fd/{}", file.as_raw_fd()));
        }
        command
    }
}

/// Writes the system's root certificates to a PEM file in memory, which child processes inherit.
/// [`ConnectOptions::parse`] has rejected a lack of them, unless all hosts are sockets.
fn export_system_roots() -> io::Result<File> {
    let mut file = File::from(memfd_create("roots", MemfdFlags::empty())?);
    for certificate in queen_tls::pem::system_certificates().unwrap_or_default() {
        let encoded = BASE64_STANDARD.encode(certificate);
        let lines = Vec::from_iter(encoded.as_bytes().chunks(64)).join(&b'\n');
        let parts =
            [&b"-----BEGIN CERTIFICATE-----\n"[..], &lines, b"\n-----END CERTIFICATE-----\n"];
        file.write_all(&parts.concat())?;
    }
    Ok(file)
}
