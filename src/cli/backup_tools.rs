//! Chooses the version of PostgreSQL's client tools for `backup` and `restore`, and runs them.

use std::io::Read;
use std::process::{Child, Command};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use super::signals::Signals;
use super::{CliError, CliResult};
use queen_config::Config;
use queen_postgres::{ClientTools, find_client_tools};

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The installed tools, oldest first. Never empty.
pub(super) struct InstalledTools(Vec<ClientTools>);

impl InstalledTools {
    pub(super) fn find(config: &Config) -> CliResult<InstalledTools> {
        let found = find_client_tools(config.durable.pg_bin_dir.as_deref());
        if found.is_empty() {
            return Err(CliError::Failed(
                "pg_dump, pg_restore and psql were not found; install the PostgreSQL client tools \
                 (postgresql-client), or set QUEEN_PG_BIN to their directory"
                    .to_owned(),
            ));
        }
        Ok(InstalledTools(found))
    }

    pub(super) fn newest(&self) -> &ClientTools {
        self.0.last().expect("never empty")
    }

    /// `pg_dump` rejects a newer server. The oldest one that accepts it writes the format that the
    /// most versions of `pg_restore` can read.
    pub(super) fn for_backup(&self, server_version: u32) -> CliResult<&ClientTools> {
        let suitable = self.0.iter().find(|tools| tools.version >= server_version);
        suitable.ok_or_else(|| self.too_old("a backup of this server", server_version))
    }

    /// Of the tools that can read a dump in format 1.`format`, returns those closest to the server's
    /// version. Older ones come first, because newer ones may send settings that the server lacks.
    pub(super) fn for_restore(
        &self,
        server_version: u32,
        format: Option<u8>,
    ) -> CliResult<&ClientTools> {
        let version_min = match format {
            None | Some(..=13) => 0,
            Some(14) => 12,
            Some(15) => 16,
            Some(16) => 17,
            Some(17..) => 19,
        };
        let suitable = self.0.iter().filter(|tools| tools.version >= version_min);
        suitable
            .min_by_key(|tools| {
                (tools.version > server_version, tools.version.abs_diff(server_version))
            })
            .ok_or_else(|| self.too_old("this backup file", version_min))
    }

    fn too_old(&self, subject: &str, required: u32) -> CliError {
        let ClientTools { dir, version } = self.newest();
        CliError::Failed(format!(
            "{subject} needs the client tools of PostgreSQL {required} or later, but the newest \
             found are of {version}, in {}; install them (postgresql-client-{required}), and add \
             their directory to the PATH if they are not found",
            dir.display()
        ))
    }
}

/// A running child process.
pub(super) struct Tool {
    process: Child,
    /// Collects its standard error.
    errors: JoinHandle<String>,
}

impl Tool {
    pub(super) fn spawn(command: &mut Command) -> CliResult<Tool> {
        let mut process = command.spawn().map_err(|error| {
            let name = command.get_program().display();
            failed(format!("cannot run {name}: {error}"))
        })?;
        let mut stderr = process.stderr.take().expect("piped");
        let errors = thread::spawn(move || {
            let mut bytes = Vec::new();
            let _ = stderr.read_to_end(&mut bytes);
            String::from_utf8_lossy_owned(bytes)
        });
        Ok(Tool { process, errors })
    }

    /// Waits until the tool exits, and calls `tick` meanwhile. Kills it if a signal arrives.
    pub(super) fn wait(mut self, signals: &Signals, tick: impl Fn()) -> CliResult {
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

pub(super) fn failed(error: impl ToString) -> CliError {
    CliError::Failed(error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn installed(versions: &[u32]) -> InstalledTools {
        let tools = |&version| ClientTools { dir: "/bin".into(), version };
        InstalledTools(versions.iter().map(tools).collect())
    }

    #[test]
    fn backup_uses_oldest_tools_that_accept_the_server() {
        let installed = installed(&[13, 15, 17]);
        for (server, expected) in [(12, Some(13)), (15, Some(15)), (16, Some(17)), (18, None)] {
            assert_eq!(installed.for_backup(server).ok().map(|tools| tools.version), expected);
        }
    }

    #[test]
    fn restore_uses_closest_tools_that_read_the_dump() {
        let installed = installed(&[13, 15, 17]);
        for (server, format, expected) in [
            (12, Some(14), Some(13)),
            (16, Some(14), Some(15)),
            (17, Some(14), Some(17)),
            (15, None, Some(15)),
            (15, Some(15), Some(17)),
            (18, Some(16), Some(17)),
            (17, Some(17), None),
        ] {
            let chosen = installed.for_restore(server, format).ok().map(|tools| tools.version);
            assert_eq!(chosen, expected, "server {server}, format {format:?}");
        }
    }
}
