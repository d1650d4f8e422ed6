//! The memory of calls and topics, `QUEEN_MESSAGING_MAX_BYTES`. Queues never use it.
//!
//! It has three parts, so that a backlog of calls cannot keep out the workers that would clear it:
//! half is for members and names, a quarter for waiting calls, and a quarter for the logs of topics.
//! The logs evict messages to stay within theirs, so they need no charges.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use queen_ephemeral::registry::SharedTenant;
use queen_types::{RequestError, fits_fair_share};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resource {
    /// The memory of workers, subscribers, services and topics.
    MemberBytes,
    /// The memory of waiting calls, including their bodies.
    CallBytes,
    /// Those bodies alone, which only a grant's `maxBytes` limits.
    BodyBytes,
    /// The services and topics, which only a grant's `maxQueues` limits.
    Names,
}

/// Decides who is refused first. The value is the part of each limit that may be in use, in sixteenths.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Priority {
    /// A further call of an end user that is already waiting, which leaves room for other users.
    BusyEndUser = 8,
    /// This also stays below the level at which the usage is reported.
    EndUser = 12,
    /// A service that a call creates, to wait for a first worker.
    UnservedCall = 13,
    Subscriber = 14,
    /// An HTTP caller, or a broadcast that continues after a move.
    Caller = 15,
    /// Workers, and the waiting calls of trusted clients.
    Highest = 16,
}

impl Priority {
    pub(crate) fn unless_end_user(self, is_end_user: bool) -> Priority {
        if is_end_user { Priority::EndUser } else { self }
    }

    pub(crate) fn part_of(self, limit: u64) -> u64 {
        (u128::from(limit) * self as u128 / 16) as u64
    }
}

/// The amount in use, by [`Resource`].
type Usage = [AtomicU64; 4];

#[derive(Debug)]
pub struct MessagingBudget {
    limit_bytes: u64,
    has_tenancy: bool,
    used: Arc<Usage>,
}

/// The extension of a tenant.
struct TenantUsage {
    own: Usage,
    broker: Arc<Usage>,
}

/// An amount that counts for a tenant and the broker until this is dropped.
#[derive(Debug)]
pub struct MessagingCharge {
    tenant: Arc<SharedTenant>,
    resource: Resource,
    amount: u64,
}

impl MessagingBudget {
    pub(crate) fn new(limit_bytes: u64, has_tenancy: bool) -> MessagingBudget {
        MessagingBudget { limit_bytes, has_tenancy, used: Arc::default() }
    }

    pub fn used(&self, resource: Resource) -> u64 {
        self.used[resource as usize].load(Ordering::Relaxed)
    }

    /// The usage, as a fraction of the level at which trusted subscribers or calls are refused.
    pub fn fill(&self, resource: Resource) -> f64 {
        let lowest = if resource == Resource::MemberBytes {
            Priority::Subscriber
        } else {
            Priority::Highest
        };
        self.used(resource) as f64 / lowest.part_of(self.limit(resource)) as f64
    }

    /// The limit on the logs of all shards together.
    pub(crate) fn log_bytes_max(&self) -> u64 {
        self.limit_bytes / 4
    }

    fn limit(&self, resource: Resource) -> u64 {
        match resource {
            Resource::MemberBytes => self.limit_bytes / 2,
            Resource::CallBytes => self.limit_bytes / 4,
            Resource::BodyBytes | Resource::Names => u64::MAX,
        }
    }

    /// # Errors
    /// `amount` more would exceed the tenant's grant, its fair share or the broker's limit.
    pub(crate) fn charge(
        &self,
        tenant: &Arc<SharedTenant>,
        resource: Resource,
        amount: u64,
        priority: Priority,
    ) -> Result<MessagingCharge, RequestError> {
        self.charge_leaving(tenant, resource, amount, priority, 0)
    }

    /// Like [`Self::charge`], but also fails unless `spare` more would fit.
    pub(crate) fn charge_leaving(
        &self,
        tenant: &Arc<SharedTenant>,
        resource: Resource,
        amount: u64,
        priority: Priority,
        spare: u64,
    ) -> Result<MessagingCharge, RequestError> {
        let new = || TenantUsage { own: Usage::default(), broker: Arc::clone(&self.used) };
        let usage = tenant.extension().get_or_init(new);
        // Adding first keeps concurrent charges within the limits. An error drops the charge.
        let held = usage.own[resource as usize].fetch_add(amount, Ordering::Relaxed);
        let used = usage.broker[resource as usize].fetch_add(amount, Ordering::Relaxed);
        let charge = MessagingCharge { tenant: Arc::clone(tenant), resource, amount };

        let granted = match resource {
            Resource::MemberBytes | Resource::CallBytes => tenant.max_overhead_bytes(),
            Resource::BodyBytes => tenant.max_bytes(),
            Resource::Names => tenant.max_queues(),
        };
        let wanted = amount + spare;
        let is_over_grant = held + wanted > priority.part_of(granted);
        let share = if self.has_tenancy { held } else { 0 };
        if is_over_grant
            || !fits_fair_share(share, wanted, used, priority.part_of(self.limit(resource)))
        {
            return Err(refusal(resource, priority, is_over_grant));
        }
        Ok(charge)
    }
}

