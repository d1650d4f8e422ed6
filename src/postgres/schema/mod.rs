//! Checks that a server is usable, and defines the `queen` schema.
//!
//! Version 1 of the schema is `tables.sql` plus one file per function in `functions/`. Each later
//! version is an entry of [`MIGRATIONS`].

mod fingerprint;
mod migrate;

use tokio_postgres::error::SqlState;
use tokio_postgres::{Client, Error};

pub(super) use self::migrate::CREATE_TIMEOUT_MS;
pub use self::migrate::Schema;
use super::error::error_text;
use super::{DbError, ServerRules};

macro_rules! functions {
    ($($name:literal,)*) => { concat!($(include_str!(concat!("functions/", $name, ".sql"))),*) };
}

/// Functions come before tables, because triggers and indexes refer to them.
const SCHEMA_SQL: &str = concat!(
    include_str!("bootstrap.sql"),
    functions![
        "advance_ids",
        "advance_revision",
        "after_queue_delete",
        "after_queue_truncate",
        "apply_retention",
        "before_change",
        "before_queue_row",
        "begin_term",
        "check_term",
        "confirm_term",
        "count_live",
        "durable_offset_at",
        "find_idle_partitions",
        "init_log_groups",
        "is_partition_idle",
        "log_group",
        "matching_dead_letters",
        "now_us",
        "retention_age_us",
        "sweep_leftovers",
        "unix_us",
    ],
    include_str!("tables.sql"),
);

/// The scripts that follow [`SCHEMA_SQL`], oldest first. Append only: databases record a
/// fingerprint of each script, and are rejected if one differs.
const MIGRATIONS: &[&str] = &[
    include_str!("migrations/002_leftovers.sql"),
    include_str!("migrations/003_spool_report.sql"),
    include_str!("migrations/004_engine_time.sql"),
    include_str!("migrations/005_adopted_placement.sql"),
    include_str!("migrations/006_tenant_scans.sql"),
    include_str!("migrations/007_discovery_pages.sql"),
    include_str!("migrations/008_group_progress.sql"),
];

/// PostgreSQL 12, as a `server_version_num`.
const SERVER_VERSION_MIN: i32 = 120_000;

/// Checks the server's version, encoding and `fsync` setting, and that it is not a standby.
///
/// # Errors
/// [`DbError::Incompatible`] if a check fails, [`DbError::Connection`] if the query does or the
/// server is a standby, which may be promoted later.
pub(super) async fn check_server(client: &Client, rules: &ServerRules) -> Result<(), DbError> {
    let row = client.query_one(include_str!("../sql/server.sql"), &[]).await.map_err(classify)?;
    let version: i32 = row.try_get("version").map_err(classify)?;
    let encoding: String = row.try_get("encoding").map_err(classify)?;
    let fsync: bool = row.try_get("fsync").map_err(classify)?;
    if version < SERVER_VERSION_MIN {
        return Err(DbError::incompatible(format!(
            "PostgreSQL {} is too old; version {} or newer is required",
            version / 10_000,
            SERVER_VERSION_MIN / 10_000
        )));
    }
    if encoding != "UTF8" {
        return Err(DbError::incompatible(format!(
            "the database encoding is {encoding}; use a database created with ENCODING 'UTF8'"
        )));
    }
    if !fsync && !rules.allow_fsync_off {
        return Err(DbError::incompatible(
            "PostgreSQL runs with fsync = off, so a crash may lose committed data; set fsync = on, \
             or accept the risk with QUEEN_ALLOW_FSYNC_OFF",
        ));
    }
    // Reads from a standby would be stale, even though the leadership check (`queen.check_term`)
    // passes there. A primary can only become a standby by restarting, so one check per connection
    // is enough.
    if row.try_get("is_standby").map_err(classify)? {
        return Err(DbError::connection(
            "the PostgreSQL server is a standby; connect to the primary, or add \
             target_session_attrs=read-write to a list of hosts",
        ));
    }
    Ok(())
}

/// Converts an error from the server checks or schema setup, adding a remedy where one is known.
fn classify(error: Error) -> DbError {
    let text = error_text(&error);
    match error.code() {
        Some(&SqlState::INSUFFICIENT_PRIVILEGE) => DbError::connection(format!(
            "the database user cannot create or read the queen schema: {text}; use GRANT CREATE ON \
             DATABASE or CREATE SCHEMA queen AUTHORIZATION"
        )),
        Some(&SqlState::READ_ONLY_SQL_TRANSACTION) => DbError::connection(
            "cannot create the queen schema on a read-only server; connect a broker to the primary",
        ),
        // Class 42 covers duplicate, missing and mistyped objects.
        Some(state) if state.code().starts_with("42") => incompatible_schema(&text),
        _ => DbError::connection(format!("database setup failed: {text}")),
    }
}

fn incompatible_schema(detail: &str) -> DbError {
    DbError::incompatible(format!(
        "the database has an incompatible queen schema ({detail}) and was not modified; run the \
         broker version that created it, use another database (DATABASE_URL or QUEEN_DATA_DIR), or \
         delete all broker data with DROP SCHEMA queen CASCADE"
    ))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn every_function_file_is_included() {
        let dir = concat!(env!("CARGO_MANIFEST_DIR"), "/schema/functions");
        for entry in fs::read_dir(dir).unwrap() {
            let path = entry.unwrap().path();
            let name = path.file_stem().unwrap().display();
            let definition = format!("CREATE FUNCTION queen.{name}(");
            assert!(SCHEMA_SQL.contains(&definition), "add {name} to SCHEMA_SQL");
        }
    }
}
