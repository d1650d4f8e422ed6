//! Policies, which set options on the queues whose names match a regular expression.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{NamePattern, TenantId};

/// A storage class.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "lowercase")]
pub enum QueueClass {
    Durable,
    Ephemeral,
}

impl QueueClass {
    pub const ALL: [QueueClass; 2] = [QueueClass::Durable, QueueClass::Ephemeral];
}

/// The storage classes to which a policy applies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[derive(strum::EnumString, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum PolicyClass {
    #[default]
    All,
    Ephemeral,
    Durable,
}

impl PolicyClass {
    /// The value in JSON and in the database.
    pub fn name(self) -> &'static str {
        self.into()
    }

    fn includes(self, class: QueueClass) -> bool {
        match self {
            PolicyClass::All => true,
            PolicyClass::Ephemeral => class == QueueClass::Ephemeral,
            PolicyClass::Durable => class == QueueClass::Durable,
        }
    }
}

/// Upper bounds on a queue's TTL and expiry, and defaults for other options of a durable queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, JsonSchema)]
pub struct PolicyDefinition {
    #[serde(rename = "message-ttl", skip_serializing_if = "Option::is_none")]
    pub message_ttl_ms: Option<u64>,
    #[serde(rename = "expires", skip_serializing_if = "Option::is_none")]
    pub expires_ms: Option<u64>,
    /// For ephemeral queues.
    #[serde(rename = "groupExpiresMs", skip_serializing_if = "Option::is_none")]
    pub group_expires_ms: Option<u64>,
    #[serde(flatten)]
    pub durable: DurableDefaults,
}

/// Values for the options that `configure` has not set on a durable queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize, JsonSchema)]
pub struct DurableDefaults {
    /// Seconds.
    #[serde(rename = "leaseTime", skip_serializing_if = "Option::is_none")]
    pub lease_s: Option<u32>,
    #[serde(rename = "retryLimit", skip_serializing_if = "Option::is_none")]
    pub retry_limit: Option<u32>,
    /// Milliseconds.
    #[serde(rename = "retryDelay", skip_serializing_if = "Option::is_none")]
    pub retry_delay_ms: Option<u32>,
    #[serde(rename = "maxDeliveries", skip_serializing_if = "Option::is_none")]
    pub max_deliveries: Option<u32>,
    #[serde(rename = "dedupWindowSeconds", skip_serializing_if = "Option::is_none")]
    pub dedup_window_s: Option<u32>,
    /// Also enables retention, unless it is 0.
    #[serde(rename = "retentionSeconds", skip_serializing_if = "Option::is_none")]
    pub retention_s: Option<u32>,
}

impl DurableDefaults {
    pub fn is_empty(&self) -> bool {
        *self == DurableDefaults::default()
    }
}

/// Applies `definition` to the queues of `class` whose names match `pattern`. If several policies
/// match a queue, only the one with the highest `priority` applies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueuePolicy {
    pub name: String,
    pub pattern: NamePattern,
    pub class: PolicyClass,
    pub priority: i32,
    pub definition: PolicyDefinition,
}

/// An immutable snapshot of the policies of all tenants.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Policies(BTreeMap<TenantId, Arc<[QueuePolicy]>>);

impl Policies {
    /// The tenants that have at least one policy.
    pub fn tenants(&self) -> impl Iterator<Item = TenantId> {
        self.0.keys().copied()
    }

    /// A tenant's policies in order of precedence: by descending priority, then by name.
    pub fn of(&self, tenant: TenantId) -> &[QueuePolicy] {
        self.0.get(&tenant).map_or(&[], |policies| policies)
    }

    /// Replaces the policies of one tenant.
    pub fn set(&mut self, tenant: TenantId, mut policies: Vec<QueuePolicy>) {
        if policies.is_empty() {
            self.0.remove(&tenant);
        } else {
            policies.sort_by_cached_key(|policy| (Reverse(policy.priority), policy.name.clone()));
            self.0.insert(tenant, policies.into());
        }
    }

    /// Finds the one policy that applies to a queue. Too slow to call per message.
    ///
    /// An uncompiled pattern ends the search, because its policy may exempt the queue from those
    /// of lower priority, which delete data.
    pub fn find(&self, tenant: TenantId, class: QueueClass, queue: &str) -> Option<&QueuePolicy> {
        for policy in self.of(tenant).iter().filter(|policy| policy.class.includes(class)) {
            if policy.pattern.is_match(queue)? {
                return Some(policy);
            }
        }
        None
    }

    /// The definition of the policy that applies to a queue, which is empty if there is none.
    pub fn definition(&self, tenant: TenantId, class: QueueClass, queue: &str) -> PolicyDefinition {
        let policy = self.find(tenant, class, queue);
        let mut definition = policy.map(|policy| policy.definition).unwrap_or_default();
        // A durable queue stores its definition without this, and would always seem outdated.
        definition.group_expires_ms.take_if(|_| class == QueueClass::Durable);
        definition
    }
}

impl FromIterator<(TenantId, QueuePolicy)> for Policies {
    fn from_iter<I: IntoIterator<Item = (TenantId, QueuePolicy)>>(policies: I) -> Policies {
        let mut tenants = BTreeMap::<_, Vec<_>>::new();
        for (tenant, policy) in policies {
            tenants.entry(tenant).or_default().push(policy);
        }
        let mut all = Policies::default();
        tenants.into_iter().for_each(|(tenant, policies)| all.set(tenant, policies));
        all
    }
}
