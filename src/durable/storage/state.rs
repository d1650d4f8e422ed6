//! Row types for data that is addressed by key (KV entries, timers and each tenant's usage totals),
//! and for the scans that find rows whose due time has passed.

use std::sync::Arc;

use bytes::Bytes;
use schemars::JsonSchema;
use serde::Serialize;
use tokio_postgres::Row;
use uuid::Uuid;

use super::QueueName;
use super::cipher::AssociatedData;
use crate::types::{KvRow, Lifetime, PayloadFormat, Record};
use queen_postgres::DbError;
use queen_types::TenantId;

/// The table that a [`StateKey`] refers to. `sql/load/state.sql` depends on the numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) enum StateKind {
    Kv = 0,
    Timer = 1,
    Usage = 2,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct StateKey {
    pub(crate) kind: StateKind,
    pub(crate) tenant: TenantId,
    /// A KV namespace, or a timer's queue.
    pub(crate) scope: Arc<str>,
    pub(crate) name: Arc<str>,
}

impl StateKind {
    pub(crate) fn key(self, tenant: TenantId, scope: &Arc<str>, name: &Arc<str>) -> StateKey {
        StateKey { kind: self, tenant, scope: scope.clone(), name: name.clone() }
    }

    pub(crate) fn key_of(self, row: &Row, scope_column: &str) -> Result<StateKey, DbError> {
        Ok(StateKey {
            kind: self,
            tenant: TenantId::from_u128(row.try_get::<_, Uuid>("tenant")?.as_u128()),
            scope: row.try_get::<_, &str>(scope_column)?.into(),
            name: row.try_get::<_, &str>("key")?.into(),
        })
    }
}

impl StateKey {
    pub(crate) fn usage(tenant: TenantId) -> StateKey {
        StateKind::Usage.key(tenant, &Arc::default(), &Arc::default())
    }
}

/// What the cache holds for a [`StateKey`].
#[derive(Clone, Debug)]
pub enum StateRow {
    Absent,
    Kv(KvRow),
    Timer(TimerSummary),
    Usage(TenantUsage),
}

impl StateRow {
    pub(super) fn from_row(kind: StateKind, row: &Row) -> Result<StateRow, DbError> {
        Ok(match kind {
            StateKind::Kv => StateRow::Kv(kv_row_of(row)?),
            StateKind::Timer => StateRow::Timer(TimerSummary {
                message_id: row.try_get("message_id")?,
                transaction_id: String::from_utf8_lossy(row.try_get("transaction_id")?).into(),
                created_us: row.try_get("created_us")?,
                payload_bytes: row.try_get("payload_bytes")?,
            }),
            StateKind::Usage => StateRow::Usage(TenantUsage::from_row(row)?),
        })
    }
}

pub(crate) fn kv_row_of(row: &Row) -> Result<KvRow, DbError> {
    Ok(KvRow {
        value: row.try_get::<_, &str>("value")?.into(),
        version: row.try_get("version")?,
        expires_us: row.try_get("expires_us")?,
        updated_us: row.try_get("updated_us")?,
    })
}

/// A tenant's stored rows, and the bytes of their values and payloads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct TenantUsage {
    pub(crate) kv_rows: i64,
    pub(crate) kv_bytes: i64,
    pub(crate) timer_rows: i64,
    pub(crate) timer_bytes: i64,
}

impl TenantUsage {
    pub(crate) fn from_row(row: &Row) -> Result<TenantUsage, DbError> {
        Ok(TenantUsage {
            kv_rows: row.try_get("kv_rows")?,
            kv_bytes: row.try_get("kv_bytes")?,
            timer_rows: row.try_get("timer_rows")?,
            timer_bytes: row.try_get("timer_bytes")?,
        })
    }

    /// Accounts for the replacement of one row with another.
    pub(crate) fn replace(&mut self, old: &StateRow, new: &StateRow) {
        for (sign, row) in [(-1, old), (1, new)] {
            match row {
                StateRow::Kv(row) => {
                    self.kv_rows += sign;
                    self.kv_bytes += sign * row.value.len() as i64;
                }
                StateRow::Timer(timer) => {
                    self.timer_rows += sign;
                    self.timer_bytes += sign * i64::from(timer.payload_bytes);
                }
                StateRow::Absent | StateRow::Usage(_) => {}
            }
        }
    }
}

/// The part of a timer that is needed to replace or cancel it.
#[derive(Clone, Debug)]
pub struct TimerSummary {
    /// Changes whenever the timer is rescheduled.
    pub(crate) message_id: Uuid,
    pub(crate) transaction_id: Arc<str>,
    pub(crate) created_us: i64,
    pub(crate) payload_bytes: i32,
}

