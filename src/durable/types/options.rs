//! Durable queue options, and the partial updates that `configure` applies to them.

use serde::{Deserialize, Deserializer, Serialize};

use super::{ExpiryCutoff, OnExpired, QueueTtl};
use queen_types::{DurableDefaults, PolicyDefinition, lower_limit};

/// The effective options of a durable queue (see `docs/reference/queues.md`).
///
/// The serde form is stored in the database, so fields may be added but never renamed or
/// reinterpreted. Each field's comment gives its name in the HTTP API.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct QueueOptions {
    /// `leaseTime`: lease duration for pops that do not specify one.
    pub lease_s: u32,
    /// `retryLimit`: failed deliveries allowed before a message is dead-lettered or dropped.
    pub retry_limit: u32,
    /// `retryDelay`: how long a failure pauses the group on that partition. If unset, the pause
    /// grows with each retry, and the API reports 1,000.
    pub retry_delay_ms: Option<u32>,
    /// `deadLetterQueue`.
    pub dead_letter_queue: bool,
    /// `dlqAfterMaxRetries`.
    pub dead_letter_after_retries: bool,
    /// `delayedProcessing`: minimum age of a message before it is delivered.
    pub delay_s: u32,
    /// `windowBuffer`: how long a partition accumulates messages, counted from the oldest
    /// undelivered one.
    pub window_s: u32,
    /// `retentionEnabled`: enables `retention_s` and `completed_retention_s`.
    pub retention_enabled: bool,
    /// `retentionSeconds`: age at which messages consumed by all groups are deleted (0 = never).
    pub retention_s: u32,
    /// `completedRetentionSeconds`: has the same effect as `retention_s`.
    pub completed_retention_s: u32,
    /// `maxWaitTimeSeconds`: age at which a message expires even if unconsumed (0 = never).
    pub max_wait_s: u32,
    /// `encryptionEnabled`.
    pub encryption: bool,

    /// `dedupWindowSeconds`: how long a transaction id is deduplicated (0 = off).
    pub dedup_window_s: u32,
    /// `minPopWaitTime`: how long a long poll waits to fill its batch, at most 60,000.
    pub min_pop_wait_ms: u32,
    /// `maxSize`: limit on messages not yet consumed by all groups (0 = unlimited).
    pub max_size: u64,
    /// `overflow`: whether a queue over `max_size` expires its oldest messages, or rejects pushes.
    pub drop_oldest: bool,
    /// `maxDeliveries`: deliveries after which a message is dead-lettered (0 = unlimited).
    pub max_deliveries: u32,
    /// `ttlMs` or `ttlSeconds`: age at which a message expires.
    pub message_ttl_ms: Option<u64>,
    pub on_expired: OnExpired,
    /// `queueExpiresMs` or `queueExpiresSeconds`: the queue is deleted once unused for this long.
    pub queue_expires_ms: Option<u64>,
    /// The message TTL of the policy that matches the queue's name.
    pub policy_ttl_ms: Option<u64>,
    /// The queue expiry of that policy.
    pub policy_expires_ms: Option<u64>,
    /// The defaults of that policy.
    #[serde(skip_serializing_if = "DurableDefaults::is_empty")]
    pub policy_defaults: DurableDefaults,
    /// `None` until `configure` or a policy first changes the options.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub own: Option<Box<OwnOptions>>,
    /// Maintained by the engine; not an API option.
    pub expiry_cutoff: ExpiryCutoff,
    /// Whether the queue has ever stored a message with its own TTL. Maintained by the engine.
    pub has_message_ttl: bool,
    /// `ttl`: stored and reported, but has no effect.
    pub ttl_s: u32,
    /// `priority`: stored and reported, but has no effect.
    pub priority: i32,
    /// `retentionSinkHold`: stored and reported, but has no effect.
    pub sink_hold: Box<str>,
    /// `retentionSinkHoldMaxSeconds`: stored and reported, but has no effect.
    pub sink_hold_max_s: u32,
}

