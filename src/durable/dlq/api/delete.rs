//! Routes that permanently delete dead letters (copies of failed or expired messages).

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::filter;
use crate::admin::{AdminContext, AdminOp, LockScope, Target};
use crate::queue::api::{message_not_found, validate};
use crate::storage::{matching_dead_letters, replace_nul};
use crate::types::{Command, DeadLetterFilter, MessageAddress};
use queen_api::openapi::{Doc, Tag};
use queen_api::{ApiError, JsonResponse, Request};
use queen_auth::Action;
use queen_postgres::DbError;
use queen_types::limits::DLQ_BULK_ROWS_MAX;

/// `DELETE /api/v1/dlq`: deletes matching dead letters, up to a per-request limit.
pub fn purge(request: &Request<'_>) -> Result<Command, ApiError> {
    Ok(Command::admin(Purge(filter::decode(request)?)))
}

#[derive(Debug)]
struct Purge(DeadLetterFilter);

#[derive(Serialize, JsonSchema)]
struct PurgeResponse {
    success: bool,
    deleted: i64,
    /// The client must repeat the request to delete the remaining matches.
    more: bool,
}

impl AdminOp for Purge {
    fn scope(&self) -> LockScope {
        LockScope::DeadLetters
    }

    fn permissions(&self) -> Vec<(Action, Target<'_>)> {
        vec![(Action::Manage, Target::queue_or_all(self.0.queue.as_deref()))]
    }

    fn run(&self, context: &mut AdminContext<'_>) -> Result<JsonResponse, DbError> {
        let tenant = context.tenant_uuid();
        let ids = matching_dead_letters(context.store, tenant, &self.0, context.cancellation)?;
        let rows = context.write(include_str!("../sql/purge.sql"), &[&ids, &DLQ_BULK_ROWS_MAX])?;
        let deleted: i64 = rows[0].try_get(0)?;
        let matching = ids.len() as i64;
        Ok(JsonResponse::ok(&PurgeResponse { success: true, deleted, more: matching > deleted }))
    }
}

/// `DELETE /api/v1/messages/{partitionId}/{transactionId}`: deletes the dead letters of a message,
/// or responds with 404 if it has none. The message's partition is not modified.
pub fn delete_message(request: &Request<'_>) -> Result<Command, ApiError> {
    let DeleteMessageParams { id } = request.query()?;
    let address = validate::message_address(request)?;
    Ok(Command::admin(DeleteMessage { address, id }))
}

#[derive(Deserialize, JsonSchema)]
struct DeleteMessageParams {
    /// Deletes only this dead letter, instead of those of all groups.
    id: Option<i64>,
}

#[derive(Debug)]
struct DeleteMessage {
    address: MessageAddress,
    id: Option<i64>,
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct DeleteMessageResponse<'a> {
    success: bool,
    partition_id: &'a str,
    transaction_id: &'a str,
    message: &'static str,
}

impl AdminOp for DeleteMessage {
    fn scope(&self) -> LockScope {
        LockScope::DeadLetters
    }

    fn permissions(&self) -> Vec<(Action, Target<'_>)> {
        vec![(Action::Manage, Target::Partition(self.address.partition_id))]
    }

    fn run(&self, context: &mut AdminContext<'_>) -> Result<JsonResponse, DbError> {
        let DeleteMessage { address, id } = self;
        let deleted = context.write(
            include_str!("../sql/delete_message.sql"),
            &[
                &context.tenant_uuid(),
                &address.partition_id,
                &replace_nul(&address.transaction_id),
                id,
            ],
        )?;
        if deleted.is_empty() {
            return Ok(message_not_found(address, "the message is not in the DLQ"));
        }
        Ok(JsonResponse::ok(&DeleteMessageResponse {
            success: true,
            partition_id: &address.raw_partition_id,
            transaction_id: &address.transaction_id,
            message: "Message deleted from the DLQ",
        }))
    }
}

pub const PURGE: Doc = Doc::new(Tag::DeadLetters, "Delete dead letters")
    .bounds(
        "Deletes up to 1,000 rows. The filter examines only the tenant's queues and dead \
         letters, 4,096 dead letters per statement, and stops when the client leaves.",
    )
    .note("Handles 1,000 matches, oldest first in each queue. Repeat while `more` is true.")
    .query::<filter::FilterParams<bool>>()
    .returns::<PurgeResponse>();
pub const MESSAGE: Doc = Doc::new(Tag::DeadLetters, "Delete the dead letters of a message")
    .bounds("One index lookup, which reads no payload.")
    .query::<DeleteMessageParams>()
    .returns::<DeleteMessageResponse<'_>>();
