//! Brings a database to this broker's schema version.
//!
//! `queen.schema_version` has a fingerprint for each version so far. If those are a prefix of this
//! broker's, the rest is applied in one transaction. Each version also names the oldest release that
//! may use it, so a broker can run on a schema that is newer than its own. The [`prototype`] has no
//! fingerprints, and is converted. Any other database is rejected and left untouched.

use std::sync::LazyLock;

use tokio_postgres::Client;

use super::{
    BASELINE, FUNCTIONS, MIGRATIONS, classify, fingerprint, incompatible_schema, prototype,
};
use crate::DbError;
use crate::error::error_text;

/// Lists the tables of the `queen` schema. It reads `pg_class` directly, because `to_regclass` may
/// use a cache entry from before the wait for [`SCHEMA_LOCK`].
const LIST_TABLES: &str = "SELECT class.relname::text FROM pg_catalog.pg_class AS class
    JOIN pg_catalog.pg_namespace AS namespace ON namespace.oid = class.relnamespace
    WHERE namespace.nspname = 'queen' AND class.relkind = 'r' ORDER BY 1";

const RELEASE: &str = env!("CARGO_PKG_VERSION");

/// Advisory lock that serializes schema changes between brokers.
const SCHEMA_LOCK: i64 = 0x0071_7565_656e_0001;

/// Time limit for checking or creating the schema, and for any lock wait.
pub(crate) const CREATE_TIMEOUT_MS: u64 = 10_000;

/// Time limit for migrating existing data, which may rewrite large tables.
const UPGRADE_TIMEOUT_MS: u64 = 3_600_000;

/// Time limit for a migration's lock waits while brokers run, because their statements queue behind it.
const ONLINE_LOCK_TIMEOUT_MS: u64 = 250;

/// The step from one version of the schema to the next.
#[derive(Clone, Copy, Debug)]
pub struct Migration {
    /// The oldest release whose brokers may run during and after the step.
    pub oldest_release: &'static str,
    pub sql: &'static str,
}

/// The contents of the `queen` schema in a database.
#[derive(Clone, Copy)]
enum Installed {
    /// The schema is missing or has no tables.
    Nothing,
    Prototype,
    Version(usize),
}

/// The versions of the schema.
#[derive(Debug)]
pub struct Schema {
    /// One for each version, from 1.
    fingerprints: Vec<String>,
    /// One for each version, from 2.
    migrations: Vec<Migration>,
}