/// The values that `configure` has set, for the options to which a policy can give a default.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct OwnOptions {
    lease_s: Option<u32>,
    retry_limit: Option<u32>,
    retry_delay_ms: Option<u32>,
    max_deliveries: Option<u32>,
    dedup_window_s: Option<u32>,
    retention_enabled: Option<bool>,
    retention_s: Option<u32>,
    completed_retention_s: Option<u32>,
    /// Applies if neither `configure` nor a policy sets the lease.
    default_lease_s: u32,
}

/// The options that both `configure` and a policy can set, as one of the two has set them.
#[derive(Debug)]
pub(crate) struct OptionLayer {
    pub(crate) defaults: DurableDefaults,
    pub(crate) ttl_ms: Option<u64>,
    pub(crate) expires_ms: Option<u64>,
}

impl OwnOptions {
    /// Without a stored record, the values that differ from their default count as set.
    fn of(options: &QueueOptions) -> OwnOptions {
        if let Some(own) = &options.own {
            return (**own).clone();
        }
        let default = QueueOptions::default();
        let default_lease_s =
            if options.lease_s == IMPLICIT_LEASE_S { IMPLICIT_LEASE_S } else { DEFAULT_LEASE_S };
        let unless = |default, value| (value != default).then_some(value);
        OwnOptions {
            lease_s: unless(default_lease_s, options.lease_s),
            retry_limit: unless(default.retry_limit, options.retry_limit),
            retry_delay_ms: options.retry_delay_ms,
            max_deliveries: unless(default.max_deliveries, options.max_deliveries),
            dedup_window_s: unless(default.dedup_window_s, options.dedup_window_s),
            retention_enabled: options.retention_enabled.then_some(true),
            retention_s: unless(default.retention_s, options.retention_s),
            completed_retention_s: unless(
                default.completed_retention_s,
                options.completed_retention_s,
            ),
            default_lease_s,
        }
    }

    /// Sets each option to its own value, or else to the policy's, or else to the default.
    fn apply_to(self, options: &mut QueueOptions) {
        let policy = options.policy_defaults;
        let default = QueueOptions::default();
        options.lease_s = self.lease_s.or(policy.lease_s).unwrap_or(self.default_lease_s);
        options.retry_limit =
            self.retry_limit.or(policy.retry_limit).unwrap_or(default.retry_limit);
        options.retry_delay_ms = self.retry_delay_ms.or(policy.retry_delay_ms);
        options.max_deliveries =
            self.max_deliveries.or(policy.max_deliveries).unwrap_or(default.max_deliveries);
        options.dedup_window_s =
            self.dedup_window_s.or(policy.dedup_window_s).unwrap_or(default.dedup_window_s);
        // The lower age applies, so a policy must neither add to the queue's own ages nor enable them.
        let has_own_retention = self.retention_enabled == Some(false)
            || self.retention_s.or(self.completed_retention_s).is_some();
        let policy_retention_s =
            policy.retention_s.filter(|&age_s| age_s > 0 && !has_own_retention);
        options.retention_enabled = self.retention_enabled.unwrap_or(policy_retention_s.is_some());
        options.retention_s = self.retention_s.or(policy_retention_s).unwrap_or(0);
        options.completed_retention_s = self.completed_retention_s.unwrap_or(0);
        options.own = Some(Box::new(self));
    }
}

/// Default lease duration of a queue created by `configure`.
const DEFAULT_LEASE_S: u32 = 300;
/// Default lease duration of a queue created on first use.
const IMPLICIT_LEASE_S: u32 = 60;

