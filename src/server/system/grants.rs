//! Decodes requests to `/api/v1/system/grants`. A grant sets a tenant's access, quotas and default
//! options for ephemeral queues. Validation is done here because the catalog, which stores the
//! grants, cannot parse queue options.

use std::num::NonZeroUsize;

use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::Value;

use queen_api::openapi::{Doc, Tag};
use queen_api::{ApiError, Request};
use queen_catalog::{DeletedGrant, GrantOp, GrantPage, StoredGrant};
use queen_ephemeral::api::read_options;
use queen_ephemeral::types::Grant;
use queen_types::TenantId;

const PAGE_GRANTS_MAX: usize = 1_000;

#[derive(Deserialize, JsonSchema)]
pub(crate) struct GrantQuery {
    /// Lists only the tenants after this one.
    after: Option<String>,
    /// Defaults to 1,000, which is also the maximum.
    limit: Option<NonZeroUsize>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(crate) struct GrantBody {
    /// Accepted so that a grant can be written back as it was read.
    tenant: Option<String>,
    enabled: Option<bool>,
    max_bytes: Option<u64>,
    max_queues: Option<u64>,
    max_messages_per_second: Option<u64>,
    /// Options of the tenant's implicit queues, as in a configure request.
    default_options: Option<Value>,
}

pub(crate) fn list(request: &Request<'_>) -> Result<GrantOp, ApiError> {
    let GrantQuery { after, limit } = request.query()?;
    Ok(GrantOp::List {
        after: after.map(|text| read_tenant("after", &text)).transpose()?,
        limit: limit.map_or(PAGE_GRANTS_MAX, |limit| limit.get().min(PAGE_GRANTS_MAX)),
    })
}

pub(crate) fn put(request: &Request<'_>) -> Result<GrantOp, ApiError> {
    let tenant = tenant_in_path(request)?;
    let body: GrantBody = request.json()?;
    if body.tenant.is_some_and(|sent| TenantId::parse(&sent) != Some(tenant)) {
        return Err(ApiError::bad_request(
            "tenant must equal the tenant in the path, or be omitted",
        ));
    }
    let default_options = body.default_options.map(|options| options.to_string());
    if let Some(Err(err)) = default_options.as_deref().map(read_options) {
        return Err(ApiError::bad_request(format!("invalid defaultOptions: {err}")));
    }
    let grant = Grant {
        enabled: body.enabled.unwrap_or(true),
        max_bytes: check_limit("maxBytes", body.max_bytes, 0)?,
        max_queues: check_limit("maxQueues", body.max_queues, 0)?,
        messages_per_second: check_limit("maxMessagesPerSecond", body.max_messages_per_second, 1)?,
    };
    Ok(GrantOp::Put { tenant, grant, default_options })
}

pub(crate) fn delete(request: &Request<'_>) -> Result<GrantOp, ApiError> {
    tenant_in_path(request).map(GrantOp::Delete)
}

fn tenant_in_path(request: &Request<'_>) -> Result<TenantId, ApiError> {
    request.reject_query()?;
    read_tenant("tenant", &request.param("tenant")?)
}

fn read_tenant(field: &str, text: &str) -> Result<TenantId, ApiError> {
    TenantId::parse(text).ok_or_else(|| ApiError::bad_request(format!("{field} must be a UUID")))
}

fn check_limit(field: &str, limit: Option<u64>, min: u64) -> Result<Option<u64>, ApiError> {
    let max = i64::MAX.cast_unsigned();
    if limit.is_some_and(|limit| !(min..=max).contains(&limit)) {
        return Err(ApiError::bad_request(format!(
            "{field} must be between {min} and {max}, or null"
        )));
    }
    Ok(limit)
}

pub(crate) const LIST: Doc = Doc::new(Tag::Policies, "List grants")
    .bounds("1,000 grants per page.")
    .query::<GrantQuery>()
    .returns::<GrantPage>();
pub(crate) const PUT: Doc = Doc::new(Tag::Policies, "Set a grant")
    .bounds("Writes one row, then rereads the rules and rematches the tenant's ephemeral queues.")
    .body::<GrantBody>()
    .returns::<StoredGrant>();
pub(crate) const DELETE: Doc = Doc::new(Tag::Policies, "Delete a grant")
    .bounds("Deletes one row, then rereads the rules and rematches the tenant's ephemeral queues.")
    .returns::<DeletedGrant>();
