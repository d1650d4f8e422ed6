//! Stores policies, in PostgreSQL or, without a database, in memory. A *policy* sets options
//! for all queues whose names match a pattern.

use tokio_postgres::{Client, Error, Row};

use super::columns::{limit_of, tenant_of};
use super::store::LOCK;
use queen_types::limits::POLICIES_MAX;
use queen_types::{
    DurableDefaults, NamePattern, PatternError, Policies, PolicyClass, PolicyDefinition,
    QueuePolicy, RequestError, TenantId,
};

#[derive(Clone, Debug)]
pub enum PolicyChange {
    /// Creates or replaces a policy. Has no effect if the tenant has reached [`POLICIES_MAX`].
    Put(QueuePolicy, Precondition),
    Delete {
        name: String,
    },
}

/// Whether a change had an effect, or the error of a [`Precondition`] that did not hold.
pub type PolicyOutcome = Result<bool, RequestError>;

/// What must be stored under a policy's name for a write to replace it.
#[derive(Clone, Debug)]
pub enum Precondition {
    Any,
    Absent,
    Equals(Box<QueuePolicy>),
}

impl Precondition {
    fn check(&self, stored: Option<&QueuePolicy>, new: &QueuePolicy) -> Result<(), RequestError> {
        let conflict = |problem| Err(RequestError::PolicyConflict { problem });
        match (self, stored) {
            // The catalog and clients repeat a write whose outcome they do not know.
            (_, Some(stored)) if stored == new => Ok(()),
            (Precondition::Absent, Some(_)) => conflict("already exists"),
            (Precondition::Equals(_), None) => Err(RequestError::PolicyNotFound),
            (Precondition::Equals(expected), Some(stored)) if **expected != *stored => {
                conflict("has changed since it was read")
            }
            _ => Ok(()),
        }
    }
}

impl PolicyChange {
    /// Applies the change in memory. Returns the new policies, or `None` if it has no effect.
    ///
    /// # Errors
    /// The precondition does not hold.
    pub fn apply(
        &self,
        tenant: TenantId,
        policies: &Policies,
    ) -> Result<Option<Policies>, RequestError> {
        let own = policies.of(tenant);
        let (name, added) = match self {
            PolicyChange::Put(policy, precondition) => {
                precondition.check(own.iter().find(|it| it.name == policy.name), policy)?;
                (&policy.name, Some(policy.clone()))
            }
            PolicyChange::Delete { name } => (name, None),
        };
        let has_effect = own.iter().any(|policy| policy.name == *name)
            || (added.is_some() && own.len() < POLICIES_MAX);
        Ok(has_effect.then(|| {
            let others = own.iter().filter(|policy| policy.name != *name).cloned();
            let mut changed = policies.clone();
            changed.set(tenant, others.chain(added).collect());
            changed
        }))
    }

    /// Runs in the caller's transaction.
    pub(super) async fn store(
        &self,
        tenant: TenantId,
        client: &Client,
    ) -> Result<PolicyOutcome, Error> {
        let tenant = tenant.as_uuid();
        client.batch_execute(LOCK).await?;
        let rows = match self {
            PolicyChange::Delete { name } => {
                client.execute(include_str!("sql/delete_policy.sql"), &[&tenant, name]).await?
            }
            PolicyChange::Put(policy, precondition) => {
                // The policies in memory may lack a change that another broker has just made.
                let sql = include_str!("sql/policy.sql");
                let row = client.query_opt(sql, &[&tenant, &policy.name]).await?;
                let stored = row.as_ref().map(PolicyRow::read).transpose()?;
                let stored = stored.map(PolicyRow::into_uncompiled);
                if let Err(err) = precondition.check(stored.as_ref(), policy) {
                    return Ok(Err(err));
                }
                let ttl_ms = policy.definition.message_ttl_ms.map(u64::cast_signed);
                let expires_ms = policy.definition.expires_ms.map(u64::cast_signed);
                let durable = policy.definition.durable;
                client
                    .execute(
                        include_str!("sql/put_policy.sql"),
                        &[
                            &tenant,
                            &policy.name,
                            &policy.pattern.as_str(),
                            &policy.class.name(),
                            &policy.priority,
                            &ttl_ms,
                            &expires_ms,
                            &(POLICIES_MAX as i64),
                            &durable.lease_s.map(u32::cast_signed),
                            &durable.retry_limit.map(u32::cast_signed),
                            &durable.retry_delay_ms.map(u32::cast_signed),
                            &durable.max_deliveries.map(u32::cast_signed),
                            &durable.dedup_window_s.map(u32::cast_signed),
                            &durable.retention_s.map(u32::cast_signed),
                            &policy.definition.group_expires_ms.map(u64::cast_signed),
                        ],
                    )
                    .await?
            }
        };
        Ok(Ok(rows > 0))
    }
}

/// A row of `queen.policy`. Its pattern is not validated, because it may have been edited by hand.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PolicyRow {
    tenant: TenantId,
    name: String,
    pattern: String,
    class: PolicyClass,
    priority: i32,
    definition: PolicyDefinition,
}

impl PolicyRow {
    pub(super) fn read(row: &Row) -> Result<PolicyRow, Error> {
        let option =
            |column| row.try_get(column).map(|value: Option<i32>| value.map(i32::cast_unsigned));
        Ok(PolicyRow {
            tenant: tenant_of(row)?,
            name: row.try_get("name")?,
            pattern: row.try_get("pattern")?,
            class: row.try_get::<_, &str>("class")?.parse().unwrap_or_default(),
            priority: row.try_get("priority")?,
            definition: PolicyDefinition {
                message_ttl_ms: limit_of(row, "message_ttl_ms")?,
                expires_ms: limit_of(row, "expires_ms")?,
                group_expires_ms: limit_of(row, "group_expires_ms")?,
                durable: DurableDefaults {
                    lease_s: option("lease_s")?,
                    retry_limit: option("retry_limit")?,
                    retry_delay_ms: option("retry_delay_ms")?,
                    max_deliveries: option("max_deliveries")?,
                    dedup_window_s: option("dedup_window_s")?,
                    retention_s: option("retention_s")?,
                },
            },
        })
    }

    fn into_uncompiled(self) -> QueuePolicy {
        let PolicyRow { name, pattern, class, priority, definition, .. } = self;
        QueuePolicy {
            name,
            pattern: NamePattern::uncompiled(&pattern),
            class,
            priority,
            definition,
        }
    }

    /// Compiles the pattern unless it is `committed` or in `current`. Logs and skips an invalid one.
    pub(super) fn compile(
        self,
        current: &Policies,
        committed: Option<&NamePattern>,
    ) -> Option<(TenantId, QueuePolicy)> {
        let tenant = self.tenant;
        let name = &self.name;
        let mut known = current.of(tenant).iter().map(|policy| &policy.pattern).chain(committed);
        let known = known.find(|known| known.as_str() == self.pattern).cloned();
        let pattern = match known.map_or_else(|| NamePattern::new(&self.pattern), Ok) {
            Ok(pattern) => pattern,
            Err(err @ (PatternError::Unicode | PatternError::TooComplex)) => {
                tracing::warn!(
                    %tenant, name, %err,
                    "this policy and those of lower priority have no effect until it is replaced"
                );
                NamePattern::uncompiled(&self.pattern)
            }
            Err(err) => {
                tracing::warn!(%tenant, name, %err, "ignoring an invalid policy");
                return None;
            }
        };
        Some((tenant, QueuePolicy { pattern, ..self.into_uncompiled() }))
    }
}