impl Default for QueueOptions {
    fn default() -> QueueOptions {
        QueueOptions {
            lease_s: DEFAULT_LEASE_S,
            retry_limit: 3,
            retry_delay_ms: None,
            dead_letter_queue: true,
            dead_letter_after_retries: true,
            delay_s: 0,
            window_s: 0,
            retention_enabled: false,
            retention_s: 0,
            completed_retention_s: 0,
            max_wait_s: 0,
            encryption: false,

            dedup_window_s: 3_600,
            min_pop_wait_ms: 0,
            max_size: 0,
            drop_oldest: false,
            max_deliveries: 0,
            message_ttl_ms: None,
            on_expired: OnExpired::Dlq,
            queue_expires_ms: None,
            policy_ttl_ms: None,
            policy_expires_ms: None,
            policy_defaults: DurableDefaults::default(),
            own: None,
            expiry_cutoff: ExpiryCutoff::default(),
            has_message_ttl: false,
            ttl_s: 3_600,
            priority: 0,
            sink_hold: "".into(),
            sink_hold_max_s: 604_800,
        }
    }
}

impl QueueOptions {
    /// The options of a queue created on first use rather than by `configure`.
    pub fn implicit() -> QueueOptions {
        QueueOptions { lease_s: IMPLICIT_LEASE_S, ..QueueOptions::default() }
    }

    /// The retry limit that `configure` or a policy has set.
    pub(crate) fn configured_retry_limit(&self) -> Option<u32> {
        OwnOptions::of(self).retry_limit.or(self.policy_defaults.retry_limit)
    }

    /// The configured retry limit, or else the consumer's `default`, or else the broker's.
    pub(crate) fn retry_limit_or(&self, default: Option<u32>) -> u32 {
        self.configured_retry_limit().or(default).unwrap_or(self.retry_limit)
    }

    /// The values that `configure` has set, whether or not a policy lowers them.
    pub(crate) fn own_layer(&self) -> OptionLayer {
        let own = OwnOptions::of(self);
        let ages_s = [own.retention_s, own.completed_retention_s].into_iter().flatten();
        let retention_s = match own.retention_enabled {
            Some(true) => ages_s.filter(|&age_s| age_s > 0).min(),
            Some(false) => Some(0),
            None => None,
        };
        let defaults = DurableDefaults {
            lease_s: own.lease_s,
            retry_limit: own.retry_limit,
            retry_delay_ms: own.retry_delay_ms,
            max_deliveries: own.max_deliveries,
            dedup_window_s: own.dedup_window_s,
            retention_s,
        };
        OptionLayer { defaults, ttl_ms: self.own_ttl_ms(), expires_ms: self.queue_expires_ms }
    }

    /// The values of the policy, whether or not the queue's own override them.
    pub(crate) fn policy_layer(&self) -> OptionLayer {
        OptionLayer {
            defaults: self.policy_defaults,
            ttl_ms: self.policy_ttl_ms,
            expires_ms: self.policy_expires_ms,
        }
    }

    fn own_ttl_ms(&self) -> Option<u64> {
        let max_wait_ms = (self.max_wait_s > 0).then(|| u64::from(self.max_wait_s) * 1_000);
        lower_limit(self.message_ttl_ms, max_wait_ms)
    }

    /// The definition that [`QueueOptions::set_policy`] last applied.
    pub(crate) fn policy(&self) -> PolicyDefinition {
        PolicyDefinition {
            message_ttl_ms: self.policy_ttl_ms,
            expires_ms: self.policy_expires_ms,
            group_expires_ms: None,
            durable: self.policy_defaults,
        }
    }

    /// Replaces the limits and defaults of the previous policy.
    pub(crate) fn set_policy(&mut self, policy: PolicyDefinition) {
        self.policy_ttl_ms = policy.message_ttl_ms;
        self.policy_expires_ms = policy.expires_ms;
        if self.policy_defaults != policy.durable {
            self.policy_defaults = policy.durable;
            OwnOptions::of(self).apply_to(self);
        }
    }

    /// The queue's TTL rules. The TTL is the lowest of `message_ttl_ms`, `policy_ttl_ms` and
    /// `max_wait_s`.
    pub(crate) fn ttl(&self) -> QueueTtl {
        QueueTtl {
            ttl_ms: lower_limit(self.own_ttl_ms(), self.policy_ttl_ms),
            delay_us: i64::from(self.delay_s) * 1_000_000,
            cutoff: self.expiry_cutoff,
        }
    }

