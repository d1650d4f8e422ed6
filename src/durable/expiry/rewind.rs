//! Schedules expiry checks before a *rewind*: an admin operation, such as a seek, that can make
//! consumed messages pending again. Those messages may have outlived their TTL.
//!
//! `engine::dispatch` calls [`Planner::prepare_admin_rewind`] before it spawns the operation's
//! task, so the checks commit before a worker runs the operation.

use crate::admin::{LockScope, Rewind};
use crate::queue::planner::{Plan, Planner, collect_all};
use crate::queue::task::{StepOutcome, Task, TaskKind};
use crate::storage::{QueueName, Store};
use crate::types::QueueOptions;
use queen_postgres::DbError;
use queen_types::TenantId;

impl Planner<'_> {
    /// Covers the named queue or, if there is none, all of the group's queues that use TTLs.
    pub(crate) fn prepare_admin_rewind(&mut self, rewind: Rewind<'_>) -> Plan<()> {
        let queues = match (rewind.queue, self.scratch.queues_to_update.clone()) {
            (Some(name), _) => vec![self.queue(name)?],
            (None, Some(queues)) => collect_all(queues.iter().map(|one| self.queue(&one.name)))?,
            (None, None) => {
                let tenant = self.tenant;
                let group = rewind.group.to_owned();
                return self.spawn(Task::new(TaskKind::Read, LockScope::None, move |store| {
                    find_queues_with_ttls(store, tenant, &group)
                }));
            }
        };
        for queue in queues {
            // A seek schedules checks for the partitions that it moves; a new group needs all.
            let is_registered = self.group(queue, rewind.group)?.is_some();
            self.prepare_rewind(queue, !(rewind.is_seek && is_registered));
        }
        Ok(())
    }
}

fn find_queues_with_ttls(
    store: &mut dyn Store,
    tenant: TenantId,
    group: &str,
) -> Result<StepOutcome, DbError> {
    let sql = include_str!("sql/group_queues.sql");
    let mut queues = Vec::new();
    for row in store.read(sql, &[&tenant.as_uuid(), &group])? {
        let options = serde_json::from_str::<QueueOptions>(row.try_get("options")?);
        if options.is_ok_and(|options| options.uses_ttl()) {
            queues.push(QueueName::from_row(&row)?);
        }
    }
    Ok(StepOutcome::resume(|_, scratch| scratch.queues_to_update = Some(queues)))
}
