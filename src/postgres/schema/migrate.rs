//! Brings a database to this broker's schema version.
//!
//! `queen.schema_version` has one row with a fingerprint per applied script. If those rows are a
//! prefix of this broker's scripts, the rest is applied in one transaction. Any other database is
//! rejected and left untouched.

use std::sync::LazyLock;

use tokio_postgres::Client;

use super::{MIGRATIONS, classify, fingerprint, incompatible_schema};
use crate::DbError;
use crate::error::error_text;

/// Lists the tables of the `queen` schema. It reads `pg_class` directly, because `to_regclass` may
/// use a cache entry from before the wait for [`SCHEMA_LOCK`].
const LIST_TABLES: &str = "SELECT class.relname::text FROM pg_catalog.pg_class AS class
    JOIN pg_catalog.pg_namespace AS namespace ON namespace.oid = class.relnamespace
    WHERE namespace.nspname = 'queen' AND class.relkind = 'r' ORDER BY 1";

/// Advisory lock that serializes schema changes between brokers.
const SCHEMA_LOCK: i64 = 0x0071_7565_656e_0001;

/// Time limit for checking or creating the schema, and for any lock wait.
pub(crate) const CREATE_TIMEOUT_MS: u64 = 10_000;

/// Time limit for migrating existing data, which may rewrite large tables.
const UPGRADE_TIMEOUT_MS: u64 = 3_600_000;

/// The scripts that build the schema. Version `n` is the result of the first `n`.
#[derive(Debug)]
pub struct Schema {
    scripts: Vec<Script>,
}

#[derive(Debug)]
struct Script {
    sql: &'static str,
    fingerprint: String,
}

impl Schema {
    pub fn current() -> &'static Schema {
        static CURRENT: LazyLock<Schema> = LazyLock::new(|| Schema::extended_by(&[]));
        &CURRENT
    }

    /// Returns this broker's schema followed by `migrations`. Tests use this to simulate a later
    /// release.
    pub fn extended_by(migrations: &[&'static str]) -> Schema {
        let all = MIGRATIONS.iter().chain(migrations);
        let scripts = all.map(|&sql| Script { sql, fingerprint: fingerprint::compute(sql) });
        Schema { scripts: scripts.collect() }
    }

    /// Returns the first version. Tests use this to create a database to upgrade.
    pub fn version_1() -> Schema {
        let mut schema = Schema::extended_by(&[]);
        schema.scripts.truncate(1);
        schema
    }

    /// The number of scripts.
    pub fn version(&self) -> usize {
        self.scripts.len()
    }

    /// Returns the time limit for [`Schema::migrate`], or `None` if the database is up to date.
    ///
    /// # Errors
    /// [`DbError::Incompatible`] if the database has a newer or an unknown schema.
    pub(crate) async fn migration_timeout_ms(
        &self,
        client: &Client,
    ) -> Result<Option<u64>, DbError> {
        Ok(match self.installed_version(client).await? {
            0 => Some(CREATE_TIMEOUT_MS),
            version => (version < self.scripts.len()).then_some(UPGRADE_TIMEOUT_MS),
        })
    }

    /// Applies the missing scripts. After an error the caller must close the connection, which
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
        let from = self.installed_version(client).await?;
        let to = self.scripts.len();
        if (1..to).contains(&from) {
            check_no_broker_runs(client).await?;
            tracing::info!(from, to, "migrating the database schema");
        }
        for (version, Script { sql, fingerprint }) in (1..).zip(&self.scripts).skip(from) {
            let sql = format!(
                "{sql}\n; INSERT INTO queen.schema_version VALUES ({version}, '{fingerprint}')"
            );
            client.batch_execute(&sql).await.map_err(|err| match from {
                0 => classify(err),
                _ => DbError::connection(format!(
                    "the migration to schema version {version} was rolled back: {}",
                    error_text(&err)
                )),
            })?;
        }
        client.batch_execute("COMMIT").await.map_err(classify)
    }

    /// Returns 0 if the schema is missing or has no tables.
    async fn installed_version(&self, client: &Client) -> Result<usize, DbError> {
        let rows = client.query(LIST_TABLES, &[]).await.map_err(classify)?;
        let tables: Vec<&str> = rows.iter().map(|row| row.get(0)).collect();
        let Some(first) = tables.first() else {
            return Ok(0);
        };
        let sql =
            "SELECT coalesce(fingerprint::text, 'none') FROM queen.schema_version ORDER BY version";
        let applied = if tables.contains(&"schema_version") {
            client.query(sql, &[]).await.map_err(classify)?
        } else {
            Vec::new()
        };
        for (row, script) in applied.iter().zip(&self.scripts) {
            let found: &str = row.get(0);
            let expected = &script.fingerprint;
            if found != expected {
                return Err(incompatible_schema(&format!(
                    "found fingerprint {found}, expected {expected}"
                )));
            }
        }
        match applied.len() {
            0 => Err(incompatible_schema(&format!("found table queen.{first} but no fingerprint"))),
            version if version > self.scripts.len() => Err(DbError::incompatible(format!(
                "the database has an incompatible queen schema (version {version} is newer than this \
                 broker's {}); upgrade the broker, or restore a backup from before the migration",
                self.scripts.len()
            ))),
            version => Ok(version),
        }
    }
}

/// Brokers check the schema only when they connect, so it must not change while one is running.
async fn check_no_broker_runs(client: &Client) -> Result<(), DbError> {
    let row = client
        .query_one(include_str!("../sql/running_brokers.sql"), &[])
        .await
        .map_err(classify)?;
    match row.get::<_, Option<&str>>(0) {
        None => Ok(()),
        Some(addresses) => Err(DbError::connection(format!(
            "the database schema needs a migration; stop the older brokers at {addresses}"
        ))),
    }
}
