//! Lists and changes grants for the admin routes. A *grant* sets a tenant's access to ephemeral
//! queues, its quotas and its default queue options.

use schemars::JsonSchema;
use serde::Serialize;
use serde_json::Value;
use tokio_postgres::{Client, Error, Row};

use super::changes::grant_of;
use super::columns::tenant_of;
use queen_ephemeral::types::Grant;
use queen_types::TenantId;

#[derive(Clone, Debug)]
pub enum GrantOp {
    /// Lists up to `limit` grants in tenant order.
    List {
        after: Option<TenantId>,
        limit: usize,
    },
    /// Creates or replaces a grant. Its limits must fit in an `i64`.
    Put {
        tenant: TenantId,
        grant: Grant,
        default_options: Option<String>,
    },
    Delete(TenantId),
}

/// The result of a [`GrantOp`], serialized as the response body.
#[derive(Debug, Serialize, JsonSchema)]
#[serde(untagged)]
pub enum GrantReply {
    Page(GrantPage),
    Stored(StoredGrant),
    Deleted(DeletedGrant),
}

#[derive(Debug, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct GrantPage {
    grants: Vec<StoredGrant>,
    /// Pass as `after` to get the next page. Absent on the last page.
    #[serde(skip_serializing_if = "Option::is_none")]
    next_after: Option<String>,
}

#[derive(Debug, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct StoredGrant {
    tenant: String,
    enabled: bool,
    max_bytes: Option<u64>,
    max_queues: Option<u64>,
    max_messages_per_second: Option<u64>,
    default_options: Option<Value>,
}

#[derive(Debug, Serialize, JsonSchema)]
pub struct DeletedGrant {
    tenant: String,
    /// False if the tenant had no grant.
    deleted: bool,
}

impl GrantOp {
    /// Runs in the caller's transaction.
    pub(super) async fn run(&self, client: &Client) -> Result<GrantReply, Error> {
        match self {
            GrantOp::List { after, limit } => {
                let after = after.map(TenantId::as_uuid);
                let with_next = *limit as i64 + 1;
                let rows = client
                    .query(include_str!("sql/list_grants.sql"), &[&after, &with_next])
                    .await?;
                let page = rows.iter().take(*limit).map(StoredGrant::read);
                let grants: Vec<_> = page.collect::<Result<_, _>>()?;
                let last = grants.last().filter(|_| rows.len() > *limit);
                let next_after = last.map(|grant| grant.tenant.clone());
                Ok(GrantReply::Page(GrantPage { grants, next_after }))
            }
            GrantOp::Put { tenant, grant, default_options } => {
                let row = client
                    .query_one(
                        include_str!("sql/put_grant.sql"),
                        &[
                            &tenant.as_uuid(),
                            &grant.enabled,
                            &grant.max_bytes.map(u64::cast_signed),
                            &grant.max_queues.map(u64::cast_signed),
                            &grant.messages_per_second.map(u64::cast_signed),
                            default_options,
                        ],
                    )
                    .await?;
                StoredGrant::read(&row).map(GrantReply::Stored)
            }
            GrantOp::Delete(tenant) => {
                let rows = client
                    .execute(include_str!("sql/delete_grant.sql"), &[&tenant.as_uuid()])
                    .await?;
                Ok(GrantReply::Deleted(DeletedGrant {
                    tenant: tenant.to_string(),
                    deleted: rows > 0,
                }))
            }
        }
    }
}

impl StoredGrant {
    fn read(row: &Row) -> Result<StoredGrant, Error> {
        let grant = grant_of(row)?;
        let options: Option<&str> = row.try_get("default_options")?;
        Ok(StoredGrant {
            tenant: tenant_of(row)?.to_string(),
            enabled: grant.enabled,
            max_bytes: grant.max_bytes,
            max_queues: grant.max_queues,
            max_messages_per_second: grant.messages_per_second,
            // Options written with SQL may exceed the parser's limits, and then have no effect.
            default_options: options.and_then(|text| serde_json::from_str(text).ok()),
        })
    }
}
