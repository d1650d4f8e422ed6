//! Finds the newest dead letters below an id, without reading the older ones.
//!
//! The index is ordered by queue, so this merges the queues. Reading a whole page of each would
//! multiply the cost of a page by their number. Instead, the first round reads one id of each
//! queue, and each further round reads more only of the queues that are still among the newest.
//!
//! That still visits every queue for each page. A tenant with many queues therefore first scans the
//! primary key, which suffices unless nearly all of the next dead letters are invisible to the client.

use std::collections::BTreeMap;

use crate::query::{QueryContext, QueryResult};

/// Each round may read at least this many times the ids that a queue had in the previous result.
const GROWTH_MIN: i64 = 4;
/// Up to this many queues, visiting each costs no more than the rest of a page.
const FEW_QUEUES_MAX: i64 = 2_000;
/// A scan reads at most this many dead letters for each id that it needs.
const SCANNED_PER_ID_MAX: i64 = 32;

/// The dead letters of the tenant that are older than one.
pub(super) struct OlderDeadLetters<'a> {
    pub(super) queue: Option<&'a str>,
    /// The permitted queues, or `None` for all.
    pub(super) patterns: Option<&'a [String]>,
    pub(super) end_id: i64,
}

pub(super) struct NewestIds {
    /// In descending order.
    pub(super) ids: Vec<i64>,
    /// The `end_id` of the remaining dead letters, if there may be any.
    pub(super) next_end_id: Option<i64>,
}

impl OlderDeadLetters<'_> {
    /// Returns at most `ids_max` ids. Concurrent deletions can leave fewer, even if more follow.
    pub(super) fn newest_ids(
        &self,
        context: &mut QueryContext<'_>,
        ids_max: i64,
    ) -> QueryResult<NewestIds> {
        if self.queue.is_none()
            && let Some(newest) = self.scan(context, ids_max)?
        {
            return Ok(newest);
        }
        self.merge_queues(context, ids_max)
    }

    /// Returns `None` if the tenant has few queues, or the scan reaches its limit.
    fn scan(&self, context: &mut QueryContext<'_>, ids_max: i64) -> QueryResult<Option<NewestIds>> {
        let rows = context.query(
            include_str!("sql/scan_ids.sql"),
            &[
                &context.tenant_uuid(),
                &self.patterns,
                &self.end_id,
                &ids_max,
                &(ids_max * SCANNED_PER_ID_MAX),
                &FEW_QUEUES_MAX,
            ],
        )?;
        context.release(&rows);
        let mut ids = Vec::<i64>::new();
        for row in &rows {
            let Some(id) = row.try_get("id")? else {
                return Ok(Some(NewestIds { ids, next_end_id: None }));
            };
            ids.push(id);
        }
        let next_end_id = ids.last().copied();
        Ok((ids.len() as i64 == ids_max).then_some(NewestIds { ids, next_end_id }))
    }

    fn merge_queues(&self, context: &mut QueryContext<'_>, ids_max: i64) -> QueryResult<NewestIds> {
        let limit = ids_max + 1;
        let mut next_end_id = None;
        // By queue id, the number of ids to read.
        let mut quotas = None::<BTreeMap<i64, i64>>;
        loop {
            let queue_ids = quotas.as_ref().map(|it| Vec::from_iter(it.keys().copied()));
            let counts = quotas.as_ref().map(|it| Vec::from_iter(it.values().copied()));
            let rows = context.query(
                include_str!("sql/newest_ids.sql"),
                &[
                    &context.tenant_uuid(),
                    &self.queue,
                    &self.patterns,
                    &self.end_id,
                    &queue_ids,
                    &counts,
                    &limit,
                ],
            )?;
            context.release(&rows);
            let mut ids = Vec::<i64>::new();
            let mut found = BTreeMap::<i64, i64>::new();
            for row in &rows {
                ids.push(row.try_get("id")?);
                *found.entry(row.try_get("queue_id")?).or_default() += 1;
            }
            // A full round may drop queues, so no later one is complete below its ids. Each round
            // has its own snapshot, and may reach further down because of deletions.
            if let [.., last, _] = ids[..]
                && ids.len() as i64 == limit
            {
                next_end_id = next_end_id.max(Some(last));
            }
            // Only a queue that has used its whole quota can have further ids that belong here.
            let quota = |queue_id: &i64| quotas.as_ref().map_or(1, |quotas| quotas[queue_id]);
            if found.iter().all(|(queue_id, &count)| count < quota(queue_id)) {
                ids.retain(|&id| next_end_id.is_none_or(|end_id| id >= end_id));
                return Ok(NewestIds { ids, next_end_id });
            }
            let growth = GROWTH_MIN.max(2 * limit / ids.len() as i64);
            found.values_mut().for_each(|count| *count = (*count * growth).min(limit + 1));
            quotas = Some(found);
        }
    }
}
