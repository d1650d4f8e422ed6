//! Lists a tenant's queues in name order, one page at a time. Listings, the queue metrics and
//! `rules` call this, and continue after the last name of each page.

use std::ops::Bound;
use std::sync::Arc;

use super::key::{Key, QueueByName};
use super::{QueueRegistry, STRIPES, SharedQueue, lock};
use crate::types::{ListQueues, QueuePage, QueueRow};
use queen_types::TenantId;

impl QueueRegistry {
    /// Returns one page of the queue listing.
    pub fn listing_page(&self, tenant: TenantId, list: &ListQueues<'_>) -> QueuePage {
        let after = list.after.as_deref();
        let (queues, more) = self.page(tenant, after, &list.prefix, list.limit as usize);
        let row = |shared: &Arc<SharedQueue>| {
            let configuration = shared.configuration();
            QueueRow {
                queue: Arc::clone(shared.name()),
                tier: configuration.tier,
                depth: shared.length(),
                bytes: shared.bytes(),
                partitions: shared.partitions(),
                groups: shared.group_count() as u64,
                drops: shared.drops(),
                options: configuration.effective,
                declared: configuration.declared.as_deref().copied(),
            }
        };
        let rows = queues.iter().map(row).collect();
        QueuePage { rows, more, broker_bytes: self.broker().used() }
    }

    /// Returns up to `limit` queues that match `prefix` and sort after `after`, in name order, and
    /// whether more follow. Omits the names that only observers use.
    pub fn page(
        &self,
        tenant: TenantId,
        after: Option<&str>,
        prefix: &str,
        limit: usize,
    ) -> (Vec<Arc<SharedQueue>>, bool) {
        self.page_where(tenant, after, prefix, limit, |queue| !queue.is_only_observed())
    }

    /// Like [`Self::page`], for the queues for which `is_listed` is true.
    ///
    /// Each stripe contributes a limited number of rows, which bounds lock hold times and keeps the
    /// cost proportional to `limit`. If a stripe has more, the page ends at its last contributed
    /// name. A page may therefore be short, but is empty only if nothing matches.
    pub fn page_where(
        &self,
        tenant: TenantId,
        after: Option<&str>,
        prefix: &str,
        limit: usize,
        is_listed: impl Fn(&SharedQueue) -> bool,
    ) -> (Vec<Arc<SharedQueue>>, bool) {
        let after_key = after.map(|after| (tenant, after));
        let prefix_key = (tenant, prefix);
        let start: Bound<&dyn Key> = match &after_key {
            Some(key) if key.1 >= prefix => Bound::Excluded(key),
            _ => Bound::Included(&prefix_key),
        };
        let stripe_limit = rows_per_stripe(limit);
        let mut found = Vec::new();
        // `found` is complete only up to this name.
        let mut complete_through: Option<Arc<str>> = None;
        for stripe in &self.stripes {
            let stripe = lock(stripe);
            let mut matching = stripe
                .queues
                .range::<dyn Key, _>((start, Bound::Unbounded))
                .map(|QueueByName(queue)| queue)
                .take_while(|queue| {
                    queue.tenant().id() == tenant && queue.name().starts_with(prefix)
                })
                .filter(|queue| is_listed(queue))
                .map(Arc::clone);
            found.extend(matching.by_ref().take(stripe_limit));
            if matching.next().is_some() {
                let last = found.last().map(|queue: &Arc<SharedQueue>| queue.name());
                let earlier =
                    last.filter(|last| complete_through.as_ref().is_none_or(|at| *last < at));
                complete_through = earlier.map(Arc::clone).or(complete_through);
            }
        }
        found.sort_unstable_by(|left, right| left.name().cmp(right.name()));
        let complete = match &complete_through {
            None => found.len(),
            Some(last) => found.partition_point(|queue| queue.name() <= last),
        };
        let more = complete_through.is_some() || complete > limit;
        found.truncate(complete.min(limit));
        (found, more)
    }
}

/// Maximum rows per stripe in one page. Names hash evenly, so twice the average plus a margin
/// rarely truncates a page.
fn rows_per_stripe(limit: usize) -> usize {
    (2 * limit / STRIPES + 8).min(limit.max(1))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::registry::tests::registry;

    #[test]
    fn pages_are_sorted_bounded_and_exclusive() {
        let registry = registry();
        let tenant = registry.tenant(TenantId::DEFAULT).expect("within quota");
        for number in 0..100 {
            registry.find_or_create(0, &tenant, &format!("q{number:03}")).expect("within quota");
        }
        registry.find_or_create(0, &tenant, "zebra").expect("within quota");
        let (page, more) = registry.page(TenantId::DEFAULT, None, "q", 40);
        assert_eq!((page.len(), more), (40, true));
        assert_eq!(page[0].name().as_ref(), "q000");
        let (page, more) = registry.page(TenantId::DEFAULT, Some("q089"), "q", 40);
        assert_eq!((page.len(), more), (10, false));
        assert_eq!(page[0].name().as_ref(), "q090");
        let (page, _) = registry.page(TenantId::DEFAULT, Some("a"), "z", 40);
        assert_eq!(page.len(), 1);
    }

    #[test]
    fn pages_cover_all_queues_at_bounded_cost() {
        let registry = registry();
        let tenant = registry.tenant(TenantId::DEFAULT).expect("a tenant");
        let names: Vec<String> = (0..1_000).map(|number| format!("q{number:04}")).collect();
        for name in &names {
            registry.find_or_create(0, &tenant, name).expect("a queue");
        }
        for limit in [1, 7, 256, 5_000] {
            assert!(rows_per_stripe(limit) * STRIPES <= 2 * limit + 8 * STRIPES);
            let mut listed: Vec<String> = Vec::new();
            loop {
                let after = listed.last().map(String::as_str);
                let (page, more) = registry.page(TenantId::DEFAULT, after, "", limit);
                assert!(page.len() <= limit && (!page.is_empty() || !more));
                listed.extend(page.iter().map(|queue| queue.name().to_string()));
                if !more {
                    break;
                }
            }
            assert_eq!(listed, names, "{limit}");
        }
    }
}
