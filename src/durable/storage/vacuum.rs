//! The statements that recover space on the embedded server. They need a superuser.

use std::fs;
use std::time::Duration;

use super::connection::{Storage, TASK_TIMEOUT_MS};
use queen_postgres::DbError;

const VACUUM_TIMEOUT: Duration = Duration::from_secs(6 * 3_600);

/// Estimates for one table, including its TOAST table.
pub(crate) struct TableSpace {
    /// Quoted and qualified.
    pub(crate) name: String,
    pub(crate) live_bytes: u64,
    pub(crate) reusable_bytes: u64,
}

impl Storage {
    /// Lets the server reuse or delete old WAL.
    pub(crate) fn checkpoint(&mut self) -> Result<(), DbError> {
        self.query("CHECKPOINT", &[], TASK_TIMEOUT_MS).map(drop)
    }

    /// Ends the idle connections that keep a deleted WAL file open, and so keep its 16 MB in use.
    pub(crate) fn close_deleted_wal(&mut self) -> Result<(), DbError> {
        let idle = "SELECT pid FROM pg_stat_activity WHERE state = 'idle'";
        for row in self.query(idle, &[], TASK_TIMEOUT_MS)? {
            let pid: i32 = row.try_get("pid")?;
            let descriptors = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten();
            let mut paths = descriptors.flat_map(|entry| fs::read_link(entry?.path()));
            if paths.any(|path| path.iter().any(|part| part == "pg_wal") && !path.exists()) {
                self.query("SELECT pg_terminate_backend($1)", &[&pid], TASK_TIMEOUT_MS)?;
            }
        }
        Ok(())
    }

    /// Frees the space of deleted rows at the pace of autovacuum.
    pub(crate) fn vacuum(&mut self, keep_going: &mut dyn FnMut() -> bool) -> Result<(), DbError> {
        let settings = "SELECT set_config('vacuum_cost_delay', '2', false)";
        self.query(settings, &[], TASK_TIMEOUT_MS)?;
        self.query_while("VACUUM (TRUNCATE, SKIP_LOCKED)", &[], VACUUM_TIMEOUT, keep_going)
            .map(drop)
    }

    /// Copies the live rows to new files, unless the table is in use. It is locked meanwhile.
    pub(crate) fn rewrite(&mut self, table: &TableSpace) -> Result<(), DbError> {
        let sql = format!("VACUUM (FULL, SKIP_LOCKED) {}", table.name);
        self.query(&sql, &[], TASK_TIMEOUT_MS).map(drop)
    }

    pub(crate) fn table_space(&mut self) -> Result<Vec<TableSpace>, DbError> {
        // Unlike the extension, this leaves nothing in the database or its backups.
        let function = "CREATE FUNCTION pg_temp.free_bytes(regclass, bigint) RETURNS smallint \
                        AS '$libdir/pg_freespacemap', 'pg_freespace' LANGUAGE c STRICT";
        self.query(function, &[], TASK_TIMEOUT_MS)?;
        let rows = self.query(include_str!("sql/table_space.sql"), &[], TASK_TIMEOUT_MS)?;
        let tables = rows.iter().map(|row| {
            Ok(TableSpace {
                name: row.try_get("name")?,
                live_bytes: row.try_get::<_, i64>("live_bytes")? as u64,
                reusable_bytes: row.try_get::<_, i64>("reusable_bytes")? as u64,
            })
        });
        tables.collect()
    }
}
