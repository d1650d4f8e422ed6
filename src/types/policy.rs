//! Policies, which set expiry on the queues whose names match a regular expression.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use regex::bytes::{Regex, RegexBuilder};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::TenantId;
use crate::limits;

/// Fits `^[\w.-]{1,64}$`. It is no higher because matching happens on shards,
/// and in the worst case takes time proportional to the compiled size.
const COMPILED_BYTES_MAX: usize = 16 * 1024;

/// A storage class.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QueueClass {
    Ephemeral,
    Durable,
}

/// The storage classes to which a policy applies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum PolicyClass {
    #[default]
    All,
    Ephemeral,
    Durable,
}

impl PolicyClass {
    /// The value in JSON and in the database.
    pub fn name(self) -> &'static str {
        match self {
            PolicyClass::All => "all",
            PolicyClass::Ephemeral => "ephemeral",
            PolicyClass::Durable => "durable",
        }
    }

    fn includes(self, class: QueueClass) -> bool {
        match self {
            PolicyClass::All => true,
            PolicyClass::Ephemeral => class == QueueClass::Ephemeral,
            PolicyClass::Durable => class == QueueClass::Durable,
        }
    }
}

/// The upper bounds that a policy puts on a queue's options. `None` leaves an option unchanged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, JsonSchema)]
pub struct PolicyDefinition {
    #[serde(rename = "message-ttl", skip_serializing_if = "Option::is_none")]
    pub message_ttl_ms: Option<u64>,
    #[serde(rename = "expires", skip_serializing_if = "Option::is_none")]
    pub expires_ms: Option<u64>,
}

/// An unanchored regular expression of bounded size. Classes such as `\w` are ASCII.
#[derive(Clone, Debug)]
pub struct NamePattern(Regex);

impl NamePattern {
    /// # Errors
    /// A message for the client if `text` is invalid or too large.
    pub fn new(text: &str) -> Result<NamePattern, String> {
        if text.len() > limits::NAME_BYTES_MAX || text.contains('\0') {
            return Err(format!(
                "pattern must be at most {} bytes, without NUL",
                limits::NAME_BYTES_MAX
            ));
        }
        let mut builder = RegexBuilder::new(text);
        let builder = builder.unicode(false).nest_limit(32);
        match builder.size_limit(COMPILED_BYTES_MAX).build() {
            Ok(regex) => Ok(NamePattern(regex)),
            Err(regex::Error::CompiledTooBig(_)) => {
                Err("pattern is too complex; shorten it, or use + instead of counted repetitions"
                    .to_owned())
            }
            Err(err) => Err(format!("pattern is not valid: {err}")),
        }
    }

    pub fn as_str(&self) -> &str {
        self.0.as_str()
    }
}

impl PartialEq for NamePattern {
    fn eq(&self, other: &NamePattern) -> bool {
        self.as_str() == other.as_str()
    }
}

impl Eq for NamePattern {}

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
pub struct Policies(BTreeMap<TenantId, Vec<QueuePolicy>>);

impl Policies {
    /// The tenants that have at least one policy.
    pub fn tenants(&self) -> impl Iterator<Item = TenantId> {
        self.0.keys().copied()
    }

    /// A tenant's policies in order of precedence: by descending priority, then by name.
    pub fn of(&self, tenant: TenantId) -> &[QueuePolicy] {
        self.0.get(&tenant).map_or(&[], Vec::as_slice)
    }

    /// Finds the one policy that applies to a queue. Too slow to call per message.
    pub fn find(&self, tenant: TenantId, class: QueueClass, queue: &str) -> Option<&QueuePolicy> {
        self.of(tenant).iter().find(|policy| {
            policy.class.includes(class) && policy.pattern.0.is_match(queue.as_bytes())
        })
    }

    /// The definition of the policy that applies to a queue, which is empty if there is none.
    pub fn definition(&self, tenant: TenantId, class: QueueClass, queue: &str) -> PolicyDefinition {
        let policy = self.find(tenant, class, queue);
        policy.map(|policy| policy.definition).unwrap_or_default()
    }
}

impl FromIterator<(TenantId, QueuePolicy)> for Policies {
    fn from_iter<I: IntoIterator<Item = (TenantId, QueuePolicy)>>(policies: I) -> Policies {
        let mut tenants = BTreeMap::<_, Vec<_>>::new();
        for (tenant, policy) in policies {
            tenants.entry(tenant).or_default().push(policy);
        }
        for policies in tenants.values_mut() {
            policies.sort_by_cached_key(|policy| (Reverse(policy.priority), policy.name.clone()));
        }
        Policies(tenants)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ordinary_counted_repetitions_fit_the_size_limit() {
        let word = "a".repeat(32);
        for (pattern, name) in [
            (r"^reply-\w{32}$", format!("reply-{word}")),
            (r"^[a-z0-9-]{1,64}$", word.repeat(2)),
            (r"^[\w.-]{1,64}$", word.repeat(2)),
        ] {
            let pattern = NamePattern::new(pattern).expect(pattern);
            assert!(pattern.0.is_match(name.as_bytes()), "{pattern:?}");
        }
        for pattern in [r"\w{1,255}", "(a{100}){100}", "((a{1000}){1000}){1000}"] {
            let err = NamePattern::new(pattern).unwrap_err();
            assert!(err.contains("too complex"), "{err}");
        }
    }
}
