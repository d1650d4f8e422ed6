//! Reads the catalog, in full, as the changes since a revision, or for one tenant.
//!
//! The *revision* is a counter that increases with every change. A deleted queue declaration leaves
//! a *tombstone* row, so that other brokers learn of the deletion; old tombstones are purged.

use tokio_postgres::{Client, Error, Row, Statement};

use super::PolicyRow;
use super::columns::{limit_of, tenant_of, unsigned};
use queen_ephemeral::types::{Declaration, Grant};
use queen_postgres::timeout::Timeout;
use queen_postgres::{SnapshotReader, snapshot};
use queen_types::{PauseTarget, TenantId};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Changes {
    /// Pass this to the next read.
    pub revision: u64,
    /// Whether `declared` lists all declarations instead of only the changed ones.
    pub complete: bool,
    pub declared: Vec<Declaration>,
    /// Deleted declarations. Empty if `complete`.
    pub removed: Vec<(TenantId, String)>,
    /// Always the full list.
    pub grants: Vec<(TenantId, Grant)>,
    /// Always the full list.
    pub paused: Vec<PauseTarget>,
    /// The JSON options of all grants that have some.
    pub default_options: Vec<(TenantId, String)>,
    /// Always the full list.
    pub policies: Vec<PolicyRow>,
}

/// The grant and the policies of one tenant.
pub(crate) struct TenantRules {
    pub(crate) grant: Option<Grant>,
    pub(crate) default_options: Option<String>,
    pub(crate) policies: Vec<PolicyRow>,
}

pub(crate) struct ReadStatements {
    state: Statement,
    all_queues: Statement,
    changed_queues: Statement,
    removed_queues: Statement,
    grants: Statement,
    policies: Statement,
    tenant_grant: Statement,
    tenant_policies: Statement,
}

impl ReadStatements {
    pub(crate) async fn prepare(client: &Client) -> Result<ReadStatements, Error> {
        let prepare = |sql| client.prepare(sql);
        Ok(ReadStatements {
            state: prepare(include_str!("sql/state.sql")).await?,
            all_queues: prepare(include_str!("sql/all_queues.sql")).await?,
            changed_queues: prepare(include_str!("sql/changed_queues.sql")).await?,
            removed_queues: prepare(include_str!("sql/removed_queues.sql")).await?,
            grants: prepare(include_str!("sql/grants.sql")).await?,
            policies: prepare(include_str!("sql/policies.sql")).await?,
            tenant_grant: prepare(include_str!("sql/tenant_grant.sql")).await?,
            tenant_policies: prepare(include_str!("sql/tenant_policies.sql")).await?,
        })
    }

    pub(crate) async fn revision(&self, client: &Client) -> Result<u64, Error> {
        let row = client.query_one(&self.state, &[]).await?;
        Ok(unsigned(row.try_get("revision")?))
    }

    pub(crate) async fn tenant_rules(
        &self,
        client: &Client,
        tenant: TenantId,
    ) -> Result<TenantRules, Error> {
        let tenant = tenant.as_uuid();
        let grant = client.query_opt(&self.tenant_grant, &[&tenant]).await?;
        let policies = client.query(&self.tenant_policies, &[&tenant]).await?;
        Ok(TenantRules {
            grant: grant.as_ref().map(grant_of).transpose()?,
            default_options: grant.map_or(Ok(None), |row| row.try_get("default_options"))?,
            policies: policies.iter().map(PolicyRow::read).collect::<Result<_, _>>()?,
        })
    }

    /// Reads the changes since revision `known` from one snapshot, or everything if they are
    /// unavailable.
    pub(crate) async fn load(
        &self,
        client: &mut Client,
        known: Option<u64>,
        timeout: &Timeout,
    ) -> Result<Changes, Error> {
        let snapshot = snapshot(client).await?;
        let state = snapshot.query_one(&self.state, &[]).await?;
        let revision = unsigned(state.try_get("revision")?);
        let purged = unsigned(state.try_get("purged")?);
        // Reload everything if tombstones were purged or the database was restored to an earlier
        // revision.
        let since = known.filter(|known| *known >= purged && *known <= revision);
        let names: Vec<&str> = state.try_get("paused")?;
        let is_paused = |switch: &PauseTarget| names.contains(&switch.name());
        let mut changes = Changes {
            revision,
            complete: since.is_none(),
            paused: PauseTarget::ALL.iter().copied().filter(is_paused).collect(),
            ..Changes::default()
        };
        let mut declare = |row: &Row| {
            changes.declared.push(Declaration {
                tenant: tenant_of(row)?,
                queue: row.try_get("queue")?,
                options: row.try_get("options")?,
            });
            Ok(())
        };
        let reader = SnapshotReader::new(&snapshot, timeout);
        match since {
            None => reader.for_each(&self.all_queues, &[], &mut declare).await?,
            Some(since) => {
                let since = since.cast_signed();
                let changed = &self.changed_queues;
                let removed = &self.removed_queues;
                reader.for_each(changed, &[&since], &mut declare).await?;
                let mut remove = |row: &Row| {
                    changes.removed.push((tenant_of(row)?, row.try_get("queue")?));
                    Ok(())
                };
                reader.for_each(removed, &[&since], &mut remove).await?;
            }
        }
        let mut grant = |row: &Row| {
            changes.grants.push((tenant_of(row)?, grant_of(row)?));
            if let Some(options) = row.try_get("default_options")? {
                changes.default_options.push((tenant_of(row)?, options));
            }
            Ok(())
        };
        reader.for_each(&self.grants, &[], &mut grant).await?;
        let mut policy = |row: &Row| PolicyRow::read(row).map(|row| changes.policies.push(row));
        reader.for_each(&self.policies, &[], &mut policy).await?;
        snapshot.commit().await?;
        Ok(changes)
    }
}

pub(super) fn grant_of(row: &Row) -> Result<Grant, Error> {
    Ok(Grant {
        enabled: row.try_get("enabled")?,
        max_bytes: limit_of(row, "max_bytes")?,
        max_queues: limit_of(row, "max_queues")?,
        messages_per_second: limit_of(row, "max_messages_per_second")?,
    })
}
