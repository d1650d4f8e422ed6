//! Copies the limits and defaults of the matching policy into the options of existing queues.
//!
//! A policy sets options for all queues whose names match a pattern. The
//! leader scans its queues when the policies change, and at the start of each term (period of
//! leadership) in case they changed earlier. A worker does the matching, and only the queues that
//! differ are loaded. The scan also finds groups whose queue does not exist, so that `expires`
//! applies to them.
//!
//! A change does not restart a pass over the queues, or a tenant that keeps changing its policies
//! would keep it from reaching the queues of others. Another pass follows instead.
//!
//! `engine::dispatch` calls [`Planner::apply_policies`] for each step that `engine::ticker`
//! submits. The changed queues commit with the batch.

use crate::queue::planner::{Plan, Planner, collect_all};
use crate::queue::task::StepOutcome;
use crate::storage::{QueueName, Store};
use crate::types::{DueKind, QueueOptions};
use queen_postgres::DbError;
use queen_types::{Policies, QueueClass};

impl Planner<'_> {
    /// Updates the outdated queues in the next page of `rows_max` rows.
    pub(crate) fn apply_policies(&mut self, rows_max: usize) -> Plan<()> {
        let Some(queues) = self.scratch.queues_to_update.clone() else {
            let policies = self.cache.policies.clone();
            let after_id = self.cache.policies_applied_to_id;
            if after_id == 0 {
                self.cache.needs_policy_pass = false;
            }
            return self.spawn_bounded_read(move |store| {
                find_outdated(store, &policies, after_id, rows_max)
            });
        };
        let keys = collect_all(queues.iter().map(|queue| {
            self.tenant = queue.tenant;
            self.queue(&queue.name)
        }))?;
        collect_all(keys.iter().map(|&key| {
            let has_groups = !self.cache.queue(key).group_ids.is_empty();
            if has_groups { self.create_queue_if_expiring(key) } else { Ok(()) }
        }))?;
        for key in keys {
            if let Some(row) = self.cache.queue(key).row.clone() {
                self.save_queue(key, row);
            }
        }
        Ok(())
    }
}

/// Reads the page after `after_id` and finds the queues whose stored options differ from their
/// policy. The scan advances only past a page that needs no change, so a failed update is repeated.
fn find_outdated(
    store: &mut dyn Store,
    policies: &Policies,
    after_id: i64,
    rows_max: usize,
) -> Result<StepOutcome, DbError> {
    let has_expires = policies
        .tenants()
        .flat_map(|tenant| policies.of(tenant))
        .any(|policy| policy.definition.expires_ms.is_some());
    let rows = store.read(
        include_str!("sql/policy_page.sql"),
        &[&after_id, &(rows_max as i64), &has_expires],
    )?;
    let mut outdated = Vec::new();
    let mut last_id = after_id;
    for row in &rows {
        let queue = QueueName::from_row(row)?;
        let wanted = || policies.definition(queue.tenant, QueueClass::Durable, &queue.name);
        let is_outdated = if row.try_get("is_group")? {
            row.try_get("lacks_queue")? && wanted().expires_ms.is_some()
        } else {
            let stored = serde_json::from_str::<QueueOptions>(row.try_get("policy")?);
            wanted() != stored.map(|options| options.policy()).unwrap_or_default()
        };
        if is_outdated {
            outdated.push(queue);
        }
        last_id = row.try_get("id")?;
    }
    let has_more = rows.len() == rows_max;
    Ok(StepOutcome::resume(move |cache, scratch| {
        if outdated.is_empty() {
            cache.policies_applied_to_id = if has_more { last_id } else { 0 };
        }
        if has_more || cache.needs_policy_pass {
            cache.note_due(DueKind::Policies, 0);
        }
        scratch.queues_to_update = Some(outdated);
    }))
}
