//! KV and lock operations, and their results.

use std::sync::Arc;

use rust_decimal::Decimal;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use queen_types::BufferCharge;

/// The KV namespace that holds lock permits, under the keys `<name>#<slot>`.
pub(crate) const LOCKS_NAMESPACE: &str = "queen-locks";

/// A stored value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KvRow {
    /// JSON text.
    pub(crate) value: Arc<str>,
    /// Unique across keys, and higher than every earlier version of this key.
    pub(crate) version: i64,
    pub(crate) expires_us: Option<i64>,
    pub(crate) updated_us: i64,
}

impl KvRow {
    /// An expired row is absent for every operation, even before it is deleted.
    pub(crate) fn is_live(&self, now_us: i64) -> bool {
        self.expires_us.is_none_or(|expires_us| expires_us > now_us)
    }
}

#[derive(Clone, Debug)]
pub struct KvOp {
    /// The request's `op` field, such as `put`, which is echoed in the result.
    pub(crate) name: &'static str,
    pub(crate) namespace: Arc<str>,
    /// The prefix for [`KvAction::GetPrefix`], and empty for [`KvAction::GetMany`].
    pub(crate) key: Arc<str>,
    pub(crate) action: KvAction,
    /// The version that the key must have; 0 requires it to be absent.
    pub(crate) expect: Option<i64>,
    /// If the operation is not applied, neither is the rest of the request.
    pub(crate) required: bool,
}

/// The kind of a [`KvOp`], with its arguments. A `ttl_us` of `None` means no expiry.
#[derive(Clone, Debug)]
pub(crate) enum KvAction {
    Get,
    GetMany(Vec<Arc<str>>),
    GetPrefix(PageRequest),
    /// Tests [`KvOp::expect`] without writing.
    Check,
    Put {
        value: Arc<str>,
        ttl_us: Option<i64>,
    },
    Delete,
    Incr(Increment),
}

#[derive(Clone, Debug)]
pub(crate) struct PageRequest {
    /// The page starts after this key.
    pub(crate) after: Arc<str>,
    pub(crate) limit: usize,
    pub(crate) keys_only: bool,
}

#[derive(Clone, Debug)]
pub(crate) struct Increment {
    pub(crate) delta: Decimal,
    /// The increment is applied only if the new value is in this range.
    pub(crate) range: std::ops::RangeInclusive<Decimal>,
    /// Applies only if the increment creates the key.
    pub(crate) ttl_us: Option<i64>,
}

impl KvOp {
    pub(crate) fn is_write(&self) -> bool {
        matches!(self.action, KvAction::Put { .. } | KvAction::Delete | KvAction::Incr(_))
    }

    pub(crate) fn reads_many(&self) -> bool {
        matches!(self.action, KvAction::GetMany(_) | KvAction::GetPrefix(_))
    }

    /// The keys that the operation names individually.
    pub(crate) fn keys(&self) -> &[Arc<str>] {
        match &self.action {
            KvAction::GetMany(keys) => keys,
            KvAction::GetPrefix(_) => &[],
            _ => std::slice::from_ref(&self.key),
        }
    }
}

/// Parses a JSON number of up to 28 significant digits.
pub(crate) fn parse_counter(json: &str) -> Option<Decimal> {
    if json.contains(['e', 'E']) {
        Decimal::from_scientific(json).ok()
    } else {
        Decimal::from_str_exact(json).ok()
    }
}

#[derive(Debug)]
pub struct KvResult {
    pub(crate) name: &'static str,
    pub(crate) key: Arc<str>,
    pub(crate) outcome: KvOutcome,
    /// Reserves memory in the response budget. The first result of a request holds the reservation
    /// for all of its results.
    pub(crate) charge: BufferCharge,
}