impl Drop for MessagingCharge {
    fn drop(&mut self) {
        let usage: &TenantUsage =
            self.tenant.extension().get_or_init(|| unreachable!("it was charged"));
        usage.own[self.resource as usize].fetch_sub(self.amount, Ordering::Relaxed);
        usage.broker[self.resource as usize].fetch_sub(self.amount, Ordering::Relaxed);
    }
}

pub(crate) const TOO_MANY_FOR_USERS: RequestError = RequestError::Overloaded {
    text: "too many calls are waiting, and the remaining capacity is reserved for other callers; \
           retry shortly",
};

#[cold]
fn refusal(resource: Resource, priority: Priority, is_over_grant: bool) -> RequestError {
    let is_end_user = priority <= Priority::EndUser;
    match resource {
        Resource::MemberBytes if is_end_user => RequestError::UserShareExceeded {
            resource: "memory for subscriptions (QUEEN_MESSAGING_MAX_BYTES, or maxBytes)",
        },
        Resource::MemberBytes if is_over_grant => RequestError::QuotaExceeded {
            text: "the tenant has too many workers, subscriptions, services or topics for its \
                   grant; close some, or ask the operator to raise maxBytes",
        },
        Resource::MemberBytes => RequestError::Unavailable {
            text: "the broker's memory for workers, subscriptions, services and topics, or the \
                   tenant's share of it, is full; close some, or raise QUEEN_MESSAGING_MAX_BYTES",
        },
        Resource::CallBytes | Resource::BodyBytes if is_end_user => TOO_MANY_FOR_USERS,
        Resource::CallBytes => RequestError::Overloaded {
            text: "the service has used up its share of the memory for waiting calls \
                   (QUEEN_MESSAGING_MAX_BYTES, or the grant's maxBytes); retry shortly",
        },
        Resource::BodyBytes => RequestError::QuotaExceeded {
            text: "the tenant's waiting calls have reached its payload byte quota; add workers, or \
                   ask the operator to raise maxBytes",
        },
        Resource::Names if is_end_user => {
            RequestError::UserShareExceeded { resource: "services and topics (maxQueues)" }
        }
        Resource::Names => RequestError::QuotaExceeded {
            text: "the tenant has reached its limit of services and topics; close some, or ask the \
                   operator to raise maxQueues",
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shared::tests::shared;
    use queen_ephemeral::types::Grant;
    use queen_types::TenantId;

    fn exhaust(
        budget: &MessagingBudget,
        tenant: &Arc<SharedTenant>,
        resource: Resource,
        priority: Priority,
    ) -> Vec<MessagingCharge> {
        (0..1_000).map_while(|_| budget.charge(tenant, resource, 1, priority).ok()).collect()
    }

    #[test]
    fn each_priority_leaves_room_for_the_next_and_calls_leave_room_for_all() {
        let budget = &MessagingBudget::new(320, false);
        let tenant = &shared().registry().tenant(TenantId::DEFAULT).unwrap();
        let calls = exhaust(budget, tenant, Resource::CallBytes, Priority::Highest);
        let members = [Priority::EndUser, Priority::Subscriber, Priority::Highest]
            .map(|priority| exhaust(budget, tenant, Resource::MemberBytes, priority));
        assert_eq!((calls.len(), members.each_ref().map(Vec::len)), (80, [120, 20, 20]));
        drop((calls, members));
        assert_eq!(budget.used(Resource::MemberBytes) + budget.used(Resource::CallBytes), 0);
    }

    #[test]
    fn tenants_get_a_fair_share_within_their_grants() {
        let (shared, budget) = (shared(), &MessagingBudget::new(320, true));
        let ids = [2, 3].map(TenantId::from_u128);
        let grant = Grant {
            enabled: true,
            max_bytes: Some(7),
            max_queues: Some(3),
            messages_per_second: None,
        };
        shared.registry().set_grants(vec![(ids[0], grant)]);
        let tenants = ids.map(|id| shared.registry().tenant(id).unwrap());
        for (resource, expected) in [
            (Resource::MemberBytes, [80, 40]),
            (Resource::BodyBytes, [7, 1_000]),
            (Resource::Names, [3, 1_000]),
        ] {
            let held =
                tenants.each_ref().map(|it| exhaust(budget, it, resource, Priority::Highest));
            assert_eq!(held.each_ref().map(Vec::len), expected, "{resource:?}");
        }
    }
}
