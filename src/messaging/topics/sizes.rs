//! Counts the memory that one shard uses for each topic, and decides which topics give some up.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use queen_types::TenantId;

#[derive(Debug, Default)]
pub(super) struct TopicSizes {
    /// By the key of the topic. Those without messages have no entry.
    topics: BTreeMap<u32, (TenantId, u64)>,
    total: u64,
}

impl TopicSizes {
    pub(super) fn total(&self) -> u64 {
        self.total
    }

    pub(super) fn topics(&self) -> impl ExactSizeIterator<Item = u32> {
        self.topics.keys().copied()
    }

    pub(super) fn set(&mut self, topic: u32, tenant: TenantId, bytes: u64) {
        let before = match bytes {
            0 => self.topics.remove(&topic),
            _ => self.topics.insert(topic, (tenant, bytes)),
        };
        self.total = self.total + bytes - before.map_or(0, |(_, bytes)| bytes);
    }

    /// The tenant that uses the most.
    pub(super) fn largest_tenant(&self) -> Option<TenantId> {
        let mut totals = BTreeMap::<u128, u64>::new();
        for (tenant, bytes) in self.topics.values() {
            *totals.entry(tenant.as_u128()).or_default() += bytes;
        }
        let largest = totals.into_iter().max_by_key(|&(_, bytes)| bytes);
        largest.map(|(tenant, _)| TenantId::from_u128(tenant))
    }

    /// Takes `bytes` from the largest topics of a tenant, as far as it has that many. Returns those
    /// topics, with the size that each may keep. This visits all topics, so ask for many bytes.
    ///
    /// If the topics of end users have most of the tenant's bytes, they come first, however small.
    pub(super) fn plan_eviction(
        &self,
        tenant: TenantId,
        mut bytes: u64,
        is_for_end_users: impl Fn(u32) -> bool,
    ) -> Vec<(u32, u64)> {
        let own = self.topics.iter().filter(|(_, (owner, _))| *owner == tenant);
        let mut topics = Vec::from_iter(own.map(|(&topic, &(_, size))| (topic, size)));
        let (mut user_bytes, mut trusted_bytes) = (0, 0);
        for &(topic, size) in &topics {
            if is_for_end_users(topic) {
                user_bytes += size;
            } else {
                trusted_bytes += size;
            }
        }
        let is_first = |topic| user_bytes > trusted_bytes && is_for_end_users(topic);
        topics.sort_by_key(|&(topic, size)| Reverse((is_first(topic), size)));
        let shrink = |(topic, size): (u32, u64)| {
            let taken = bytes.min(size);
            bytes -= taken;
            (taken > 0).then_some((topic, size - taken))
        };
        topics.into_iter().map_while(shrink).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn largest_topics_of_the_largest_tenant_shrink_first() {
        let (few, many) = (TenantId::from_u128(1), TenantId::from_u128(2));
        let mut sizes = TopicSizes::default();
        for (topic, tenant, bytes) in [(1, few, 50), (2, many, 20), (3, many, 40)] {
            sizes.set(topic, tenant, bytes);
        }
        assert_eq!(sizes.largest_tenant(), Some(many));
        assert_eq!(sizes.plan_eviction(many, 45, |_| false), [(3, 0), (2, 15)]);
        sizes.set(3, many, 0);
        assert_eq!((sizes.total(), sizes.largest_tenant()), (70, Some(few)));
        assert_eq!(sizes.plan_eviction(few, 10, |_| false), [(1, 40)]);
    }

    #[test]
    fn small_topics_of_end_users_shrink_first_if_they_have_most_bytes() {
        let mut sizes = TopicSizes::default();
        for (topic, bytes) in [(1, 50), (2, 30), (3, 25)] {
            sizes.set(topic, TenantId::DEFAULT, bytes);
        }
        assert_eq!(sizes.plan_eviction(TenantId::DEFAULT, 40, |it| it > 1), [(2, 0), (3, 15)]);
        assert_eq!(sizes.plan_eviction(TenantId::DEFAULT, 40, |it| it > 2), [(1, 10)]);
    }
}
