//! The engine's access to PostgreSQL: bulk reads for the cache, and the commit of each batch.
//!
//! Every write checks the leader's *term*, a number that grows with each change of leader, so a
//! replaced leader cannot commit. See "The fence" in `docs/architecture.md`. `postgres/schema/` has
//! the tables and functions.

pub mod cipher;
mod commit;
mod dead_letters;
mod expiry;
pub mod lease_id;
mod load;
mod rows;
mod state;
mod term;

use std::time::Instant;

use hashbrown::HashMap;
use tokio_postgres::types::ToSql;
use tokio_postgres::{Client, Row, Statement};
use uuid::Uuid;

pub(crate) use self::commit::replace_nul;
pub(crate) use self::dead_letters::filter_params;
pub use self::dead_letters::{DeadLetterPage, StoredDeadLetter};
pub use self::expiry::*;
pub use self::rows::*;
pub use self::state::*;
pub use self::term::{CLOCK_CHECKPOINT_US, Term, TermStart};
use crate::types::{DueKind, Replay};
use queen_postgres::timeout::Timeout;
use queen_postgres::{DbError, Session};
use queen_types::{LogGroup, LogGroups, TenantId};

/// Offsets that one bulk read covers, which bounds the time it occupies a worker.
pub const READ_OFFSETS_MAX: i64 = 32_768;

/// Timeout of a small commit. When it passes, the outcome is unknown and the term ends.
const COMMIT_TIMEOUT_MS: u64 = 2_000;
/// Maximum number of prepared statements cached per connection.
const STATEMENTS_MAX: usize = 512;
const LOAD_TIMEOUT_MS: u64 = 15_000;
/// Timeout of a statement that may touch every partition of a queue.
pub(crate) const TASK_TIMEOUT_MS: u64 = 300_000;

