//! Derives a queue's configuration from its declaration, its tenant's defaults and the policies
//! (rules that limit the TTL and idle time of matching queues). When defaults or policies change, a
//! *rematch* recomputes the configuration of the tenant's existing queues. The catalog thread, or a
//! shard if there is no database, runs it page by page and notifies the shards of each changed
//! queue.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::{Configuration, QueueRegistry, SharedQueue, lock};
use crate::types::{EffectiveOptions, QueueOptions, Tier};
use queen_types::{Policies, QueueClass, TenantId, lower_limit};

const REMATCH_PAGE_QUEUES: usize = 256;

/// The sources of options that apply to many queues.
#[derive(Clone, Debug, Default)]
pub struct OptionRules {
    pub policies: Arc<Policies>,
    /// The options of each tenant's implicit queues, from its grant.
    pub defaults: BTreeMap<TenantId, QueueOptions>,
}

impl OptionRules {
    /// The tenants whose existing queues need [`QueueRegistry::rematch_page`].
    pub fn changed_tenants(&self, old: &OptionRules) -> BTreeSet<TenantId> {
        let tenants = [old, self]
            .into_iter()
            .flat_map(|rules| rules.policies.tenants().chain(rules.defaults.keys().copied()));
        tenants
            .filter(|&tenant| {
                old.policies.of(tenant) != self.policies.of(tenant)
                    || old.defaults.get(&tenant) != self.defaults.get(&tenant)
            })
            .collect()
    }
}

impl QueueRegistry {
    pub fn policies(&self) -> Arc<Policies> {
        Arc::clone(&self.rules.load().policies)
    }

    /// The options of the tenant's implicit queues, before policies apply.
    pub(crate) fn tenant_defaults(&self, tenant: TenantId) -> EffectiveOptions {
        let defaults = self.rules.load().defaults.get(&tenant).copied();
        self.config.effective(&defaults.unwrap_or_default())
    }

    /// Replaces the rules for new queues, and returns the old ones. `update` runs again if another
    /// thread changed the rules meanwhile.
    pub fn update_rules(
        &self,
        mut update: impl FnMut(&OptionRules) -> OptionRules,
    ) -> Arc<OptionRules> {
        self.rules.rcu(|rules| update(rules))
    }

    /// Sets a tenant's defaults, and `policies` in which only that tenant's may have changed.
    /// Returns whether its existing queues need [`Self::rematch_page`].
    pub fn set_tenant_rules(
        &self,
        tenant: TenantId,
        policies: &Arc<Policies>,
        defaults: Option<QueueOptions>,
    ) -> bool {
        let old = self.rules.load();
        let is_changed = old.policies.of(tenant) != policies.of(tenant)
            || old.defaults.get(&tenant) != defaults.as_ref();
        if is_changed {
            self.update_rules(|rules| {
                let mut rules = OptionRules { policies: Arc::clone(policies), ..rules.clone() };
                rules.defaults.remove(&tenant);
                rules.defaults.extend(defaults.map(|options| (tenant, options)));
                rules
            });
        }
        is_changed
    }

    /// Applies the rules to one page of queues. Returns those whose options changed, and the name
    /// after which to continue, if any.
    pub fn rematch_page(
        &self,
        tenant: TenantId,
        after: Option<&str>,
    ) -> (Vec<Arc<SharedQueue>>, Option<Arc<str>>) {
        let (mut queues, more) = self.page_where(tenant, after, "", REMATCH_PAGE_QUEUES, |_| true);
        let last = queues.last().filter(|_| more).map(|queue| Arc::clone(queue.name()));
        queues.retain(|queue| {
            // Excludes a concurrent declaration.
            let _stripe = lock(self.stripe((tenant, queue.name())));
            let old = queue.configuration();
            let new = self.configuration_for(tenant, queue.name(), old.declared.as_deref());
            let is_changed = new.effective != old.effective;
            if is_changed {
                queue.configure(new, self.config.shards);
            }
            is_changed
        });
        (queues, last)
    }

    /// The caller must hold the name's stripe lock, so that a rematch cannot miss the queue.
    pub(super) fn configuration_for(
        &self,
        tenant: TenantId,
        name: &str,
        declared: Option<&QueueOptions>,
    ) -> Arc<Configuration> {
        let rules = self.rules.load();
        let policy = rules.policies.definition(tenant, QueueClass::Ephemeral, name);
        let mut options = declared.or(rules.defaults.get(&tenant)).copied().unwrap_or_default();
        options.ttl_ms = lower_limit(options.ttl_ms, policy.message_ttl_ms);
        options.queue_expires_ms = lower_limit(options.queue_expires_ms, policy.expires_ms);
        options.group_expires_ms = lower_limit(options.group_expires_ms, policy.group_expires_ms);
        if declared.is_none() && options == QueueOptions::default() {
            return Arc::clone(&self.implicit);
        }
        Arc::new(Configuration {
            tier: declared.map_or(Tier::Implicit, |_| Tier::Declared),
            declared: declared.copied().map(Box::new),
            effective: self.config.effective(&options),
        })
    }
}
