//! `backup` and `restore`: run `pg_dump` and `pg_restore` on the broker's database.

use std::fs::{self, File};
use std::io::{self, Read, Seek, Write};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::process::{Command, Stdio};

use indicatif::HumanBytes;
use rustix::event::PollFlags;

use super::backup_database::{Access, Database};
use super::backup_tools::{InstalledTools, Tool, failed};
use super::{CliResult, output};
use queen_config::Config;

/// The first bytes of a dump.
const DUMP_MAGIC: &[u8] = b"PGDMP";
/// The major version that added `transaction_timeout`, which its `pg_restore` always sets.
const TRANSACTION_TIMEOUT_VERSION: u32 = 17;

/// Dumps the `queen` schema to `<path>.partial`, and renames that to `path` once it is complete and
/// on disk.
pub(super) fn backup(config: &Config, path: &Path) -> CliResult {
    let check_unused = || match fs::symlink_metadata(path) {
        Ok(_) => Err(failed(format!("{} exists", path.display()))),
        Err(_) => Ok(()),
    };
    check_unused()?;
    let installed = InstalledTools::find(config)?;
    let database = Database::open(config, Access::Backup, installed.newest())?;
    let tools = installed.for_backup(database.version)?;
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
    let database = Database::open(config, Access::Restore, installed.newest())?;
    let server_version = database.version;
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
        Ok((&script).write_all(b"COMMIT;\n")?)
    };
    let written = write_script();
    drop(script);
    match (written, psql.wait(&database.signals, tick)) {
        (Ok(()), Ok(())) => {
            database.finish_restore()?;
            output::line(format!("Restored {} to {target}.", path.display()))
        }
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