    /// Whether any message of the queue can have a deadline.
    pub(crate) fn uses_ttl(&self) -> bool {
        self.has_message_ttl || self.ttl().has_queue_ttl()
    }

    /// How long the queue may be unused before it is deleted.
    pub(crate) fn expires_ms(&self) -> Option<u64> {
        lower_limit(self.queue_expires_ms, self.policy_expires_ms)
    }

    /// The backlog above which the oldest messages expire.
    pub(crate) fn overflow_size(&self) -> Option<u64> {
        (self.drop_oldest && self.max_size > 0).then_some(self.max_size)
    }

    /// Whether messages that exhaust their retries go to the DLQ instead of being dropped.
    pub(crate) fn keeps_dead_letters(&self) -> bool {
        self.dead_letter_queue || self.dead_letter_after_retries
    }
}

/// The requested change to one option.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum OptionChange<T> {
    /// The key was absent: keep the stored value.
    #[default]
    Keep,
    /// The value was `null`: restore the default.
    Reset,
    Set(T),
}

impl<T> OptionChange<T> {
    /// Returns `fallback` if this option was absent.
    pub(crate) fn or(self, fallback: OptionChange<T>) -> OptionChange<T> {
        match self {
            OptionChange::Keep => fallback,
            change => change,
        }
    }

    /// Converts the value, if there is one.
    pub(crate) fn try_map<U, E>(
        self,
        convert: impl FnOnce(T) -> Result<U, E>,
    ) -> Result<OptionChange<U>, E> {
        Ok(match self {
            OptionChange::Keep => OptionChange::Keep,
            OptionChange::Reset => OptionChange::Reset,
            OptionChange::Set(value) => OptionChange::Set(convert(value)?),
        })
    }
}

/// Use with `#[serde(default)]`, so that an absent key becomes `Keep` rather than `Reset`.
impl<'de, T: Deserialize<'de>> Deserialize<'de> for OptionChange<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(Option::deserialize(deserializer)?.map_or(OptionChange::Reset, OptionChange::Set))
    }
}

/// The changes in a `configure` request. See [`QueueOptions`] for the meaning of each field.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct OptionChanges {
    pub(crate) lease_s: OptionChange<u32>,
    pub(crate) retry_limit: OptionChange<u32>,
    pub(crate) retry_delay_ms: OptionChange<u32>,
    pub(crate) dead_letter_queue: OptionChange<bool>,
    pub(crate) dead_letter_after_retries: OptionChange<bool>,
    pub(crate) delay_s: OptionChange<u32>,
    pub(crate) window_s: OptionChange<u32>,
    pub(crate) retention_enabled: OptionChange<bool>,
    pub(crate) retention_s: OptionChange<u32>,
    pub(crate) completed_retention_s: OptionChange<u32>,
    pub(crate) max_wait_s: OptionChange<u32>,
    pub(crate) encryption: OptionChange<bool>,
    pub(crate) dedup_window_s: OptionChange<u32>,
    pub(crate) min_pop_wait_ms: OptionChange<u32>,
    pub(crate) max_size: OptionChange<u64>,
    pub(crate) drop_oldest: OptionChange<bool>,
    pub(crate) max_deliveries: OptionChange<u32>,
    pub(crate) message_ttl_ms: OptionChange<u64>,
    pub(crate) on_expired: OptionChange<OnExpired>,
    pub(crate) queue_expires_ms: OptionChange<u64>,
    pub(crate) ttl_s: OptionChange<u32>,
    pub(crate) priority: OptionChange<i32>,
    pub(crate) sink_hold: OptionChange<Box<str>>,
    pub(crate) sink_hold_max_s: OptionChange<u32>,
    /// Defaults to the first dot-separated part of the queue name.
    pub(crate) namespace: OptionChange<Box<str>>,
    /// Defaults to the second dot-separated part of the queue name.
    pub(crate) task: OptionChange<Box<str>>,
}

