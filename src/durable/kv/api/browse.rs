//! Listings of the KV store for operators. They run on the query workers.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::request::{namespace, optional_key, page_request};
use super::response::KvEntry;
use super::schema;
use crate::kv::scan::PrefixScan;
use crate::query::api::{NameFilter, Param};
use crate::query::{self, Query};
use crate::state::api::KV;
use crate::types::KvPage;
use queen_api::openapi::{Doc, Tag};
use queen_api::{ApiError, JsonResponse, Request};
use queen_auth::{Action, Class};
use queen_types::limits::KV_READ_BYTES_MAX;

const NAMESPACES_PER_PAGE: usize = 1_000;

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct KvList<'a> {
    rows: Vec<KvEntry<'a>>,
    truncated: bool,
    next_after: Option<&'a str>,
    bytes: usize,
}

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
    request.principal.permit(Class::Kv, Action::Consume, &scan.namespace)?;
    Ok(query::boxed(move |context| {
        let now_us = context.now_us()?;
        let mut bytes_left = KV_READ_BYTES_MAX;
        let live_at_us = if include_expired { 0 } else { now_us };
        let mut page = KvPage::default();
        scan.step(&mut page, context.tenant_uuid(), live_at_us, &mut bytes_left, |sql, params| {
            context.query(sql, params)
        })?;
        let entries = page.rows.iter().map(|(key, row)| {
            let expired = include_expired.then(|| !row.is_live(now_us));
            KvEntry::new(key, row, expired)
        });
        Ok(JsonResponse::ok(&KvList {
            rows: entries.collect(),
            truncated: page.next_after.is_some(),
            next_after: page.next_after.as_deref(),
            bytes: page.rows.iter().map(|(_, row)| row.value.len()).sum(),
        }))
    }))
}

#[derive(Deserialize, JsonSchema)]
struct Params {
    after: Param,
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct KvNamespaceList<'a> {
    namespaces: &'a [KvNamespace<'a>],
    truncated: bool,
    next_after: Option<&'a str>,
}

#[derive(Serialize, JsonSchema)]
struct KvNamespace<'a> {
    namespace: &'a str,
    rows: i64,
}

/// `GET /api/v1/resources/kv/namespaces`: namespaces with their row counts, paged by `after`.
pub fn namespaces(request: &Request<'_>) -> Result<Box<dyn Query>, ApiError> {
    let after = request.query::<Params>()?.after.name("after")?.unwrap_or_default();
    let patterns = NameFilter::statistics(request, Class::Kv).patterns();
    Ok(query::boxed(move |context| {
        let limit = NAMESPACES_PER_PAGE as i64 + 1;
        let rows = context.query(
            include_str!("../sql/namespaces.sql"),
            &[&context.tenant_uuid(), &after, &limit, &patterns],
        )?;
        let mut page = Vec::new();
        for row in rows.iter().take(NAMESPACES_PER_PAGE) {
            page.push(KvNamespace { namespace: row.try_get(0)?, rows: row.try_get(1)? });
        }
        let truncated = rows.len() > page.len();
        let next_after = page.last().filter(|_| truncated).map(|last| last.namespace);
        Ok(JsonResponse::ok(&KvNamespaceList { namespaces: &page, truncated, next_after }))
    }))
}

pub const LIST: Doc = Doc::new(Tag::State, "List keys")
    .note("A truncated page can be short or empty while many expired keys await deletion.")
    .body::<schema::KvListBody>()
    .returns::<KvList<'_>>()
    .bounds("Examines at most 2,048 keys, and returns at most 1,000 of them and 4 MiB of values.");
pub const NAMESPACES: Doc = Doc::new(Tag::State, "List KV namespaces")
    .query::<Params>()
    .returns::<KvNamespaceList<'_>>()
    .bounds("Returns at most 1,000 namespaces and counts their keys, for at most 15 s.");
