//! `POST /api/v1/resources/queues/{queue}/purge`: discards a queue's messages for all groups.
//!
//! The messages are marked as expired in one statement, during which the queue only takes pushes.
//! The retention thread deletes their rows once they have left the dedup window. Until then, no route
//! returns them, and statistics count them as `purged`.

use schemars::JsonSchema;
use serde::Serialize;
use serde_json::json;

use super::validate;
use crate::admin::{AdminContext, AdminOp, LockScope, Target};
use crate::types::Command;
use queen_api::openapi::{Doc, Tag};
use queen_api::unknown::first_unknown_key;
use queen_api::{ApiError, JsonResponse, Request};
use queen_auth::Action;
use queen_postgres::DbError;

/// Rejects all parameters: a filter that is ignored would discard more than the client meant to.
pub fn purge_queue(request: &Request<'_>) -> Result<Command, ApiError> {
    request.reject_query()?;
    let queue = validate::path_name(request, "queue")?;
    if !request.body.is_empty() {
        let body: &serde_json::value::RawValue = request.json()?;
        if !body.get().starts_with('{') || first_unknown_key(body.get(), &[]).is_some() {
            return Err(ApiError::bad_request(
                "a purge applies to the whole queue and takes no fields; send no body, or use a \
                 seek to skip the messages of one group or partition",
            ));
        }
    }
    Ok(Command::admin(PurgeQueue { queue }))
}

#[derive(Debug)]
struct PurgeQueue {
    queue: Box<str>,
}

#[derive(Serialize, JsonSchema)]
struct PurgeQueueResponse {
    success: bool,
    /// Messages that at least one group had not consumed.
    purged: i64,
}

impl AdminOp for PurgeQueue {
    fn scope(&self) -> LockScope {
        LockScope::Messages((*self.queue).into())
    }

    fn permissions(&self) -> Vec<(Action, Target<'_>)> {
        vec![(Action::Manage, Target::Queue(&self.queue))]
    }

    fn run(&self, context: &mut AdminContext<'_>) -> Result<JsonResponse, DbError> {
        let now_us = context.now_us;
        let rows = context.write(
            include_str!("../sql/purge.sql"),
            &[&context.tenant_uuid(), &self.queue, &now_us],
        )?;
        let Some(row) = rows.first() else {
            let body = json!({"success": false, "error": "Queue not found", "code": "not_found"});
            return Ok(JsonResponse::new(404, &body));
        };
        Ok(JsonResponse::ok(&PurgeQueueResponse { success: true, purged: row.try_get("purged")? }))
    }
}

pub const DOC: Doc = Doc::new(Tag::Durable, "Purge a queue")
    .bounds(
        "One statement of at most 300 s that writes a row per partition and a cursor per partition \
        and group. Pushes continue, and other requests to that queue wait.",
    )
    .note(
        "Discards all messages, including consumed ones, and ends their leases. No route returns \
        them. They count as `purged` until they are deleted, which waits for the deduplication \
        window. Options, groups and dead letters are kept.",
    )
    .returns::<PurgeQueueResponse>();
