//! The responses to KV operations. They borrow keys and values from the engine's results.

use bytes::BytesMut;
use schemars::JsonSchema;
use serde::Serialize;

use crate::query::api::{MicroTimestamp, RawJson};
use crate::types::{FailedPrecondition, KvConflict, KvOutcome, KvPage, KvResult, KvRow};
use queen_api::write_json::put_json;
use queen_api::write_json_response;
use queen_http::{ResponseStyle, Written, insert_header};

/// Appends the HTTP response. A single-key route returns its result without the `results` array.
pub(crate) fn put_response(
    results: &Result<Vec<KvResult>, Box<FailedPrecondition>>,
    is_single: bool,
    style: ResponseStyle,
    out: &mut BytesMut,
) -> Written {
    let start = out.len();
    let written = write_json_response(200, style, out, |out| match results {
        Ok(results) if is_single => put_json(out, &KvResultView::new(0, &results[0])),
        Ok(results) => put_json(out, &KvResults::committed(results)),
        Err(failure) => put_json(out, &KvResults::rolled_back(failure)),
    });
    if is_single
        && let Ok(results) = results
        && let KvOutcome::Read(Some(row)) = &results[0].outcome
    {
        insert_header(out, start, &format!("etag: \"{}\"", row.version));
    }
    written
}

#[derive(Serialize, JsonSchema)]
pub(super) struct KvResults<'a> {
    /// `kv_precondition` if a required operation failed and nothing was applied.
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<&'static str>,
    #[serde(flatten)]
    failure: Option<KvFailure<'a>>,
    results: Vec<KvResultView<'a>>,
}

impl<'a> KvResults<'a> {
    fn committed(results: &'a [KvResult]) -> Self {
        let views =
            results.iter().enumerate().map(|(index, result)| KvResultView::new(index, result));
        KvResults { reason: None, failure: None, results: views.collect() }
    }

    fn rolled_back(failure: &'a FailedPrecondition) -> Self {
        KvResults {
            reason: Some("kv_precondition"),
            failure: Some(KvFailure::new(failure)),
            // The Python SDK reads only `results`.
            results: vec![KvResultView::new(failure.index, &failure.result)],
        }
    }
}

// Describes a `required` operation that was not applied.
#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(crate) struct KvFailure<'a> {
    ok: bool,
    /// The first required KV operation in the request that failed.
    failed_index: usize,
    #[serde(skip_serializing_if = "Option::is_none")]
    kv_reason: Option<KvConflict>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<RawJson<&'a str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<i64>,
}

impl<'a> KvFailure<'a> {
    pub(crate) fn new(failure: &'a FailedPrecondition) -> Self {
        let KvResultView { reason, value, version, .. } =
            KvResultView::new(failure.index, &failure.result);
        KvFailure { ok: false, failed_index: failure.index, kv_reason: reason, value, version }
    }
}

#[derive(Default, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "KvResult")]
pub(crate) struct KvResultView<'a> {
    index: usize,
    op: &'static str,
    /// For `get`.
    #[serde(skip_serializing_if = "Option::is_none")]
    found: Option<bool>,
    /// For writes and `check`.
    #[serde(skip_serializing_if = "Option::is_none")]
    applied: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<KvConflict>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<RawJson<&'a str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<i64>,
    #[serde(flatten)]
    times: Option<KvTimes>,
    /// For `getMany` and `getPrefix`.
    #[serde(skip_serializing_if = "Option::is_none")]
    rows: Option<Vec<KvEntry<'a>>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    truncated: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    missing: Option<Vec<&'a str>>,
    // Null on the last page of a `getPrefix`, and absent for other operations.
    #[serde(skip_serializing_if = "Option::is_none")]
    next_after: Option<Option<&'a str>>,
}

impl<'a> KvResultView<'a> {
    pub(crate) fn new(index: usize, result: &'a KvResult) -> Self {
        let common = KvResultView { index, op: result.name, ..KvResultView::default() };
        let key = Some(&*result.key);
        match &result.outcome {
            KvOutcome::Read(row) => KvResultView {
                found: Some(row.is_some()),
                key,
                value: row.as_ref().and_then(value_of),
                version: row.as_ref().map(|row| row.version),
                times: row.as_ref().map(KvTimes::new),
                ..common
            },
            KvOutcome::Many { page, missing } => KvResultView {
                missing: Some(missing.iter().map(|key| &**key).collect()),
                ..common.with_rows(page)
            },
            KvOutcome::Page(page) => KvResultView {
                next_after: Some(page.next_after.as_deref()),
                ..common.with_rows(page)
            },
            KvOutcome::Conditional(write) => KvResultView {
                applied: Some(write.conflict.is_none()),
                key,
                reason: write.conflict,
                value: write.value.as_deref().map(RawJson),
                version: Some(write.version),
                ..common
            },
        }
    }

    fn with_rows(self, page: &'a KvPage) -> Self {
        KvResultView {
            rows: Some(page.rows.iter().map(|(key, row)| KvEntry::new(key, row, None)).collect()),
            truncated: Some(page.next_after.is_some()),
            ..self
        }
    }
}

#[derive(Serialize, JsonSchema)]
pub(super) struct KvEntry<'a> {
    key: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<RawJson<&'a str>>,
    version: i64,
    #[serde(flatten)]
    times: KvTimes,
    /// Only with `includeExpired`.
    #[serde(skip_serializing_if = "Option::is_none")]
    expired: Option<bool>,
}

impl<'a> KvEntry<'a> {
    pub(super) fn new(key: &'a str, row: &'a KvRow, expired: Option<bool>) -> Self {
        KvEntry {
            key,
            value: value_of(row),
            version: row.version,
            times: KvTimes::new(row),
            expired,
        }
    }
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct KvTimes {
    expires_at: Option<MicroTimestamp>,
    updated_at: MicroTimestamp,
}

impl KvTimes {
    fn new(row: &KvRow) -> KvTimes {
        KvTimes {
            expires_at: row.expires_us.map(MicroTimestamp),
            updated_at: MicroTimestamp(row.updated_us),
        }
    }
}

/// Returns `None` if only keys were requested.
fn value_of(row: &KvRow) -> Option<RawJson<&str>> {
    (!row.value.is_empty()).then_some(RawJson(&*row.value))
}
