//! Checks that a server is usable, and defines the `queen` schema.
//!
//! A database is created from `tables.sql` and `functions/`. An upgrade runs the [`MIGRATIONS`] and
//! replaces the functions, and a test checks that both give the same result.

mod fingerprint;
mod migrate;
mod prototype;

use tokio_postgres::error::SqlState;
use tokio_postgres::{Client, Error};

pub(super) use self::migrate::CREATE_TIMEOUT_MS;
pub use self::migrate::{Migration, Schema};
use super::DbError;
use super::error::error_text;

const FUNCTIONS: &str = concat!(
    include_str!("functions/advance_revision.sql"),
    include_str!("functions/after_queue_delete.sql"),
    include_str!("functions/after_queue_truncate.sql"),
    include_str!("functions/apply_retention.sql"),
    include_str!("functions/backlog.sql"),
    include_str!("functions/before_change.sql"),
    include_str!("functions/before_queue_row.sql"),
    include_str!("functions/begin_term.sql"),
    include_str!("functions/blocking_offset.sql"),
    include_str!("functions/check_term.sql"),
    include_str!("functions/confirm_term.sql"),
    include_str!("functions/count_live.sql"),
    include_str!("functions/count_reserved.sql"),
    include_str!("functions/dead_letter_group.sql"),
    include_str!("functions/delete_purged.sql"),
    include_str!("functions/delete_segments.sql"),
    include_str!("functions/deletion_cost.sql"),
    include_str!("functions/durable_offset_at.sql"),
    include_str!("functions/find_idle_partitions.sql"),
    // The next function needs it.
    include_str!("functions/has_reservations.sql"),
    include_str!("functions/is_emptied.sql"),
    include_str!("functions/first_offset.sql"),
    include_str!("functions/init_log_groups.sql"),
    include_str!("functions/is_partition_idle.sql"),
    include_str!("functions/limit_message_times.sql"),
    include_str!("functions/log_group.sql"),
    include_str!("functions/now_us.sql"),
    include_str!("functions/pending_from.sql"),
    include_str!("functions/retention_age_us.sql"),
    include_str!("functions/rewind_time.sql"),
    include_str!("functions/sampled_queues.sql"),
    include_str!("functions/skip_reserved.sql"),
    include_str!("functions/sweep_leftovers.sql"),
    include_str!("functions/unix_us.sql"),
    include_str!("functions/use_encryption_key.sql"),
);

/// The fingerprints of the versions up to release 0.3.0. They cannot be computed from [`MIGRATIONS`],
/// because those releases had function bodies in their scripts.
const BASELINE: [&str; 11] = [
    "d02eecaa6e4bf6da",
    "bef9866ff91b9f3e",
    "9b85b24595dabbb8",
    "1381a681e8948f51",
    "31055c114a877098",
    "02d2ff3ea7f44a1f",
    "65052ee22430864b",
    "cf0d2d24229ee4ad",
    "0568e2d9299d78db",
    "b97aa899f05afc7e",
    "187585b45ef782ef",
];

/// The scripts for the versions from 2, oldest first. Append only: databases record a fingerprint
/// of each script, and are rejected if one differs.
const MIGRATIONS: &[Migration] = &[
    Migration { oldest_release: "0.3.0", sql: include_str!("migrations/leftovers.sql") },
    Migration { oldest_release: "0.3.0", sql: include_str!("migrations/spool_report.sql") },
    Migration { oldest_release: "0.3.0", sql: include_str!("migrations/engine_time.sql") },
    Migration { oldest_release: "0.3.0", sql: include_str!("migrations/adopted_placement.sql") },
    Migration { oldest_release: "0.3.0", sql: include_str!("migrations/tenant_scans.sql") },
    Migration { oldest_release: "0.3.0", sql: include_str!("migrations/discovery_pages.sql") },
    Migration { oldest_release: "0.3.0", sql: include_str!("migrations/group_progress.sql") },
    Migration { oldest_release: "0.3.0", sql: include_str!("migrations/lease_duration.sql") },
    Migration { oldest_release: "0.3.0", sql: include_str!("migrations/large_queues.sql") },
    Migration { oldest_release: "0.3.0", sql: include_str!("migrations/policy_defaults.sql") },
    Migration { oldest_release: "0.5.0", sql: include_str!("migrations/policy_group_expiry.sql") },
    Migration { oldest_release: "0.5.0", sql: include_str!("migrations/empty_segments.sql") },
    Migration { oldest_release: "0.5.0", sql: include_str!("migrations/oldest_release.sql") },
    Migration { oldest_release: "0.5.0", sql: include_str!("migrations/broker_exclusion.sql") },
    Migration { oldest_release: "0.5.0", sql: include_str!("migrations/expired_leases.sql") },
    Migration { oldest_release: "0.5.0", sql: include_str!("migrations/sampled_queues.sql") },
    Migration { oldest_release: "0.7.0", sql: include_str!("migrations/pending_from.sql") },
    Migration { oldest_release: "0.7.0", sql: include_str!("migrations/earlier_deliveries.sql") },
    Migration { oldest_release: "0.7.0", sql: include_str!("migrations/absent_groups.sql") },
    Migration { oldest_release: "0.7.0", sql: include_str!("migrations/stored_time.sql") },
    Migration { oldest_release: "0.8.0", sql: include_str!("migrations/reservations.sql") },
    Migration { oldest_release: "0.8.0", sql: include_str!("migrations/purged_before.sql") },
    Migration { oldest_release: "0.9.0", sql: include_str!("migrations/blocking_offset.sql") },
    Migration { oldest_release: "0.9.0", sql: include_str!("migrations/reservation_totals.sql") },
    Migration { oldest_release: "0.9.0", sql: include_str!("migrations/discovery_start.sql") },
    Migration { oldest_release: "0.9.0", sql: include_str!("migrations/matching_groups.sql") },
    Migration { oldest_release: "0.9.0", sql: include_str!("migrations/dead_letter_group.sql") },
    Migration { oldest_release: "0.9.0", sql: include_str!("migrations/purged_segments.sql") },
    Migration { oldest_release: "0.9.0", sql: include_str!("migrations/encryption_key.sql") },
];

/// PostgreSQL 12, as a `server_version_num`.
const SERVER_VERSION_MIN: i32 = 120_000;

/// Checks the server's version, encoding and `fsync` setting, and that it is not a standby.
///
/// # Errors
/// [`DbError::Incompatible`] if a check fails, [`DbError::Connection`] if the query does or the
/// server is a standby, which may be promoted later.
pub(super) async fn check_server(client: &Client, allow_fsync_off: bool) -> Result<(), DbError> {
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
    if !fsync && !allow_fsync_off {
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
