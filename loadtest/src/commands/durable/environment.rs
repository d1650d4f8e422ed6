//! Starts the systems under test: brokers with embedded PostgreSQL, and a separate PostgreSQL for
//! the baselines.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use postgres::{Client, NoTls};
use queen_loadtest::LoadError;
use queen_loadtest::interrupt::Interrupt;
use queen_loadtest::server::{Server, print_log_tail};
use queen_postgres::{Address, EmbeddedConfig, EmbeddedPostgres, address_in};

use crate::commands::embedded_postgres::{self, STOP_TIMEOUT};
use crate::commands::temp_dir::TempDir;

const DATA_DIR: &str = "data";

const PURGE_TIMEOUT: Duration = Duration::from_secs(300);

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Dropping it stops the broker and any embedded PostgreSQL, and deletes their files.
#[derive(Debug)]
pub(crate) struct Broker {
    pub(crate) server: Server,
    dir: TempDir,
}

/// A standalone PostgreSQL server. Dropping it stops the server and deletes its files.
#[derive(Debug)]
pub(crate) struct Database {
    server: EmbeddedPostgres,
    dir: TempDir,
    bin_dir: PathBuf,
}

#[derive(Clone, Debug)]
pub(crate) struct Launcher {
    pub(crate) broker: PathBuf,
    /// Value of `QUEEN_IO`.
    pub(crate) io: String,
    /// Parent of the temporary directories.
    pub(crate) dir: PathBuf,
    pub(crate) interrupt: Interrupt,
}

impl Launcher {
    /// Starts a broker with embedded PostgreSQL. `name` becomes part of the directory name.
    pub(crate) fn start_broker(&self, name: &str) -> Result<Broker, LoadError> {
        self.start_broker_with(name, &[])
    }

    /// Starts a broker with extra environment variables, which may select an external database.
    pub(crate) fn start_broker_with(
        &self,
        name: &str,
        settings: &[(&str, String)],
    ) -> Result<Broker, LoadError> {
        let dir = TempDir::new_in(&self.dir, name)?;
        let mut command = Command::new(&self.broker);
        for setting in
            ["DATABASE_URL", "PG_HOST", "PG_PORT", "PG_USER", "PG_PASSWORD", "PG_DATABASE"]
        {
            command.env_remove(setting);
        }
        command
            .env("QUEEN_DURABLE", "on")
            .env("QUEEN_DATA_DIR", dir.path().join(DATA_DIR))
            .env("QUEEN_IO", &self.io)
            .env("QUEEN_LOG", "info")
            .envs(settings.iter().cloned())
            .stderr(File::create(dir.path().join("broker.log"))?);
        let server = Server::spawn(&mut command)?;
        let broker = Broker { server, dir };
        broker.server.wait_until_healthy().inspect_err(|_| broker.print_log())?;
        Ok(broker)
    }

    /// Starts PostgreSQL with the settings that the broker uses for its embedded server.
    pub(crate) fn start_database(&self) -> Result<Database, LoadError> {
        let found = embedded_postgres::installations()?;
        let bin_dir = found[0].dir().to_owned();
        if !bin_dir.join("pgbench").is_file() {
            let text = format!(
                "pgbench not found in {}; install it or set QUEEN_PG_BIN",
                bin_dir.display()
            );
            return Err(LoadError::other(text));
        }
        let dir = TempDir::new_in(&self.dir, "baseline")?;
        let config = EmbeddedConfig::new(dir.path().join(DATA_DIR), found);
        let mut server = EmbeddedPostgres::open(config).map_err(io::Error::other)?;
        embedded_postgres::start(&mut server, &self.interrupt)?;
        Ok(Database { server, dir, bin_dir })
    }
}

impl Database {
    pub(crate) fn session(&self) -> Result<Client, LoadError> {
        connect(self.address())
    }

    pub(crate) fn address(&self) -> Address {
        self.server.address().expect("PostgreSQL was started")
    }

    /// Returns a `pgbench` command with the connection arguments set.
    pub(crate) fn pgbench(&self) -> Command {
        let address = self.address();
        let mut command = Command::new(self.bin_dir.join("pgbench"));
        command
            .arg("--host")
            .arg(address.socket_dir)
            .args(["--port", &address.port.to_string()])
            .args(["--username", address.user, "--no-vacuum"])
            .arg(address.database);
        command
    }

    pub(crate) fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Flushes dirty pages now, so that this I/O does not overlap the broker's measurement.
    pub(crate) fn checkpoint(&self) -> Result<(), LoadError> {
        let mut session = self.session()?;
        session.batch_execute("CHECKPOINT").map_err(db_error)
    }
}

impl Drop for Database {
    fn drop(&mut self) {
        self.server.stop(STOP_TIMEOUT);
    }
}

impl Broker {
    pub(crate) fn session(&self) -> Result<Client, LoadError> {
        let address = address_in(&self.dir.path().join(DATA_DIR));
        let address = address
            .ok_or_else(|| LoadError::other("the broker did not start its embedded PostgreSQL"))?;
        connect(address)
    }

    pub(crate) fn print_log(&self) {
        print_log_tail(&self.dir.path().join("broker.log"));
    }

    /// Waits until the data of deleted queues is purged and vacuumed, so that the cleanup does not
    /// affect the next measurement.
    pub(crate) fn wait_for_purge(&self, interrupt: &Interrupt) -> Result<(), LoadError> {
        let mut session = self.session()?;
        let deadline = Instant::now() + PURGE_TIMEOUT;
        loop {
            let text = "SELECT count(*) FROM queen.durable_leftover";
            let remaining: i64 = session.query_one(text, &[]).map_err(db_error)?.get(0);
            if remaining == 0 {
                break;
            }
            if Instant::now() > deadline {
                let text = format!(
                    "timed out with {remaining} deleted queues and partitions still to purge"
                );
                return Err(LoadError::other(text));
            }
            interrupt.wait_until(Instant::now() + POLL_INTERVAL)?;
        }
        drop(session);
        self.vacuum_and_checkpoint()
    }

    pub(crate) fn vacuum_and_checkpoint(&self) -> Result<(), LoadError> {
        let mut session = self.session()?;
        // VACUUM cannot run in the implicit transaction of a multi-statement query.
        for text in ["VACUUM queen.durable_segment", "VACUUM queen.durable_cursor", "CHECKPOINT"] {
            session.batch_execute(text).map_err(db_error)?;
        }
        Ok(())
    }
}

impl Drop for Broker {
    fn drop(&mut self) {
        self.server.shut_down();
    }
}

fn connect(address: Address) -> Result<Client, LoadError> {
    embedded_postgres::client_config(&address).connect(NoTls).map_err(db_error)
}

pub(crate) fn db_error(error: postgres::Error) -> LoadError {
    let text = error.as_db_error().map_or_else(|| error.to_string(), ToString::to_string);
    LoadError::other(format!("PostgreSQL: {text}"))
}
