//! Listings of the KV store for operators. They run on the query workers.

use schemars::JsonSchema;
use serde::Deserialize;

use super::request::{namespace, optional_key, page_request};
use super::response::put_row;
use super::schema;
use crate::kv::scan::PrefixScan;
use crate::query::api::Param;
use crate::query::{self, Query};
use crate::state::api::KV;
use crate::types::KvPage;
use queen_api::openapi::{Doc, Tag};
use queen_api::{ApiError, ObjectWriter, Request};
use queen_types::limits::KV_READ_BYTES_MAX;

const NAMESPACES_PER_PAGE: usize = 1_000;

/// `POST /api/v1/resources/kv/list`: a page of a namespace's keys, optionally filtered by prefix.
/// `includeExpired` adds the expired rows that are not yet deleted. A request examines a bounded
/// number of rows, so a truncated page can be short or empty.
pub fn list(request: &Request<'_>) -> Result<Box<dyn Query>, ApiError> {
    let body = KV.object(KV.body(request)?.get(), String::new())?;
    body.reject_unknown(&["namespace", "prefix", "after", "limit", "keysOnly", "includeExpired"])?;
    let scan = PrefixScan {
        namespace: namespace(
            &body,
            "namespace",
            body.required_text("namespace", "bad_namespace")?,
        )?,
        prefix: optional_key(&body, "prefix")?,
        page: page_request(&body)?,
    };
    let include_expired = body.flag("includeExpired")?;
    Ok(query::boxed(move |context| {
        let (now_us, mut bytes_left) = (context.now_us()?, KV_READ_BYTES_MAX);
        let live_at_us = if include_expired { 0 } else { now_us };
        let mut page = KvPage::default();
        scan.step(&mut page, context.tenant_uuid(), live_at_us, &mut bytes_left, |sql, params| {
            context.query(sql, params)
        })?;
        Ok(ObjectWriter::response(|body| {
            body.objects("rows", &page.rows, |object, (key, row)| {
                put_row(object, key, row);
                if include_expired {
                    object.field("expired", !row.is_live(now_us));
                }
            });
            body.field("truncated", page.next_after.is_some());
            body.field("nextAfter", page.next_after.as_deref());
            body.field("bytes", page.rows.iter().map(|(_, row)| row.value.len()).sum::<usize>());
        }))
    }))
}

#[derive(Deserialize, JsonSchema)]
struct Params {
    after: Param,
}

/// `GET /api/v1/resources/kv/namespaces`: namespaces with their row counts, paged by `after`.
pub fn namespaces(request: &Request<'_>) -> Result<Box<dyn Query>, ApiError> {
    let after = request.query::<Params>()?.after.name("after")?.unwrap_or_default();
    Ok(query::boxed(move |context| {
        let limit = NAMESPACES_PER_PAGE as i64 + 1;
        let rows = context.query(
            include_str!("../sql/namespaces.sql"),
            &[&context.tenant_uuid(), &after, &limit],
        )?;
        let mut page: Vec<(&str, i64)> = Vec::new();
        for row in rows.iter().take(NAMESPACES_PER_PAGE) {
            page.push((row.try_get(0)?, row.try_get(1)?));
        }
        let truncated = rows.len() > page.len();
        Ok(ObjectWriter::response(|body| {
            body.objects("namespaces", &page, |object, (name, rows)| {
                object.field("namespace", name);
                object.field("rows", rows);
            });
            body.field("truncated", truncated);
            body.field("nextAfter", page.last().filter(|_| truncated).map(|last| last.0));
        }))
    }))
}

pub const LIST: Doc = Doc::new(Tag::State, "List keys")
    .note("A truncated page can be short or empty while many expired keys await deletion.")
    .body::<schema::KvListBody>()
    .returns::<schema::KvList>();
pub const NAMESPACES: Doc = Doc::new(Tag::State, "List KV namespaces")
    .query::<Params>()
    .returns::<schema::KvNamespaceList>();
