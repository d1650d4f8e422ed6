//! Encodes the results of KV operations.

use std::sync::Arc;

use bytes::BytesMut;

use crate::query::api::MicroTimestamp;
use crate::types::{FailedPrecondition, KvOutcome, KvResult, KvRow, KvWrite};
use queen_api::{ObjectWriter, write_json_response};
use queen_http::{ResponseStyle, insert_header};

/// Appends the HTTP response. A single-key route returns its result without the `results` array.
pub(crate) fn put_response(
    results: &Result<Vec<KvResult>, Box<FailedPrecondition>>,
    is_single: bool,
    style: ResponseStyle,
    out: &mut BytesMut,
) {
    let start = out.len();
    write_json_response(200, style, out, |out| {
        ObjectWriter::write(out, |body| match results {
            Ok(results) if is_single => put_indexed(body, (0, &results[0])),
            Ok(results) => body.objects("results", results.iter().enumerate(), put_indexed),
            Err(failure) => {
                body.field("reason", "kv_precondition");
                put_failure(body, failure);
                // The Python SDK reads only `results`.
                body.objects("results", [(failure.index, &failure.result)], put_indexed);
            }
        })
    });
    if is_single
        && let Ok(results) = results
        && let KvOutcome::Read(Some(row)) = &results[0].outcome
    {
        insert_header(out, start, &format!("etag: \"{}\"", row.version));
    }
}

/// Writes the fields that describe a `required` operation that was not applied.
pub(crate) fn put_failure(body: &mut ObjectWriter<'_>, failure: &FailedPrecondition) {
    body.field("ok", false);
    body.field("failedIndex", failure.index);
    if let KvOutcome::Conditional(write) = &failure.result.outcome {
        put_write(body, "kvReason", write);
    }
}

fn put_indexed(object: &mut ObjectWriter<'_>, (index, result): (usize, &KvResult)) {
    object.field("index", index);
    put_result(object, result);
}

pub(crate) fn put_result(object: &mut ObjectWriter<'_>, result: &KvResult) {
    object.field("op", result.name);
    match &result.outcome {
        KvOutcome::Read(row) => {
            object.field("found", row.is_some());
            match row {
                Some(row) => put_row(object, &result.key, row),
                None => object.field("key", &*result.key),
            }
        }
        KvOutcome::Many { page, .. } | KvOutcome::Page(page) => {
            object.objects("rows", &page.rows, |object, (key, row)| put_row(object, key, row));
            object.field("truncated", page.next_after.is_some());
            match &result.outcome {
                KvOutcome::Many { missing, .. } => {
                    object.field("missing", Vec::from_iter(missing.iter().map(Arc::as_ref)))
                }
                _ => object.field("nextAfter", page.next_after.as_deref()),
            }
        }
        KvOutcome::Conditional(write) => {
            object.field("applied", write.conflict.is_none());
            object.field("key", &*result.key);
            put_write(object, "reason", write);
        }
    }
}

fn put_write(object: &mut ObjectWriter<'_>, conflict_field: &str, write: &KvWrite) {
    if let Some(conflict) = write.conflict {
        object.field(conflict_field, conflict);
    }
    if let Some(value) = &write.value {
        object.raw("value", value);
    }
    object.field("version", write.version);
}

pub(super) fn put_row(object: &mut ObjectWriter<'_>, key: &str, row: &KvRow) {
    object.field("key", key);
    if !row.value.is_empty() {
        object.raw("value", &row.value);
    }
    object.field("version", row.version);
    object.field("expiresAt", row.expires_us.map(MicroTimestamp));
    object.field("updatedAt", MicroTimestamp(row.updated_us));
}
