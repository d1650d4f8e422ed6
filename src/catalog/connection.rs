//! The catalog thread's PostgreSQL connection, with a blocking method for each read and write.

use std::time::Duration;

use tokio_postgres::Statement;

use super::changes::{Changes, ReadStatements, TenantRules};
use super::store::{StoreItem, WriteStatements};
use super::{GrantOp, GrantReply, PolicyChange, PolicyOutcome};
use queen_postgres::timeout::Timeout;
use queen_postgres::{DbError, Session};
use queen_types::limits::{SESSION_LOAD_STALL_MS, SESSION_STATEMENT_MS};
use queen_types::{PauseTarget, TenantId};

/// How long tombstones, the records of deleted queue declarations, are kept. A broker that has not
/// polled for this long may have to reload the whole catalog.
const TOMBSTONE_RETENTION_S: u32 = 3_600;

const PURGE_ROWS_MAX: i64 = 10_000;

/// A connection with the catalog statements prepared.
///
/// After a statement error nothing was written. After a connection error the outcome is unknown;
/// all writes are idempotent and can be repeated on a new connection.
#[derive(Debug)]
pub struct CatalogStore(Session<Statements>);

struct Statements {
    read: ReadStatements,
    write: WriteStatements,
    switch: Statement,
    is_purge_due: Statement,
    purge: Statement,
}

impl CatalogStore {
    pub fn new(
        session: Session,
        keep_waiting: &mut dyn FnMut() -> bool,
    ) -> Result<CatalogStore, DbError> {
        let prepared = session.prepare(keep_waiting, async |client| {
            Ok(Statements {
                read: ReadStatements::prepare(client).await?,
                write: WriteStatements::prepare(client).await?,
                switch: client.prepare(include_str!("sql/switch.sql")).await?,
                is_purge_due: client.prepare(include_str!("sql/is_purge_due.sql")).await?,
                purge: client.prepare(include_str!("sql/purge.sql")).await?,
            })
        });
        prepared.map(CatalogStore)
    }

    /// Whether the connection must be replaced; see [`Session::is_closed`].
    pub(crate) fn is_closed(&self) -> bool {
        self.0.is_closed()
    }

    /// Returns the changes since revision `known`, if any, or the whole catalog if it is `None`.
    /// `keep_waiting` is called periodically, and aborts the call by returning `false`.
    pub fn changes(
        &mut self,
        known: Option<u64>,
        keep_waiting: &mut dyn FnMut() -> bool,
    ) -> Result<Option<Changes>, DbError> {
        if known.is_some() {
            let timeout = Timeout::from_ms(SESSION_STATEMENT_MS);
            let current = self.0.run(&timeout, keep_waiting, async |connection, statements| {
                statements.read.revision(&connection.client).await
            })?;
            if Some(current) == known {
                return Ok(None);
            }
        }
        let timeout = Timeout::from_ms(SESSION_LOAD_STALL_MS);
        let changes = self.0.run(&timeout, keep_waiting, async |connection, statements| {
            statements.read.load(&mut connection.client, known, &timeout).await
        })?;
        Ok(Some(changes))
    }

    pub(crate) fn tenant_rules(
        &mut self,
        tenant: TenantId,
        keep_waiting: &mut dyn FnMut() -> bool,
    ) -> Result<TenantRules, DbError> {
        let timeout = Timeout::from_ms(SESSION_STATEMENT_MS);
        self.0.run(&timeout, keep_waiting, async |connection, statements| {
            statements.read.tenant_rules(&connection.client, tenant).await
        })
    }

    /// Writes `items` in one transaction, with the same result as applying them in order.
    pub fn store(&mut self, items: &[StoreItem], timeout: Duration) -> Result<(), DbError> {
        if items.is_empty() {
            return Ok(());
        }
        self.0
            .write(timeout, async |client, statements| statements.write.store(client, items).await)
    }

    pub(crate) fn change_policy(
        &mut self,
        tenant: TenantId,
        change: &PolicyChange,
        timeout: Duration,
    ) -> Result<PolicyOutcome, DbError> {
        self.0.write(timeout, async |client, _| change.store(tenant, client).await)
    }

    pub fn grants(&mut self, op: &GrantOp, timeout: Duration) -> Result<GrantReply, DbError> {
        self.0.write(timeout, async |client, _| op.run(client).await)
    }

    /// Sets a pause switch for all brokers.
    pub fn set_switch(
        &mut self,
        target: PauseTarget,
        enabled: bool,
        timeout: Duration,
    ) -> Result<(), DbError> {
        self.0.write(timeout, async |client, statements| {
            client.execute(&statements.switch, &[&target.name(), &enabled]).await?;
            Ok(())
        })
    }

    /// Deletes a bounded number of old tombstones of removed declarations.
    pub fn purge_tombstones(&mut self, timeout: Duration) -> Result<(), DbError> {
        self.0.write(timeout, async |client, statements| {
            let retained_s = f64::from(TOMBSTONE_RETENTION_S);
            if let Some(oldest) = client.query_opt(&statements.is_purge_due, &[&retained_s]).await?
                && oldest.try_get("is_due")?
            {
                client.execute(&statements.purge, &[&retained_s, &PURGE_ROWS_MAX]).await?;
            }
            Ok(())
        })
    }

    /// Checks that the catalog is writable, with an update that changes nothing.
    pub fn probe_write(&mut self, timeout: Duration) -> Result<(), DbError> {
        self.0.write(timeout, async |client, _| {
            client.batch_execute("UPDATE queen.revision SET purged = purged").await
        })
    }
}