impl OptionChanges {
    /// Returns a copy of `stored` with these changes applied.
    pub(crate) fn applied_to(&self, stored: &QueueOptions) -> QueueOptions {
        let mut options = stored.clone();
        let default = QueueOptions::default();
        macro_rules! apply {
            ($($field:ident)+) => {$(
                match &self.$field {
                    OptionChange::Keep => {}
                    OptionChange::Reset => options.$field = default.$field,
                    OptionChange::Set(value) => options.$field = value.clone().into(),
                }
            )+};
        }
        apply!(dead_letter_queue dead_letter_after_retries delay_s window_s max_wait_s);
        apply!(encryption min_pop_wait_ms max_size drop_oldest);
        apply!(message_ttl_ms on_expired queue_expires_ms ttl_s priority sink_hold sink_hold_max_s);

        let mut own = OwnOptions::of(stored);
        macro_rules! apply_own {
            ($($field:ident)+) => {$(
                match self.$field {
                    OptionChange::Keep => {}
                    OptionChange::Reset => own.$field = None,
                    OptionChange::Set(value) => own.$field = Some(value),
                }
            )+};
        }
        apply_own!(lease_s retry_limit retry_delay_ms max_deliveries dedup_window_s);
        apply_own!(retention_enabled retention_s completed_retention_s);
        if self.lease_s == OptionChange::Reset {
            own.default_lease_s = DEFAULT_LEASE_S;
        }
        own.apply_to(&mut options);
        options
    }
}

#[cfg(test)]
mod tests {
    use super::OptionChange::Set;
    use super::*;

    fn with_policy(mut options: QueueOptions, durable: DurableDefaults) -> QueueOptions {
        options.set_policy(PolicyDefinition { durable, ..PolicyDefinition::default() });
        options
    }

    #[test]
    fn policy_keeps_the_values_of_a_queue_from_an_earlier_version() {
        let stored = serde_json::from_str(r#"{"lease_s":60,"retry_limit":9}"#).unwrap();
        let policy =
            DurableDefaults { lease_s: Some(5), retry_limit: Some(1), ..Default::default() };
        let options = with_policy(stored, policy);
        assert_eq!((options.lease_s, options.retry_limit), (5, 9));
        let options = with_policy(options, DurableDefaults::default());
        assert_eq!((options.lease_s, options.retry_limit), (60, 9));
    }

    #[test]
    fn consumers_retry_limit_applies_only_if_none_is_set() {
        let configured = |retry_limit| {
            let changes = OptionChanges { retry_limit, ..OptionChanges::default() };
            changes.applied_to(&QueueOptions::default())
        };
        let policy = DurableDefaults { retry_limit: Some(3), ..Default::default() };
        for (options, expected) in [
            (QueueOptions::implicit(), 20),
            (configured(OptionChange::Keep), 20),
            (configured(Set(3)), 3),
            (with_policy(QueueOptions::implicit(), policy), 3),
        ] {
            assert_eq!([Some(20), None].map(|it| options.retry_limit_or(it)), [expected, 3]);
        }
    }

    #[test]
    fn policy_does_not_shorten_or_enable_own_retention() {
        let policy = DurableDefaults { retention_s: Some(10), ..Default::default() };
        let none = OptionChanges::default;
        for (changes, expected) in [
            (none(), (true, 10)),
            (OptionChanges { retention_enabled: Set(true), ..none() }, (true, 10)),
            (OptionChanges { retention_enabled: Set(false), ..none() }, (false, 0)),
            (OptionChanges { retention_s: Set(5), ..none() }, (false, 5)),
            (
                OptionChanges {
                    retention_enabled: Set(true),
                    completed_retention_s: Set(99),
                    ..none()
                },
                (true, 0),
            ),
        ] {
            let options = with_policy(changes.applied_to(&QueueOptions::default()), policy);
            assert_eq!((options.retention_enabled, options.retention_s), expected, "{changes:?}");
        }
    }
}
