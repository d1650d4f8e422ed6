//! `backup` and `restore`: run `pg_dump` and `pg_restore` on the broker's database.

use std::fs::{self, File};
use std::io::{self, Read, Seek, Write};
use std::ops::ControlFlow;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use indicatif::HumanBytes;
use rustix::event::PollFlags;

use super::backup_tools::InstalledTools;
use super::signals::Signals;
use super::{CliError, CliResult, output};
use queen_config::{Config, DatabaseChoice};
use queen_postgres::{
    ClientTools, ConnectOptions, EmbeddedError, EmbeddedPostgres, address_in, hide_quoted,
    lacks_cluster,
};
use queen_server::startup::{connect_options, embedded_config};

const STOP_TIMEOUT: Duration = Duration::from_secs(60);
/// Time to clean up after a signal, which includes stopping the server.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Skips the ids and KV versions that may have been issued after the backup was taken.
const ADVANCE_IDS_SQL: &str = "SELECT queen.advance_ids()";
/// The first bytes of a dump.
const DUMP_MAGIC: &[u8] = b"PGDMP";
/// The major version that added `transaction_timeout`, which its `pg_restore` always sets.
const TRANSACTION_TIMEOUT_VERSION: u32 = 17;
/// Variables of libpq that the broker ignores, and that could lead the tools to another server or
/// database. The user is the default database, and proxies route by options and by SNI.
const IGNORED_VARIABLES: [&str; 6] =
    ["PGSERVICE", "PGDATABASE", "PGUSER", "PGLOADBALANCEHOSTS", "PGOPTIONS", "PGSSLSNI"];

/// Dumps the `queen` schema to `<path>.partial`, and renames that to `path` once it is complete and
/// on disk.
pub(super) fn backup(config: &Config, path: &Path) -> CliResult {
    let check_unused = || match fs::symlink_metadata(path) {
        Ok(_) => Err(failed(format!("{} exists", path.display()))),
        Err(_) => Ok(()),
    };
    check_unused()?;
    let installed = InstalledTools::find(config)?;
    let database = Database::open(config, false)?;
    let tools = installed.for_backup(database.version(installed.newest())?)?;
    let source = database.name(tools)?;
    let mut partial = std::path::absolute(path)?;
    partial.as_mut_os_string().push(".partial");
    let cannot_create =
        |error: io::Error| failed(format!("cannot create {}: {error}", partial.display()));
    remove_abandoned(&partial).map_err(cannot_create)?;
    // The dump contains every payload and the cluster secret.
    let file = File::options().write(true).create_new(true).mode(0o600).open(&partial);
    let file = file.map_err(cannot_create)?;
    // Opened again so that `pg_dump`, which can outlive this process, does not inherit the lock.
    let lock = open_locked(&partial).map_err(cannot_create)?;
    if lock.metadata()?.ino() != file.metadata()?.ino() {
        return Err(cannot_create(io::ErrorKind::AlreadyExists.into()));
    }
    let dump = || -> CliResult {
        let arguments = ["--format=custom", "--schema=queen", "--exclude-table-data=queen.broker"];
        let progress = output::progress("{spinner} {bytes} written, {elapsed}", 0);
        let tool =
            Tool::spawn(database.command(tools, "pg_dump", &arguments).stdout(file.try_clone()?))?;
        tool.wait(&database.signals, || progress.set_position(position(&file)))?;
        file.sync_all()?;
        check_unused()?;
        fs::rename(&partial, path)?;
        Ok(File::open(partial.parent().expect("an absolute path"))?.sync_all()?)
    };
    if let Err(error) = dump() {
        let _ = fs::remove_file(&partial);
        return Err(failed(format!("cannot back up {source}: {error}")));
    }
    let size = HumanBytes(file.metadata()?.len());
    output::line(format!("Wrote {size} to {} from {source}.", path.display()))
}

/// Removes the partial file of a backup that was killed. Any other file stays.
fn remove_abandoned(partial: &Path) -> io::Result<()> {
    if !fs::symlink_metadata(partial).is_ok_and(|metadata| metadata.is_file()) {
        return Ok(());
    }
    let file = open_locked(partial)?;
    let mut start = Vec::new();
    (&file).take(DUMP_MAGIC.len() as u64).read_to_end(&mut start)?;
    if DUMP_MAGIC.starts_with(&start) {
        fs::remove_file(partial)?;
    }
    Ok(())
}

