//! `queueExpiresMs`: deletes a queue that no consumer has used for that long.
//!
//! `checks` calls [`Planner::delete_if_unused`] when the queue's check is due. It either returns
//! the time of the next check, or spawns a task that deletes the queue unless it was leased
//! recently.

use crate::admin::LockScope;
use crate::cache::sources_of;
use crate::queue::planner::{Plan, Planner};
use crate::queue::task::{StepOutcome, Task, TaskKind};
use crate::storage::QueueRow;

impl Planner<'_> {
    /// Deletes the queue on a worker if it has had no pop, long poll or lease for its expiry
    /// period. Otherwise returns the time of the next check, or `None` if the queue has no expiry
    /// period.
    pub(super) fn delete_if_unused(&mut self, queue: &QueueRow) -> Plan<Option<i64>> {
        let Some(expires_us) = queue.options.expires_ms().map(|ms| ms as i64 * 1_000) else {
            self.cache.activity.queues.remove(&queue.id);
            return Ok(None);
        };
        let is_polled =
            sources_of(queue).iter().any(|source| self.settings.waiting.count(source) > 0);
        let used_us = if is_polled { self.now_us } else { self.cache.activity.last_used_us(queue) };
        let cutoff_us = self.now_us - expires_us;
        if used_us > cutoff_us {
            // `used_us` can be a future lease deadline, but the lease may end sooner.
            return Ok(Some(used_us.min(self.now_us) + expires_us));
        }
        let id = queue.id;
        let tenant = queue.tenant.as_uuid();
        let name = queue.name.clone();
        let stall = self.cache.stall;
        self.spawn(Task::new(TaskKind::Write, LockScope::Queue((*name).into()), move |store| {
            let leased_until_us: i64 =
                store.read(include_str!("sql/last_lease.sql"), &[&tenant, &name])?[0].try_get(0)?;
            let leased_until_us = stall.deadline_us(leased_until_us, i32::MAX);
            if leased_until_us > cutoff_us {
                // Cap the deadline: a seek or a group deletion can end the lease early.
                let used_us = leased_until_us.min(cutoff_us + 2 * expires_us);
                return Ok(StepOutcome::resume(move |cache, _| {
                    _ = cache.activity.queues.insert(id, used_us)
                }));
            }
            store.write(include_str!("../queue/sql/delete.sql"), &[&tenant, &name, &true])?;
            Ok(StepOutcome::resume(|_, scratch| scratch.queues_expired += 1))
        }))
    }
}
