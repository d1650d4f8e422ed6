//! The scans of the retention thread. A scan makes a full pass (a *round*) in bounded *steps*, each
//! of which runs one statement. Most deletion rules are in `postgres/schema/functions/`.

use std::time::Duration;

use tokio_postgres::Row;
use uuid::Uuid;

use crate::storage::Store;
use crate::types::{RetentionStep, RetentionTarget};
use queen_postgres::DbError;
use queen_types::TenantId;
use queen_types::limits::SPOOL_POSITIONS_MAX;

/// Partitions that one step examines.
pub(crate) const STEP_PARTITIONS: i32 = 256;
/// One deleted segment justifies examining this many partitions.
const PARTITIONS_PER_DELETION: i32 = 10;
/// Expired queues that one step examines.
const STEP_EXPIRED_QUEUES: i32 = 256;

#[derive(Clone, Copy, Debug)]
pub enum ScanKind {
    /// Deletes the rows of deleted queues, groups and partitions.
    Leftovers,
    /// Deletes the rows that expired queues keep for their dead letters, once those are gone.
    ExpiredQueues,
    /// Deletes messages that every group has consumed and that are past their retention.
    Consumed,
    /// Deletes purged messages that have left the dedup window, with or without retention.
    Purged,
    /// Finds consumed partitions that have been unused for this long.
    Idle(Duration),
    /// Deletes the oldest replay positions of spools, in one step.
    SpoolPositions,
}

#[derive(Debug)]
pub struct Scan {
    pub kind: ScanKind,
    /// Whether the last step finished a round. The next step then starts another.
    pub is_complete: bool,
    /// With `partition`, the position at which the next step resumes.
    queue_id: i64,
    partition: String,
    /// The sorted ids of the queues to which a round of [`ScanKind::Consumed`] is limited.
    pub(super) queue_ids: Option<Vec<i64>>,
    /// From the last step of such a round: queue ids, each with a time at which it has segments to
    /// delete.
    pub(super) due: Vec<(i64, i64)>,
    /// If that step stayed within one queue: its id, and the partitions that it examined beyond those
    /// that its deletions justify, which can be negative.
    pub(super) waste: Option<(i64, i32)>,
}

impl Scan {
    pub fn new(kind: ScanKind) -> Scan {
        Scan {
            kind,
            is_complete: false,
            queue_id: 0,
            partition: String::new(),
            queue_ids: None,
            due: Vec::new(),
            waste: None,
        }
    }

    /// Splits the rest of `queue_ids` into those for the next step and those after it.
    fn remaining_ids(&self) -> Option<(&[i64], &[i64])> {
        let ids = self.queue_ids.as_deref()?;
        let rest = &ids[ids.partition_point(|&id| id < self.queue_id)..];
        Some(rest.split_at(rest.len().min(STEP_PARTITIONS as usize)))
    }

    /// Deletes or reports at most `rows_max` rows.
    pub fn step(
        &mut self,
        store: &mut dyn Store,
        rows_max: i32,
    ) -> Result<Option<RetentionStep>, DbError> {
        let sql = |call: &str| include_str!("sql/targets.sql").replace("{call}", call);
        let Scan { queue_id, partition, .. } = &*self;
        let (step_ids, later_ids) = self.remaining_ids().unzip();
        let next_id = later_ids.and_then(|ids| ids.first().copied());
        let mut rows = match self.kind {
            ScanKind::Leftovers => {
                let deleted = store.write("SELECT queen.sweep_leftovers($1)", &[&rows_max])?;
                self.is_complete = deleted[0].try_get::<_, i32>(0)? < rows_max;
                return Ok(None);
            }
            ScanKind::ExpiredQueues => {
                let sql = include_str!("sql/expired_queues.sql");
                let rows = store.write(sql, &[queue_id, &STEP_EXPIRED_QUEUES])?;
                let continue_after: Option<i64> = rows[0].try_get("continue_after")?;
                self.is_complete = continue_after.is_none();
                self.queue_id = continue_after.unwrap_or(0);
                return Ok(None);
            }
            ScanKind::SpoolPositions => {
                store.write(include_str!("sql/spool_positions.sql"), &[&SPOOL_POSITIONS_MAX])?;
                self.is_complete = true;
                return Ok(None);
            }
            ScanKind::Consumed => store.write(
                &sql("apply_retention($1, $2, $3, $4, $5)"),
                &[queue_id, partition, &rows_max, &STEP_PARTITIONS, &step_ids],
            )?,
            ScanKind::Purged => {
                let sql = sql("delete_purged($1, $2, $3)");
                let row = &store.write(&sql, &[queue_id, &rows_max, &STEP_PARTITIONS])?[0];
                self.is_complete = row.try_get("is_over")?;
                self.queue_id = row.try_get("at_queue")?;
                let targets = targets_of(row)?;
                return Ok((!targets.is_empty()).then_some(RetentionStep::Trimmed(targets)));
            }
            ScanKind::Idle(idle) => store.read(
                &sql("find_idle_partitions($1, $2, $3, $4, $5)"),
                &[queue_id, partition, &(idle.as_micros() as i64), &rows_max, &STEP_PARTITIONS],
            )?,
        };
        let row = rows.remove(0);
        self.is_complete = row.try_get("is_over")?;
        let first_id = std::mem::replace(&mut self.queue_id, row.try_get("at_queue")?);
        self.partition = row.try_get("at_partition")?;
        if let Some(next_id) = next_id.filter(|_| self.is_complete) {
            self.is_complete = false;
            self.queue_id = next_id;
        }
        if let ScanKind::Consumed = self.kind {
            let queues: Vec<i64> = row.try_get("due_queues")?;
            self.due = queues.into_iter().zip(row.try_get::<_, Vec<i64>>("due_us")?).collect();
            let justified = row.try_get::<_, i32>("removed")? * PARTITIONS_PER_DELETION;
            let is_one_queue = self.queue_id == first_id && !self.is_complete;
            self.waste = is_one_queue.then_some((first_id, STEP_PARTITIONS - justified));
        }
        let targets = targets_of(&row)?;
        Ok(match self.kind {
            _ if targets.is_empty() => None,

            ScanKind::Idle(_) => Some(RetentionStep::Idle(targets)),
            _ => Some(RetentionStep::Trimmed(targets)),
        })
    }
}

fn targets_of(row: &Row) -> Result<Vec<RetentionTarget>, DbError> {
    let tenants: Vec<Uuid> = row.try_get("tenants")?;
    let queues: Vec<Box<str>> = row.try_get("queues")?;
    let ids: Vec<i64> = row.try_get("partition_ids")?;
    let offsets: Vec<i64> = row.try_get("offsets")?;
    // A partition was created during the step. The next round finds it again.
    if queues.len() != ids.len() {
        return Ok(Vec::new());
    }
    let targets = queues.into_iter().enumerate().map(|(index, queue)| RetentionTarget {
        tenant: TenantId::from_u128(tenants[index].as_u128()),
        queue,
        partition_id: ids[index],
        offset: offsets[index],
    });
    Ok(targets.collect())
}
