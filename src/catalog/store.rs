//! Writes a batch of ephemeral queue declarations (stored options) and removals with a constant
//! number of statements.

use std::collections::BTreeMap;

use tokio_postgres::{Client, Error, Statement};
use uuid::Uuid;

use queen_ephemeral::types::Declaration;
use queen_types::TenantId;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StoreItem {
    /// Creates or replaces a declaration.
    Declare(Declaration),
    Remove {
        tenant: TenantId,
        queue: String,
    },
}

impl StoreItem {
    fn key(&self) -> (TenantId, &str) {
        match self {
            StoreItem::Declare(declaration) => (declaration.tenant, &declaration.queue),
            StoreItem::Remove { tenant, queue } => (*tenant, queue),
        }
    }

    /// `None` for a removal.
    fn options(&self) -> Option<&str> {
        match self {
            StoreItem::Declare(declaration) => Some(&declaration.options),
            StoreItem::Remove { .. } => None,
        }
    }
}

/// Locks the catalog's revision row. Writers take it first, so that nothing changes between their
/// reads and their writes, and they cannot deadlock.
pub(super) const LOCK: &str = "SELECT FROM queen.revision FOR UPDATE";

pub(crate) struct WriteStatements {
    lock: Statement,
    compare: Statement,
    declare: Statement,
    remove: Statement,
}

/// Statement parameters: parallel arrays with one element per queue.
#[derive(Default)]
struct Columns<'a> {
    tenants: Vec<Uuid>,
    queues: Vec<&'a str>,
    options: Vec<Option<&'a str>>,
}

impl<'a> Columns<'a> {
    fn push(&mut self, (tenant, queue): (TenantId, &'a str), options: Option<&'a str>) {
        self.tenants.push(tenant.as_uuid());
        self.queues.push(queue);
        self.options.push(options);
    }
}

impl WriteStatements {
    pub(crate) async fn prepare(client: &Client) -> Result<WriteStatements, Error> {
        Ok(WriteStatements {
            lock: client.prepare(LOCK).await?,
            compare: client.prepare(include_str!("sql/compare.sql")).await?,
            declare: client.prepare(include_str!("sql/declare.sql")).await?,
            remove: client.prepare(include_str!("sql/remove.sql")).await?,
        })
    }

    /// Runs in the caller's transaction. Skips unchanged rows, so clients that declare their queues
    /// at every start do not increase the revision.
    pub(crate) async fn store(&self, client: &Client, items: &[StoreItem]) -> Result<(), Error> {
        // The last item for a queue wins.
        let desired: BTreeMap<(TenantId, &str), Option<&str>> =
            items.iter().map(|item| (item.key(), item.options())).collect();
        let mut input = Columns::default();
        for (&key, &options) in &desired {
            input.push(key, options);
        }
        client.execute(&self.lock, &[]).await?;
        let rows =
            client.query(&self.compare, &[&input.tenants, &input.queues, &input.options]).await?;
        let mut is_same: Vec<Option<bool>> = vec![None; desired.len()];
        for row in &rows {
            let index: i64 = row.try_get("ordinal")?;
            let index = usize::try_from(index - 1).expect("ordinals start at 1");
            is_same[index] = Some(row.try_get::<_, Option<bool>>("is_same")?.unwrap_or(false));
        }
        let mut declared = Columns::default();
        let mut removed = Columns::default();
        for ((&key, &options), stored) in desired.iter().zip(is_same) {
            match (options, stored) {
                (Some(_), Some(true)) | (None, None) => {}
                (Some(_), _) => declared.push(key, options),
                (None, Some(_)) => removed.push(key, None),
            }
        }
        if !removed.queues.is_empty() {
            client.execute(&self.remove, &[&removed.tenants, &removed.queues]).await?;
        }
        if !declared.queues.is_empty() {
            client
                .execute(&self.declare, &[&declared.tenants, &declared.queues, &declared.options])
                .await?;
        }
        Ok(())
    }
}
