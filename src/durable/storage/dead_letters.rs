//! Loads dead letters from PostgreSQL so that they can be replayed, that is, pushed again.

use bytes::Bytes;
use tokio_postgres::types::ToSql;
use tokio_postgres::{Error, Row};
use uuid::Uuid;

use super::Store;
use crate::storage::replace_nul;
use crate::types::{DEFAULT_PARTITION, DeadLetterFilter, Replay, records};
use queen_postgres::DbError;
use queen_types::limits::{DLQ_BULK_BYTES_MAX, DLQ_BULK_ROWS_MAX};

/// Loaded dead letters, oldest first.
#[derive(Clone, Debug, Default)]
pub struct DeadLetterPage {
    pub rows: Vec<StoredDeadLetter>,
    /// The row or byte limit cut the result short.
    pub more: bool,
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
        })
    }
}

/// Parameters `$1` to `$7` of the statements that take a filter.
pub(crate) fn filter_params<'a>(
    tenant: &'a Uuid,
    filter: &'a DeadLetterFilter,
) -> Vec<&'a (dyn ToSql + Sync)> {
    vec![
        tenant,
        &filter.queue,
        &filter.group,
        &filter.partition,
        &filter.from_us,
        &filter.last_us,
        &DLQ_BULK_ROWS_MAX,
    ]
}

/// Loads the dead letters that `replay` selects. A filter selects the oldest matches, up to
/// [`DLQ_BULK_ROWS_MAX`] and [`DLQ_BULK_BYTES_MAX`], and the first regardless of its size.
pub(super) fn find(
    store: &mut dyn Store,
    tenant: Uuid,
    replay: &Replay,
) -> Result<DeadLetterPage, DbError> {
    let mut more = false;
    let rows = match replay {
        Replay::ById { id, .. } => {
            store.read(include_str!("sql/load/dead_letters_by_id.sql"), &[&tenant, id])?
        }
        Replay::Newest(address) => store.read(
            include_str!("sql/load/dead_letters_newest.sql"),
            &[&tenant, &address.partition_id, &replace_nul(&address.transaction_id)],
        )?,
        Replay::Matching(filter) => {
            let mut params = filter_params(&tenant, filter);
            params.push(&DLQ_BULK_BYTES_MAX);
            let rows = store.read(include_str!("sql/load/dead_letters_matching.sql"), &params)?;
            if let Some(row) = rows.first() {
                more = row.try_get::<_, i64>("matching")? > rows.len() as i64;
            }
            rows
        }
    };
    let rows = rows.iter().map(StoredDeadLetter::from_row).collect::<Result<_, _>>()?;
    Ok(DeadLetterPage { rows, more })
}
