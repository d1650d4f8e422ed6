//! Converts the database of the prototype, the build that came before release 0.1.0.
//!
//! Its messages, hashes and options have today's encodings, but its tables differ. [`UNLOAD`] moves
//! the rows to scratch tables, the schema is created as for a new database, and [`LOAD`] fills it.

use tokio_postgres::Client;

use super::{classify, incompatible_schema};
use crate::DbError;

pub(super) const UNLOAD: &str = include_str!("unload.sql");
pub(super) const LOAD: &str =
    concat!(include_str!("load.sql"), include_str!("../migrations/matching_groups.sql"));

/// The last row of its table `queen.migration`.
const LAST_MIGRATION: i32 = 14;

/// `tables` are those of the `queen` schema.
pub(super) fn is_installed(tables: &[&str]) -> bool {
    ["migration", "durable_epoch"].iter().all(|table| tables.contains(table))
}

/// Rejects the schema of another development build. Needs the schema lock, because a concurrent
/// conversion drops the table.
pub(super) async fn check_version(client: &Client) -> Result<(), DbError> {
    let sql = "SELECT coalesce(max(number), 0) FROM queen.migration";
    match client.query_one(sql, &[]).await.map_err(classify)?.get(0) {
        LAST_MIGRATION => Ok(()),
        number => {
            Err(incompatible_schema(&format!("found migration {number} of a development build")))
        }
    }
}

/// The names of its brokers that may be running. Each updates its row every 5 s, and leaves it
/// behind when it stops.
pub(super) async fn running_brokers(client: &Client) -> Result<Vec<String>, DbError> {
    let sql = "SELECT name FROM queen.broker
        WHERE seen_at BETWEEN now() - interval '15 s' AND now() + interval '15 s' ORDER BY name";
    let rows = client.query(sql, &[]).await.map_err(classify)?;
    Ok(Vec::from_iter(rows.iter().map(|row| row.get(0))))
}