impl KvResult {
    /// Size of the keys and values that were read.
    pub(crate) fn read_bytes(&self) -> usize {
        match &self.outcome {
            KvOutcome::Read(row) => row.as_ref().map_or(0, |row| row.value.len()),
            KvOutcome::Many { page, .. } | KvOutcome::Page(page) => {
                page.rows.iter().map(|(key, row)| key.len() + row.value.len()).sum()
            }
            KvOutcome::Conditional(write) => write.value.as_deref().map_or(0, str::len),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum KvOutcome {
    Read(Option<KvRow>),
    /// The keys of a `GetMany` that were found, and those that were not.
    Many {
        page: KvPage,
        missing: Vec<Arc<str>>,
    },
    Page(KvPage),
    /// The outcome of a write or a check.
    Conditional(KvWrite),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct KvWrite {
    /// `None` if the operation was applied.
    pub(crate) conflict: Option<KvConflict>,
    /// The written value, or else the one that was found. A successful check has none.
    pub(crate) value: Option<Arc<str>>,
    pub(crate) version: i64,
}

/// Rows in key order. Their values are empty if only keys were requested.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct KvPage {
    pub(crate) rows: Vec<(Arc<str>, KvRow)>,
    /// The key after which more rows follow, if the page is truncated.
    pub(crate) next_after: Option<Arc<str>>,
}

impl KvPage {
    /// Keeps `len` rows of a page that starts after the key `after`, and marks it as truncated.
    pub(crate) fn truncate(&mut self, len: usize, after: &Arc<str>) {
        self.rows.truncate(len);
        self.next_after = Some(self.rows.last().map_or(after, |(key, _)| key).clone());
    }
}

/// Why a write was not applied. SDKs fail on values that they do not know.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub(crate) enum KvConflict {
    Exists,
    Absent,
    Version,
    Limit,
    Type,
}

/// A `required` operation that was not applied.
#[derive(Debug)]
pub struct FailedPrecondition {
    pub(crate) index: usize,
    pub(crate) result: KvResult,
}

/// An operation on a lock. A lock has numbered slots, each of which one owner can hold; a held slot
/// is a [`Permit`].
#[derive(Clone, Debug)]
pub struct LockOp {
    pub(crate) name: Arc<str>,
    pub(crate) owner: Option<Box<str>>,
    pub(crate) action: LockAction,
}

/// `limit` is the number of slots, and `token` is the fencing token of the caller's permit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LockAction {
    Acquire { ttl_us: i64, limit: u32 },
    Renew { slot: u32, token: i64, ttl_us: i64 },
    Release { slot: u32, token: i64 },
    Get,
}

impl LockOp {
    /// The slots that the operation may change.
    pub(crate) fn slots(&self) -> std::ops::Range<u32> {
        match self.action {
            LockAction::Acquire { limit, .. } => 0..limit,
            LockAction::Renew { slot, .. } | LockAction::Release { slot, .. } => slot..slot + 1,
            LockAction::Get => 0..0,
        }
    }

    pub(crate) fn key(&self, slot: u32) -> Arc<str> {
        format!("{}#{slot}", self.name).into()
    }
}

/// The lock and the slot of a key that [`LockOp::key`] returns. `l#01` is not such a key.
pub(crate) fn split_permit_key(key: &str) -> Option<(&str, u32)> {
    let (name, digits) = key.split_once('#')?;
    let is_canonical = digits == "0" || !digits.starts_with(['0', '+']);
    Some((name, digits.parse().ok().filter(|_| is_canonical)?))
}

/// The KV value of a permit.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct PermitValue {
    pub(crate) owner: Option<Box<str>>,
    /// When the permit was acquired. Absent until the first renewal; the row's update time is used.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) since: Option<String>,
}

/// A held slot of a lock. The row's version is the fencing token.
#[derive(Clone, Debug)]
pub struct Permit {
    pub(crate) slot: u32,
    pub(crate) owner: Option<Arc<str>>,
    pub(crate) since_us: i64,
    pub(crate) row: KvRow,
}

impl Permit {
    /// A row that a client wrote through the KV routes may have no owner.
    pub(crate) fn from_row(slot: u32, row: KvRow) -> Permit {
        let PermitValue { owner, since } = serde_json::from_str(&row.value).unwrap_or_default();
        let since = since.and_then(|text| text.parse::<jiff::Timestamp>().ok());
        Permit {
            slot,
            owner: owner.map(Arc::from),
            since_us: since.map_or(row.updated_us, jiff::Timestamp::as_microsecond),
            row,
        }
    }

    pub(crate) fn is_owned_by(&self, owner: Option<&str>) -> bool {
        owner.is_some() && self.owner.as_deref() == owner
    }

    pub(crate) fn text_bytes(&self) -> usize {
        self.row.value.len() + self.owner.as_deref().map_or(0, str::len)
    }
}

#[derive(Clone, Debug)]
pub enum LockOutcome {
    /// `already` is set if the owner held the permit before this acquire.
    Granted {
        permit: Permit,
        already: bool,
    },
    Released,
    /// The operation changed nothing and found these permits.
    Holders(Vec<Permit>),
}