fn open_locked(path: &Path) -> io::Result<File> {
    let file = File::options().read(true).write(true).open(path)?;
    let locked = file.try_lock();
    if let Err(std::fs::TryLockError::WouldBlock) = locked {
        return Err(io::Error::other("another backup is writing it"));
    }
    locked?;
    Ok(file)
}

/// Loads a dump and advances the ids in one transaction. `pg_restore` writes its statements to
/// `psql`, and only this process sends the `COMMIT`, so a kill cannot leave half a restore.
pub(super) fn restore(config: &Config, path: &Path) -> CliResult {
    let file = File::open(path)
        .map_err(|error| failed(format!("cannot open {}: {error}", path.display())))?;
    let installed = InstalledTools::find(config)?;
    let database = Database::open(config, true)?;
    let server_version = database.version(installed.newest())?;
    let tools = installed.for_restore(server_version, dump_format(&file))?;
    let target = database.name(tools)?;
    let progress =
        output::progress("{wide_bar} {bytes}/{total_bytes}, {elapsed}", file.metadata()?.len());
    let tick = || progress.set_position(position(&file));
    let (reader, mut script) = io::pipe()?;
    script.write_all(b"BEGIN;\n")?;
    let arguments = ["--no-psqlrc", "--set=ON_ERROR_STOP=on", "--file=-"];
    let psql = Tool::spawn(database.command(tools, "psql", &arguments).stdin(reader))?;
    let write_script = || -> CliResult {
        // The script starts with CREATE SCHEMA, so it cannot change existing data.
        let arguments = ["--no-owner", "--no-privileges", "--file=-"];
        let mut output = script.try_clone()?;
        let needs_filter =
            (server_version + 1..=tools.version).contains(&TRANSACTION_TIMEOUT_VERSION);
        let filter = needs_filter.then(|| omit_transaction_timeout(&mut output)).transpose()?;
        let mut command = database.command(tools, "pg_restore", &arguments);
        let pg_restore = Tool::spawn(command.stdin(file.try_clone()?).stdout(output))?;
        // The filter ends only when every copy of its input is closed.
        drop(command);
        pg_restore.wait(&database.signals, tick)?;
        filter.map_or(Ok(()), |filter| filter.wait(&database.signals, tick))?;
        database.signals.wait_until_ready(&script, PollFlags::OUT)?;
        Ok((&script).write_all(format!("{ADVANCE_IDS_SQL};\nCOMMIT;\n").as_bytes())?)
    };
    let written = write_script();
    drop(script);
    match (written, psql.wait(&database.signals, tick)) {
        (Ok(()), Ok(())) => output::line(format!("Restored {} to {target}.", path.display())),
        (Ok(()), Err(_)) if database.signals.interrupted() => {
            Err(failed("interrupted; either all data was restored or none, so run it again"))
        }
        // An error of `psql` comes first, because it also makes `pg_restore` fail.
        (_, Err(error)) | (Err(error), _) => Err(failed(format!(
            "nothing was restored to {target}: {error} (a restore needs a complete backup, and a \
             new data directory or a database without the queen schema)"
        ))),
    }
}

/// Returns the minor version of a dump's format, or `None` if `file` is a pipe or not a dump.
fn dump_format(file: &File) -> Option<u8> {
    let mut header = [0; DUMP_MAGIC.len() + 2];
    file.read_exact_at(&mut header, 0).ok()?;
    header.strip_prefix(DUMP_MAGIC).map(|version| version[1])
}

/// Puts a filter in front of `script` that removes a setting that older servers reject from the
/// script's preamble.
fn omit_transaction_timeout(script: &mut io::PipeWriter) -> CliResult<Tool> {
    let (input, writer) = io::pipe()?;
    let mut sed = Command::new("sed");
    sed.arg("1,/^CREATE /{/^SET transaction_timeout = 0;$/d;}").env("LC_ALL", "C");
    Tool::spawn(sed.stdin(input).stdout(std::mem::replace(script, writer)).stderr(Stdio::piped()))
}