impl Schema {
    pub fn current() -> &'static Schema {
        static CURRENT: LazyLock<Schema> = LazyLock::new(|| Schema::extended_by(&[]));
        &CURRENT
    }

    /// Returns this broker's schema followed by `migrations`. Tests use this to simulate a later
    /// release.
    pub fn extended_by(migrations: &[Migration]) -> Schema {
        let migrations = [MIGRATIONS, migrations].concat();
        let mut fingerprints = Vec::from(BASELINE.map(String::from));
        let later = &migrations[BASELINE.len() - 1..];
        fingerprints.extend(later.iter().map(|step| fingerprint::compute(step.sql)));
        Schema { fingerprints, migrations }
    }

    pub fn version(&self) -> usize {
        self.fingerprints.len()
    }

    /// Returns the time limit for [`Schema::migrate`], or `None` if the database is up to date.
    ///
    /// # Errors
    /// [`DbError::Incompatible`] if the database has a schema that is too new or unknown.
    pub(crate) async fn migration_timeout_ms(
        &self,
        client: &Client,
    ) -> Result<Option<u64>, DbError> {
        Ok(match self.installed(client).await? {
            Installed::Nothing => Some(CREATE_TIMEOUT_MS),
            Installed::Version(version) if version >= self.version() => None,
            Installed::Version(_) | Installed::Prototype => Some(UPGRADE_TIMEOUT_MS),
        })
    }

    /// Creates or upgrades the schema. After an error the caller must close the connection, which
    /// rolls the transaction back.
    ///
    /// # Errors
    /// [`DbError::Connection`] if a later attempt may succeed, otherwise [`DbError::Incompatible`].
    pub(crate) async fn migrate(&self, client: &Client, timeout_ms: u64) -> Result<(), DbError> {
        // Function bodies cannot be checked yet, because they refer to tables that are created
        // later.
        let begin = format!(
            "BEGIN; SET LOCAL statement_timeout = {timeout_ms}; SET LOCAL enable_seqscan = on; \
             SET LOCAL lock_timeout = {CREATE_TIMEOUT_MS}; SET LOCAL check_function_bodies = off; \
             SELECT pg_advisory_xact_lock({SCHEMA_LOCK})"
        );
        client.batch_execute(&begin).await.map_err(classify)?;
        // Another broker may have migrated during the lock wait.
        let installed = self.installed(client).await?;
        let to = self.version();
        let (from, scripts) = match installed {
            Installed::Nothing => (0, self.scripts_after(0)),
            Installed::Prototype => {
                prototype::check_version(client).await?;
                reject_running(&prototype::running_brokers(client).await?)?;
                tracing::info!(to, "converting the database schema of the prototype");
                (0, [&[prototype::UNLOAD], &self.scripts_after(0)[..], &[prototype::LOAD]].concat())
            }
            Installed::Version(from) => {
                if from < to {
                    prepare_migration(client, &self.migrations[from - 1..]).await?;
                    tracing::info!(from, to, "migrating the database schema");
                }
                (from, self.scripts_after(from))
            }
        };
        for sql in scripts {
            client.batch_execute(sql).await.map_err(|err| match installed {
                Installed::Nothing => classify(err),
                _ => DbError::connection(format!(
                    "the migration to schema version {to} was rolled back: {}",
                    error_text(&err)
                )),
            })?;
        }
        for (index, fingerprint) in self.fingerprints.iter().enumerate().skip(from) {
            let step = index.checked_sub(1).map(|index| self.migrations[index]);
            let (version, release) = (index as i32 + 1, step.map(|step| step.oldest_release));
            let sql = "INSERT INTO queen.schema_version VALUES ($1, $2, now(), $3)";
            client.execute(sql, &[&version, fingerprint, &release]).await.map_err(classify)?;
        }
        client.batch_execute("COMMIT").await.map_err(classify)
    }

    /// The scripts that bring a database of this version up to date.
    fn scripts_after(&self, mut version: usize) -> Vec<&'static str> {
        let mut scripts = Vec::new();
        if version == 0 {
            scripts.extend([include_str!("namespace.sql"), FUNCTIONS, include_str!("tables.sql")]);
            version = 1 + MIGRATIONS.len();
        }
        if version < self.version() {
            scripts.extend(self.migrations[version - 1..].iter().map(|step| step.sql));
            scripts.push(FUNCTIONS);
        }
        scripts
    }

    async fn installed(&self, client: &Client) -> Result<Installed, DbError> {
        let rows = client.query(LIST_TABLES, &[]).await.map_err(classify)?;
        let tables: Vec<&str> = rows.iter().map(|row| row.get(0)).collect();
        let Some(first) = tables.first() else {
            return Ok(Installed::Nothing);
        };
        if prototype::is_installed(&tables) {
            return Ok(Installed::Prototype);
        }
        // Before release 0.5.0, the table has no `oldest_release`.
        let sql = "SELECT coalesce(fingerprint::text, 'none'), to_json(step) ->> 'oldest_release'
            FROM queen.schema_version AS step ORDER BY version";
        let applied = if tables.contains(&"schema_version") {
            client.query(sql, &[]).await.map_err(classify)?
        } else {
            Vec::new()
        };
        for (row, expected) in applied.iter().zip(&self.fingerprints) {
            let found: &str = row.get(0);
            if found != expected {
                return Err(incompatible_schema(&format!(
                    "found fingerprint {found}, expected {expected}"
                )));
            }
        }
        let later = applied.iter().skip(self.version()).filter_map(|row| row.get(1));
        let oldest = later.max_by_key(|release: &&str| release_key(release)).unwrap_or(RELEASE);
        let is_too_new = is_older(RELEASE, oldest);
        match applied.len() {
            0 => Err(incompatible_schema(&format!("found table queen.{first} but no fingerprint"))),
            version if is_too_new => Err(DbError::incompatible(format!(
                "the database has an incompatible queen schema (version {version} is newer than this \
                 broker's {}); upgrade the broker to {oldest} or later, or restore an earlier backup",
                self.version()
            ))),
            version => Ok(Installed::Version(version)),
        }
    }
}

/// Fails while a broker runs that is too old for `steps`, because it checks the schema only when it
/// connects. Limits the delay for any other running broker.
async fn prepare_migration(client: &Client, steps: &[Migration]) -> Result<(), DbError> {
    let sql = include_str!("../sql/running_brokers.sql");
    let brokers = client.query(sql, &[]).await.map_err(classify)?;
    let is_too_old =
        |release: &str| steps.iter().any(|step| is_older(release, step.oldest_release));
    let too_old = brokers.iter().filter(|row| is_too_old(row.get("version")));
    reject_running(&Vec::from_iter(too_old.map(|row| row.get("address"))))?;
    if !brokers.is_empty() {
        let sql = format!("SET LOCAL lock_timeout = {ONLINE_LOCK_TIMEOUT_MS}");
        client.batch_execute(&sql).await.map_err(classify)?;
    }
    Ok(())
}

fn reject_running(addresses: &[String]) -> Result<(), DbError> {
    if addresses.is_empty() {
        return Ok(());
    }
    Err(DbError::connection(format!(
        "the database schema needs a migration; stop the older brokers at {}",
        addresses.join(", ")
    )))
}

fn is_older(release: &str, other: &str) -> bool {
    release_key(release) < release_key(other)
}

/// Orders releases by their numbers. A suffix such as `-rc.1` is ignored.
fn release_key(release: &str) -> Vec<u32> {
    release.split(['.', '-', '+']).map_while(|number| number.parse().ok()).collect()
}
