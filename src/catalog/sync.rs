//! Applies the stored catalog (ephemeral queue declarations, grants, policies and pause switches)
//! to this broker: in full after connecting, then incrementally.
//!
//! The event loop calls [`Catalog::sync`] after connecting and at each poll, and `write` calls
//! [`Catalog::sync_tenant`] after committing a policy or a grant. The changes are passed on to the
//! shards.

use std::sync::Arc;

use hashbrown::{HashMap, HashSet};

use super::{Catalog, Changes, Shards};
use queen_ephemeral::types::Declaration;
use queen_postgres::DbError;
use queen_types::{NamePattern, Policies, QueueName, RequestId, TenantId};

/// The options of the declarations already applied, by tenant and queue.
#[derive(Debug, Default)]
pub(crate) struct Declared {
    tenants: HashMap<TenantId, HashMap<String, String>>,
}

impl Declared {
    /// Returns whether the declaration is new or changed.
    pub(crate) fn put(&mut self, declaration: &Declaration) -> bool {
        let queues = self.tenants.entry(declaration.tenant).or_default();
        if queues.get(&declaration.queue) == Some(&declaration.options) {
            return false;
        }
        queues.insert(declaration.queue.clone(), declaration.options.clone());
        true
    }

    pub(crate) fn contains(&self, tenant: TenantId, queue: &str) -> bool {
        self.tenants.get(&tenant).is_some_and(|queues| queues.contains_key(queue))
    }

    /// Returns whether the declaration existed.
    pub(crate) fn remove(&mut self, tenant: TenantId, queue: &str) -> bool {
        let Some(queues) = self.tenants.get_mut(&tenant) else {
            return false;
        };
        let existed = queues.remove(queue).is_some();
        if queues.is_empty() {
            self.tenants.remove(&tenant);
        }
        existed
    }

    /// Returns the declarations that are absent from `all`.
    fn missing_in(&self, all: &[Declaration]) -> Vec<(TenantId, String)> {
        let stored: HashSet<_> = all.iter().map(|row| (row.tenant, &row.queue)).collect();
        self.tenants
            .iter()
            .flat_map(|(&tenant, queues)| queues.keys().map(move |queue| (tenant, queue)))
            .filter(|key| !stored.contains(key))
            .map(|(tenant, queue)| (tenant, queue.clone()))
            .collect()
    }
}

impl<S: Shards> Catalog<S> {
    /// Reads and applies the changes since the last applied revision. Does nothing while
    /// disconnected.
    pub(super) fn sync(&mut self) -> Result<(), DbError> {
        let Some(store) = &mut self.store else {
            return Ok(());
        };
        let mut keep_waiting = || self.queue.keep_waiting(&self.shutdown);
        if let Some(changes) = store.changes(self.revision, &mut keep_waiting)? {
            self.apply(changes);
        }
        Ok(())
    }

    /// Reads and applies one tenant's grant and policies. A [`Self::sync`] reads those of all
    /// tenants, which is too much for every request. The `committed` pattern is compiled already.
    pub(super) fn sync_tenant(
        &mut self,
        tenant: TenantId,
        committed: Option<&NamePattern>,
    ) -> Result<(), DbError> {
        let Some(store) = &mut self.store else {
            return Ok(());
        };
        let rules = store.tenant_rules(tenant, &mut || self.queue.keep_waiting(&self.shutdown))?;
        let rows = rules.policies.into_iter();
        let own: Policies = rows.filter_map(|row| row.compile(&self.policies, committed)).collect();
        if own.of(tenant) != self.policies.of(tenant) {
            Arc::make_mut(&mut self.policies).set(tenant, own.of(tenant).to_vec());
        }
        let shards = &mut self.queue.shards;
        shards.set_tenant_rules(tenant, &self.policies, rules.default_options.as_deref());
        shards.set_grant(tenant, rules.grant);
        self.queue.flush();
        Ok(())
    }

    fn apply(&mut self, changes: Changes) {
        self.collect_expired();
        let rows = changes.policies.into_iter();
        let policies: Policies = rows.filter_map(|row| row.compile(&self.policies, None)).collect();
        if policies != *self.policies {
            self.policies = Arc::new(policies);
        }
        self.queue.shards.set_rules(&self.policies, &changes.default_options);
        let mut removed = changes.removed;
        if changes.complete {
            removed.extend(self.declared.missing_in(&changes.declared));
        }
        for (tenant, queue) in removed {
            if self.declared.remove(tenant, &queue) {
                tracing::debug!(%tenant, queue, "declaration was deleted from the database");
                let queue = QueueName::new(queue).expect("name was validated when declared");
                self.queue.shards.remove(RequestId::NONE, tenant, queue);
            }
        }
        for declaration in changes.declared {
            if self.expired.contains(&(declaration.tenant, declaration.queue.clone())) {
                continue;
            }
            match self.queue.shards.read_declaration(&declaration) {
                Ok(configure) => {
                    if self.declared.put(&declaration) {
                        self.queue.shards.load(declaration, configure);
                    }
                }
                Err(err) => tracing::warn!(
                    tenant = %declaration.tenant,
                    queue = declaration.queue,
                    ?err,
                    "ignoring an invalid declaration in the database"
                ),
            }
        }
        self.queue.shards.set_grants(changes.grants);
        self.queue.apply_stored_pauses(&changes.paused);
        self.queue.flush();
        self.revision = Some(changes.revision);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn declaration(tenant: u128, queue: &str, options: &str) -> Declaration {
        Declaration {
            tenant: TenantId::from_u128(tenant),
            queue: queue.into(),
            options: options.into(),
        }
    }

    #[test]
    fn detects_changes() {
        let mut declared = Declared::default();
        assert!(declared.put(&declaration(1, "q", "{}")));
        assert!(!declared.put(&declaration(1, "q", "{}")));
        assert!(declared.put(&declaration(1, "q", "{\"maxLength\":1}")));
        assert!(declared.put(&declaration(2, "q", "{}")));
        assert!(declared.remove(TenantId::from_u128(1), "q"));
        assert!(!declared.remove(TenantId::from_u128(1), "q"));
    }

    #[test]
    fn full_load_detects_removals() {
        let mut declared = Declared::default();
        for (tenant, queue) in [(1, "a"), (1, "b"), (2, "a")] {
            declared.put(&declaration(tenant, queue, "{}"));
        }
        let all = [declaration(1, "b", "{}"), declaration(3, "a", "{}")];
        let mut missing = declared.missing_in(&all);
        missing.sort_unstable();
        let tenant = TenantId::from_u128;
        assert_eq!(missing, [(tenant(1), "a".into()), (tenant(2), "a".into())]);
    }
}
