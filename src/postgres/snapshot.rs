//! Reads large results in chunks from one consistent snapshot.

use tokio_postgres::types::ToSql;
use tokio_postgres::{Client, Error, IsolationLevel, Row, Statement, Transaction};

use super::timeout::Timeout;
use queen_types::limits::LOAD_STEP_ROWS;

/// Begins a read-only transaction in which all statements see the same data.
pub async fn snapshot(client: &mut Client) -> Result<Transaction<'_>, Error> {
    client
        .build_transaction()
        .isolation_level(IsolationLevel::RepeatableRead)
        .read_only(true)
        .start()
        .await
}

/// Reads query results in chunks within a `snapshot` transaction. It restarts the timeout after
/// every chunk, so that only a stalled read times out.
pub struct SnapshotReader<'a> {
    snapshot: &'a Transaction<'a>,
    timeout: &'a Timeout,
}

impl<'a> SnapshotReader<'a> {
    pub fn new(snapshot: &'a Transaction<'a>, timeout: &'a Timeout) -> Self {
        SnapshotReader { snapshot, timeout }
    }

    pub async fn for_each(
        &self,
        statement: &Statement,
        params: &[&(dyn ToSql + Sync)],
        visit: &mut dyn FnMut(&Row) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let portal = self.snapshot.bind(statement, params).await?;
        loop {
            let rows = self.snapshot.query_portal(&portal, LOAD_STEP_ROWS).await?;
            self.timeout.reset();
            rows.iter().try_for_each(&mut *visit)?;
            if rows.len() < LOAD_STEP_ROWS as usize {
                return Ok(());
            }
        }
    }
}