/// Positional statement parameters.
pub(crate) type Params<'a> = &'a [&'a (dyn ToSql + Sync)];

/// The database as the engine's workers use it. Unit tests substitute an in-memory store.
///
/// Each call is one round trip. Methods that take a slice return one result per element.
pub trait Store {
    /// The inner error reports a queue with invalid stored options, without failing the others.
    fn load_queues(
        &mut self,
        keys: &[QueueName],
    ) -> Result<Vec<Result<QueueLoad, DbError>>, DbError>;

    fn load_partitions(
        &mut self,
        keys: &[PartitionLookup],
    ) -> Result<Vec<Option<PartitionRow>>, DbError>;

    /// Returns the stored cursors, with their group ids.
    fn load_cursors(
        &mut self,
        reads: &[CursorRead],
    ) -> Result<Vec<Vec<(i64, CursorState)>>, DbError>;

    fn find_partition_owners(&mut self, ids: &[i64]) -> Result<Vec<Option<QueueName>>, DbError>;

    /// Returns a bounded number of bytes, but at least one required segment.
    fn read_segments(&mut self, reads: &[SegmentRead]) -> Result<Vec<SegmentLoad>, DbError>;

    /// Returns the transaction id hashes of the segments that overlap each range, in offset order.
    fn read_hashes(&mut self, ranges: &[OffsetRange]) -> Result<Vec<Vec<HashRow>>, DbError>;

    fn scan_backlog(&mut self, scans: &[BacklogScan]) -> Result<Vec<BacklogPage>, DbError>;

    /// Counts the messages that some group has not consumed.
    fn count_backlog(&mut self, queue_id: i64) -> Result<i64, DbError>;

    fn load_discovery(&mut self, selector: &Selector) -> Result<DiscoveryLoad, DbError>;

    fn find_lease(&mut self, lease_id: Uuid) -> Result<Vec<LeasedCursor>, DbError>;

    fn find_dead_letters(
        &mut self,
        tenant: TenantId,
        replay: &Replay,
    ) -> Result<DeadLetterPage, DbError>;

    /// Returns a spool's replay position: the number of its first entry that is not yet stored.
    fn spool_position(&mut self, spool_id: Uuid) -> Result<u64, DbError>;

    fn load_state(&mut self, keys: &[StateKey]) -> Result<Vec<StateRow>, DbError>;

    /// Returns a bounded number of decompressed bytes, but at least one timer if any is due.
    fn find_due_timers(
        &mut self,
        scan: DueScan,
        skipped: &[QueueName],
    ) -> Result<DuePage<Timer>, DbError>;

    /// Returns each key with its expiry time.
    fn find_expired_keys(&mut self, scan: DueScan) -> Result<DuePage<(i64, StateKey)>, DbError>;

    fn find_due_checks(
        &mut self,
        kind: DueKind,
        scan: DueScan,
    ) -> Result<DuePage<ExpiryCheck>, DbError>;

    fn find_queue_checks(
        &mut self,
        scan: CheckScan,
        rows_max: usize,
    ) -> Result<DuePage<ExpiryCheck>, DbError>;

    /// Commits a group with its start position in every partition.
    fn register_group(&mut self, group: &NewGroup) -> Result<(), DbError>;

    /// Runs a statement that changes nothing.
    fn read(&mut self, sql: &str, params: Params<'_>) -> Result<Vec<Row>, DbError>;

    /// Commits a statement, provided that the term is current.
    fn write(&mut self, sql: &str, params: Params<'_>) -> Result<Vec<Row>, DbError>;
}

/// A PostgreSQL connection whose writes succeed only while its term is current.
#[derive(Debug)]
pub struct Storage {
    session: Session,
    statements: StatementCache,
    /// Zero, which is never current, until a term is started or joined.
    term: i64,
    used_at: Instant,
}

/// Prepared statements by SQL text.
#[derive(Debug, Default)]
struct StatementCache(HashMap<Box<str>, Statement>);

impl StatementCache {
    async fn prepare(
        &mut self,
        client: &Client,
        sql: &str,
    ) -> Result<Statement, tokio_postgres::Error> {
        if let Some(statement) = self.0.get(sql) {
            return Ok(statement.clone());
        }
        // Each combination of row kinds in a commit is a statement of its own.
        if self.0.len() == STATEMENTS_MAX {
            self.0.clear();
        }
        let statement = client.prepare(sql).await?;
        self.0.insert(sql.into(), statement.clone());
        Ok(statement)
    }
}

impl Storage {
    pub fn new(session: Session, log_group: LogGroup) -> Result<Storage, DbError> {
        let mut storage = Storage {
            session,
            statements: StatementCache::default(),
            term: 0,
            used_at: Instant::now(),
        };
        // Timeouts differ per statement. The session cancels a statement that exceeds its own.
        let sql = "SELECT set_config('statement_timeout', '0', false), set_config('queen.log_group', $1, false)";
        storage.query(sql, &[&log_group.to_string()], COMMIT_TIMEOUT_MS)?;
        Ok(storage)
    }

    /// Stores the number of log groups in a new database.
    ///
    /// # Errors
    /// [`DbError::Incompatible`] if the database has a different number.
    pub fn init_log_groups(&mut self, LogGroups(count): LogGroups) -> Result<(), DbError> {
        let rows =
            self.query("SELECT queen.init_log_groups($1)", &[&(count as i32)], COMMIT_TIMEOUT_MS)?;
        match rows[0].try_get::<_, i32>(0)? {
            stored if stored as usize == count => Ok(()),
            stored => Err(DbError::incompatible(format!(
                "QUEEN_LOG_GROUPS is {count}, but the database was created with {stored}; set it to {stored} or use a new database"
            ))),
        }
    }

    /// Checks that the server responds.
    pub fn ping(&mut self) -> Result<(), DbError> {
        self.query("SELECT", &[], COMMIT_TIMEOUT_MS).map(drop)
    }

    fn query(
        &mut self,
        sql: &str,
        params: Params<'_>,
        timeout_ms: u64,
    ) -> Result<Vec<Row>, DbError> {
        self.used_at = Instant::now();
        self.session.run(&Timeout::from_ms(timeout_ms), &mut || true, async |connection, ()| {
            let statement = self.statements.prepare(&connection.client, sql).await?;
            connection.client.query(&statement, params).await
        })
    }

    /// Sends the term check, the statement and the commit together, so that no lock is held while
    /// the server waits for the broker. After an error PostgreSQL turns the commit into a rollback.
    fn fenced_query(&mut self, sql: &str, params: Params<'_>) -> Result<Vec<Row>, DbError> {
        let begin = format!("BEGIN; SELECT queen.confirm_term({})", self.term);
        self.used_at = Instant::now();
        self.session.run(
            &Timeout::from_ms(TASK_TIMEOUT_MS),
            &mut || true,
            async |connection, ()| {
                let client = &connection.client;
                let statement = self.statements.prepare(client, sql).await?;
                let (begun, rows, committed) = futures_util::future::join3(
                    client.batch_execute(&begin),
                    client.query(&statement, params),
                    client.batch_execute("COMMIT"),
                )
                .await;
                begun.and(rows).and_then(|rows| committed.map(|()| rows))
            },
        )
    }
}
