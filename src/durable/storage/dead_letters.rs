//! Loads dead letters from PostgreSQL so that they can be replayed, that is, pushed again.

use bytes::Bytes;
use tokio_postgres::{Error, Row};
use uuid::Uuid;

use super::{Params, Store};
use crate::storage::replace_nul;
use crate::types::{Cancellation, DEFAULT_PARTITION, DeadLetterFilter, Replay, records};
use queen_postgres::DbError;
use queen_types::limits::{DLQ_BULK_BYTES_MAX, DLQ_BULK_ROWS_MAX};

/// Dead letters that a filter examines per statement.
const STEP_ROWS: i64 = 4_096;

/// Loaded dead letters, oldest first.
#[derive(Clone, Debug, Default)]
pub struct DeadLetterPage {
    pub rows: Vec<StoredDeadLetter>,
    /// The row or byte limit cut the result short.
    pub more: bool,
    /// Matches of a filter that were passed over, because their group has been deleted.
    pub orphaned: u64,
}

/// A dead letter. The queue, partition and offset are those of the original message.
#[derive(Clone, Debug)]
pub struct StoredDeadLetter {
    pub id: i64,
    pub queue: Box<str>,
    pub partition: Box<str>,
    pub partition_id: i64,
    pub offset: i64,
    /// The consumer group that dead-lettered the message.
    pub group: Box<str>,
    /// The message, encoded as a segment with one record.
    pub record: Bytes,
    /// `false` if `group` is only a label: for a timer, a spooled message, or a message that expired
    /// in a queue without groups.
    pub has_group: bool,
}

impl StoredDeadLetter {
    pub(crate) fn is_encrypted(&self) -> bool {
        records(&self.record).any(|record| record.encrypted)
    }

    fn from_row(row: &Row) -> Result<StoredDeadLetter, Error> {
        let partition: Option<Box<str>> = row.try_get("partition")?;
        Ok(StoredDeadLetter {
            id: row.try_get("id")?,
            queue: row.try_get("queue")?,
            // Dead letters can outlive their partition.
            partition: partition.unwrap_or_else(|| DEFAULT_PARTITION.into()),
            partition_id: row.try_get("partition_id")?,
            offset: row.try_get("message_offset")?,
            group: row.try_get("group_name")?,
            record: Bytes::copy_from_slice(row.try_get("record")?),
            has_group: row.try_get("has_group")?,
        })
    }
}

/// Returns the ids of up to [`DLQ_BULK_ROWS_MAX`] + 1 matches, which shows whether any remain. Reads
/// queue by queue, each oldest first.
///
/// # Errors
/// A statement fails, or the client leaves.
pub(crate) fn matching_dead_letters(
    store: &mut dyn Store,
    tenant: Uuid,
    filter: &DeadLetterFilter,
    cancellation: &Cancellation,
) -> Result<Vec<i64>, DbError> {
    Ok(search(store, tenant, filter, Orphans::Include, cancellation)?.ids)
}

/// How a search treats the dead letters of deleted groups.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Orphans {
    Include,
    Count,
}

#[derive(Default)]
struct Matches {
    ids: Vec<i64>,
    /// Complete only if the search has not reached its limit.
    orphaned: u64,
}

fn search(
    store: &mut dyn Store,
    tenant: Uuid,
    filter: &DeadLetterFilter,
    orphans: Orphans,
    cancellation: &Cancellation,
) -> Result<Matches, DbError> {
    let mut read = |sql: &str, params: Params<'_>| {
        if cancellation.is_cancelled() {
            let reason =
                "the search was cancelled; keep the connection open until the response arrives";
            return Err(DbError::Statement {
                reason: reason.into(),
                retryable: true,
                sqlstate: None,
            });
        }
        store.read(sql, params)
    };
    let ids_max = DLQ_BULK_ROWS_MAX as usize + 1;
    let mut matches = Matches::default();
    let params: Params<'_> = &[&tenant, &filter.queue, &filter.except_queues];
    let queues = read(include_str!("sql/load/dead_letter_queues.sql"), params)?;
    for queue_id in queues[0].try_get::<_, Vec<i64>>(0)? {
        let mut after_id = 0_i64;
        loop {
            let rows = read(
                include_str!("sql/load/dead_letters_step.sql"),
                &[
                    &queue_id,
                    &after_id,
                    &STEP_ROWS,
                    &filter.group,
                    &filter.partition,
                    &filter.from_us,
                    &filter.last_us,
                    &(orphans == Orphans::Count),
                ],
            )?;
            matches.ids.extend(rows[0].try_get::<_, Vec<i64>>("ids")?);
            matches.orphaned += rows[0].try_get::<_, i64>("orphaned")? as u64;
            if matches.ids.len() >= ids_max {
                matches.ids.truncate(ids_max);
                return Ok(matches);
            }
            if rows[0].try_get::<_, i64>("examined")? < STEP_ROWS {
                break;
            }
            after_id = rows[0].try_get("last_id")?;
        }
    }
    Ok(matches)
}

/// Loads the dead letters that `replay` selects. A filter selects the oldest matches, up to
/// [`DLQ_BULK_ROWS_MAX`] and [`DLQ_BULK_BYTES_MAX`], and the first regardless of its size. It passes
/// over those of deleted groups.
pub(super) fn find(
    store: &mut dyn Store,
    tenant: Uuid,
    replay: &Replay,
    cancellation: &Cancellation,
) -> Result<DeadLetterPage, DbError> {
    let mut page = DeadLetterPage::default();
    let rows = match replay {
        Replay::ById { id, .. } => {
            store.read(include_str!("sql/load/dead_letters_by_id.sql"), &[&tenant, id])?
        }
        Replay::Newest(address) => store.read(
            include_str!("sql/load/dead_letters_newest.sql"),
            &[&tenant, &address.partition_id, &replace_nul(&address.transaction_id)],
        )?,
        Replay::Matching(filter) => {
            let Matches { ids, orphaned } =
                search(store, tenant, filter, Orphans::Count, cancellation)?;
            let params: Params<'_> = &[&ids, &DLQ_BULK_ROWS_MAX, &DLQ_BULK_BYTES_MAX];
            let rows = store.read(include_str!("sql/load/dead_letters_matching.sql"), params)?;
            page.more = ids.len() > rows.len();
            page.orphaned = orphaned;
            rows
        }
    };
    page.rows = rows.iter().map(StoredDeadLetter::from_row).collect::<Result<_, _>>()?;
    Ok(page)
}