/// Returns the bytes read or written by the child process, which shares this file's offset.
fn position(mut file: &File) -> u64 {
    file.stream_position().unwrap_or(0)
}

fn failed(error: impl ToString) -> CliError {
    CliError::Failed(error.to_string())
}

/// The database to back up or restore.
struct Database {
    options: ConnectOptions,
    /// `None` for an external server.
    data_dir: Option<PathBuf>,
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
        let signals = Signals::catch_with_timeout(CLEANUP_TIMEOUT)?;
        let embedded = match &config.durable.choice {
            DatabaseChoice::Off { reason, .. } => {
                return Err(failed(format!("there is no database: {reason}")));
            }
            DatabaseChoice::Embedded => embedded_config(config)?,
            DatabaseChoice::Server(settings) => {
                let options = connect_options(settings)?;
                return Ok(Database { options, data_dir: None, _server: None, signals });
            }
        };
        let data_dir = std::path::absolute(&embedded.data_dir)?;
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
        Ok(Database { options, data_dir: Some(data_dir), _server: server, signals })
    }

    /// Queries the server's major version, which `psql` of any version can do.
    fn version(&self, tools: &ClientTools) -> CliResult<u32> {
        let text = self.query(tools, "SHOW server_version_num")?;
        match text.parse::<u32>() {
            Ok(number) => Ok(number / 10_000),
            Err(_) => Err(failed(format!("psql printed {text:?} instead of the server's version"))),
        }
    }

    /// Describes the database for messages. For an external server, `psql` reports what it connected to.
    fn name(&self, tools: &ClientTools) -> CliResult<String> {
        match &self.data_dir {
            Some(dir) => Ok(format!("the embedded database in {}", dir.display())),
            None => self.query(tools, r#"\echo database :"DBNAME" on :HOST, port :PORT"#),
        }
    }

    /// Returns the output of a short statement or meta-command.
    fn query(&self, tools: &ClientTools, command: &str) -> CliResult<String> {
        let arguments = ["--no-psqlrc", "--tuples-only", "--command", command];
        let (output, writer) = io::pipe()?;
        let psql = Tool::spawn(self.command(tools, "psql", &arguments).stdout(writer))?;
        psql.wait(&self.signals, || ()).map_err(|error| failed(hide_quoted(&error.to_string())))?;
        Ok(io::read_to_string(output)?.trim().to_owned())
    }

    fn command(&self, tools: &ClientTools, tool: &str, arguments: &[&str]) -> Command {
        let mut command = Command::new(tools.dir.join(tool));
        for name in IGNORED_VARIABLES {
            command.env_remove(name);
        }
        command
            .arg("--no-password")
            .args(arguments)
            .envs(self.options.libpq_environment())
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::piped());
        command
    }
}

/// A running child process.
struct Tool {
    process: Child,
    /// Collects its standard error.
    errors: JoinHandle<String>,
}

impl Tool {
    fn spawn(command: &mut Command) -> CliResult<Tool> {
        let mut process = command.spawn().map_err(|error| {
            let name = command.get_program().display();
            failed(format!("cannot run {name}: {error}"))
        })?;
        let mut stderr = process.stderr.take().expect("piped");
        let errors = thread::spawn(move || {
            let mut bytes = Vec::new();
            let _ = stderr.read_to_end(&mut bytes);
            String::from_utf8_lossy(&bytes).into_owned()
        });
        Ok(Tool { process, errors })
    }

    /// Waits until the tool exits, and calls `tick` meanwhile. Kills it if a signal arrives.
    fn wait(mut self, signals: &Signals, tick: impl Fn()) -> CliResult {
        while self.process.try_wait()?.is_none() {
            if signals.interrupted() {
                self.process.kill()?;
            }
            tick();
            #[expect(clippy::disallowed_methods, reason = "polls a child process")]
            thread::sleep(POLL_INTERVAL);
        }
        if self.process.wait()?.success() {
            Ok(())
        } else if signals.interrupted() {
            Err(failed("interrupted"))
        } else {
            Err(failed(self.errors.join().expect("a panic aborts").trim()))
        }
    }
}

impl Drop for TemporaryServer {
    fn drop(&mut self) {
        self.0.stop(STOP_TIMEOUT);
    }
}