/// A message that is scheduled to be pushed to a queue at `deliver_us`.
#[derive(Clone, Debug)]
pub struct Timer {
    pub(crate) key: StateKey,
    pub(crate) partition: Box<str>,
    /// The future message, with the timer's creation time and its payload in `format`.
    pub(crate) record: Record,
    pub(crate) format: PayloadFormat,
    pub(crate) deliver_us: i64,
    /// The time of the next attempt.
    pub(crate) due_us: i64,
    pub(crate) updated_us: i64,
    /// Failed attempts to fire.
    pub(crate) attempts: i32,
    pub(crate) last_error: Option<String>,
}

impl Timer {
    pub(crate) fn from_row(row: &Row) -> Result<Timer, DbError> {
        Ok(Timer {
            key: StateKind::Timer.key_of(row, "queue")?,
            partition: row.try_get("partition")?,
            record: Record {
                message_id: row.try_get("message_id")?,
                transaction_id: Bytes::copy_from_slice(row.try_get("transaction_id")?),
                created_us: row.try_get("created_us")?,
                trace_id: None,
                lifetime: Lifetime::of_ttl(
                    row.try_get::<_, Option<i64>>("ttl_ms")?.map(i64::cast_unsigned),
                ),
                producer: row.try_get::<_, Option<&[u8]>>("producer")?.map(Bytes::copy_from_slice),
                encrypted: row.try_get("encrypted")?,
                payload: Bytes::copy_from_slice(row.try_get("payload")?),
            },
            format: PayloadFormat {
                zstd: row.try_get("zstd")?,
                client_encrypted: row.try_get("client_encrypted")?,
                bytes: row.try_get("payload_bytes")?,
            },
            deliver_us: row.try_get("deliver_us")?,
            due_us: row.try_get("due_us")?,
            updated_us: row.try_get("updated_us")?,
            attempts: row.try_get("attempts")?,
            last_error: row.try_get("last_error")?,
        })
    }

    pub(crate) fn summary(&self) -> StateRow {
        StateRow::Timer(TimerSummary {
            message_id: self.record.message_id,
            transaction_id: String::from_utf8_lossy(&self.record.transaction_id).into(),
            created_us: self.record.created_us,
            payload_bytes: self.format.bytes,
        })
    }

    /// The location to which an encrypted payload is bound.
    pub(crate) fn location(&self) -> AssociatedData<'_> {
        AssociatedData::Timer { tenant: self.key.tenant, queue: &self.key.scope }
    }
}

/// Selects the earliest rows that are due.
#[derive(Clone, Copy, Debug)]
pub struct DueScan {
    /// No row is due before this time. Earlier index entries belong to deleted rows.
    pub from_us: i64,
    pub now_us: i64,
    pub rows_max: usize,
}

/// A partition whose timers a scan leaves out.
#[derive(Clone, Debug)]
pub struct SkippedPartition {
    pub(crate) queue: QueueName,
    pub(crate) name: Box<str>,
}

/// The earliest rows that are due. Under a backlog, the next rows of each tenant may follow them.
#[derive(Clone, Debug)]
pub struct DuePage<T> {
    pub rows: Vec<T>,
    /// No row that is not in the page is due before this time.
    pub next_due_us: i64,
}

impl<T> DuePage<T> {
    /// The due time of the first row, or `next_due_us` if the page is empty.
    pub(crate) fn first_due_us(&self, due_us: impl FnOnce(&T) -> i64) -> i64 {
        self.rows.first().map_or(self.next_due_us, due_us)
    }

    /// Accounts for a scan that did not look at the rows from `end_us` on.
    pub(super) fn ending_at(mut self, end_us: i64) -> DuePage<T> {
        self.next_due_us = self.next_due_us.min(end_us);
        self
    }

    /// Collects the leading rows marked `is_taken`. The next row only supplies `next_due_us`.
    pub(super) fn from_rows(
        rows: &[Row],
        convert: impl Fn(&Row) -> Result<T, DbError>,
    ) -> Result<DuePage<T>, DbError> {
        let mut page = DuePage { rows: Vec::new(), next_due_us: i64::MAX };
        for row in rows {
            if !row.try_get::<_, bool>("is_taken")? {
                page.next_due_us = row.try_get("due_us")?;
                break;
            }
            page.rows.push(convert(row)?);
        }
        Ok(page)
    }
}
