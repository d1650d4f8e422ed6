//! `GET /api/v1/ephemeral/queues`: lists a tenant's queues by name.
//!
//! The response is streamed one page at a time, so a large listing neither blocks the core nor has
//! to fit in memory.

use std::borrow::Cow;
use std::sync::Arc;

use bytes::BytesMut;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::bad_request;
use super::options::OptionsView;
use super::pop::clamped_param;
use crate::types::{DropCounts, ListQueues, QueueOptions, QueuePage, QueueRow, Tier};
use queen_api::openapi::{Doc, Tag};
use queen_api::write_json::{put, put_member, put_text};
use queen_api::{JSON, Request};
use queen_auth::Scope;
use queen_http::{
    ResponseHead, ResponseStyle, end_streamed_response, start_streamed_response, write_chunk,
};
use queen_types::{RequestError, TenantId};

const PAGE_ROWS: u64 = 64;
/// The assumed upper bound on the JSON size of one queue.
const ROW_BYTES_MAX: usize = 2_048;

/// Selects the queues to list.
#[derive(Debug)]
pub struct ListRequest {
    /// Exclusive lower bound on the name.
    pub after: Option<String>,
    pub prefix: String,
    /// `None` lists all matching queues.
    pub limit: Option<u64>,
    pub scope: Option<Arc<Scope>>,
}

#[derive(Deserialize, JsonSchema)]
struct Params {
    /// The `nextAfter` of the previous page.
    after: Option<String>,
    /// Only names that start with this.
    prefix: Option<String>,
    /// The page size.
    #[schemars(with = "Option<u32>", range(min = 1))]
    limit: Option<String>,
}

pub fn decode(request: &Request<'_>) -> Result<ListRequest, RequestError> {
    let params: Params = request.query().map_err(bad_request)?;
    Ok(ListRequest {
        after: params.after.filter(|text| !text.is_empty()),
        prefix: params.prefix.unwrap_or_default(),
        limit: clamped_param("limit", params.limit.as_deref(), 1..=u64::MAX)?,
        scope: request.principal.scope().cloned(),
    })
}

/// The state of a listing between pages.
#[derive(Debug)]
pub struct Listing {
    pub tenant: TenantId,
    remaining: ListRequest,
    writer: ListWriter,
}

impl Listing {
    /// Writes the response head and the start of the body.
    pub fn begin(
        tenant: TenantId,
        request: ListRequest,
        style: ResponseStyle,
        out: &mut BytesMut,
    ) -> Listing {
        Listing { tenant, remaining: request, writer: ListWriter::begin(style, out) }
    }

    pub fn scope(&self) -> Option<&Scope> {
        self.remaining.scope.as_deref()
    }

    /// Selects the next page, sized to fit in `bytes_max` of response.
    pub fn next_page(&self, bytes_max: usize) -> ListQueues<'_> {
        let limit = self.remaining.limit.unwrap_or(u64::MAX);
        ListQueues {
            after: self.remaining.after.as_deref().map(Cow::Borrowed),
            prefix: Cow::Borrowed(&self.remaining.prefix),
            limit: limit.min(PAGE_ROWS).min((bytes_max / ROW_BYTES_MAX) as u64) as u32,
        }
    }

    /// Writes a page. Returns `false` once the response is complete.
    pub fn write_page(&mut self, page: &QueuePage, out: &mut BytesMut) -> bool {
        self.writer.rows(&page.rows, out);
        if let Some(limit) = &mut self.remaining.limit {
            *limit -= page.rows.len() as u64;
        }
        if let Some(last) = page.rows.last() {
            self.remaining.after = Some(last.queue.to_string());
        }
        if page.more && self.remaining.limit != Some(0) {
            return true;
        }
        let next_after = self.remaining.after.as_deref().filter(|_| page.more);
        self.writer.end(page.broker_bytes, next_after, out);
        false
    }
}

/// A listing merged from several brokers. [`ListWriter`] streams the same JSON.
#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(super) struct EphemeralQueueList<'a> {
    #[schemars(with = "Vec<QueueView<'a>>")]
    pub(super) queues: Vec<&'a RawValue>,
    pub(super) count: usize,
    /// Payload bytes in all queues, or 0 if the token's scope hides any names.
    pub(super) cell_bytes: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) truncated: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) next_after: Option<String>,
}

/// See [`QueueRow`] for the meaning of the fields.
#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "EphemeralQueue")]
pub(super) struct QueueView<'a> {
    queue: &'a str,
    tier: Tier,
    /// Includes leased messages.
    depth: u64,
    bytes: u64,
    partitions: u64,
    groups: u64,
    drops: DropCounts,
    options: OptionsView,
    /// The options as configured, without defaults and policies. Absent for an implicit queue.
    #[serde(skip_serializing_if = "Option::is_none")]
    declared_options: Option<QueueOptions>,
}

impl<'a> From<&'a QueueRow> for QueueView<'a> {
    fn from(row: &'a QueueRow) -> QueueView<'a> {
        QueueView {
            queue: &row.queue,
            tier: row.tier,
            depth: row.depth,
            bytes: row.bytes,
            partitions: row.partitions,
            groups: row.groups,
            drops: row.drops,
            options: OptionsView::rounded(&row.options),
            declared_options: row.declared,
        }
    }
}

/// Encodes the listing as one JSON object spread over several HTTP chunks.
#[derive(Debug)]
pub(super) struct ListWriter {
    style: ResponseStyle,
    rows_written: u64,
}

impl ListWriter {
    pub(super) fn begin(style: ResponseStyle, out: &mut BytesMut) -> ListWriter {
        start_streamed_response(out, &ResponseHead::new(200, JSON, style));
        write_chunk(out, style, |out| put(out, "{\"queues\":["));
        ListWriter { style, rows_written: 0 }
    }

    pub(super) fn rows(&mut self, rows: &[QueueRow], out: &mut BytesMut) {
        let mut json = Vec::new();
        for row in rows {
            if self.rows_written > 0 {
                json.push(b',');
            }

            serde_json::to_writer(&mut json, &QueueView::from(row))
                .expect("rows serialize to JSON");
            self.rows_written += 1;
        }
        write_chunk(out, self.style, |out| out.extend_from_slice(&json));
    }

    /// `next_after` is the last name written, if the request's limit truncated the listing.
    pub(super) fn end(&self, broker_bytes: u64, next_after: Option<&str>, out: &mut BytesMut) {
        write_chunk(out, self.style, |out| {
            put(out, "]");
            put_member(out, "count", self.rows_written);
            put_member(out, "cellBytes", broker_bytes);
            if let Some(name) = next_after {
                put(out, ",\"truncated\":true,\"nextAfter\":");
                put_text(out, name);
            }
            put(out, "}");
        });
        end_streamed_response(out, self.style);
    }
}

pub const DOC: Doc = Doc::new(Tag::Ephemeral, "List ephemeral queues")
    .bounds(
        "Reads only the tenant's queues, and streams them 64 at a time as the client reads. In \
         a cluster, each broker examines at most 2,000 queues per request.",
    )
    .query::<Params>()
    .returns::<EphemeralQueueList<'_>>();

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_shrink_to_fit_the_response_budget() {
        let request = decode(&Request::for_test("/", "/", "")).unwrap();
        let style = ResponseStyle::CLOSING;
        let out = &mut BytesMut::new();
        let listing = Listing::begin(TenantId::DEFAULT, request, style, out);
        for (bytes_max, rows) in [(usize::MAX, 64), (queen_types::limits::UNBUDGETED_BYTES, 8)] {
            assert_eq!(listing.next_page(bytes_max).limit, rows);
        }
    }
}
