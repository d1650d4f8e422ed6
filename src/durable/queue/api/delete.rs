//! `DELETE /api/v1/resources/queues/{queue}`: deletes a queue and all its data.
//!
//! Long polls on the queue keep waiting, because a push may create it again.

use schemars::JsonSchema;
use serde::Serialize;

use super::validate;
use crate::admin::{AdminContext, AdminOp, LockScope, Target};
use crate::types::Command;
use queen_api::openapi::{Doc, Tag};
use queen_api::{ApiError, JsonResponse, Request};
use queen_auth::Action;
use queen_postgres::DbError;

/// Responds with 200 even if the queue does not exist.
pub fn delete_queue(request: &Request<'_>) -> Result<Command, ApiError> {
    request.reject_query()?;
    let queue = validate::path_name(request, "queue")?;
    Ok(Command::admin(DeleteQueue { queue }))
}

#[derive(Debug)]
struct DeleteQueue {
    queue: Box<str>,
}

#[derive(Serialize, JsonSchema)]
struct DeleteQueueResponse<'a> {
    deleted: bool,
    existed: bool,
    queue: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    message: Option<&'static str>,
}

impl AdminOp for DeleteQueue {
    fn scope(&self) -> LockScope {
        LockScope::Queue((*self.queue).into())
    }

    fn permissions(&self) -> Vec<(Action, Target<'_>)> {
        vec![(Action::Manage, Target::Queue(&self.queue))]
    }

    fn run(&self, context: &mut AdminContext<'_>) -> Result<JsonResponse, DbError> {
        let rows = context.write(
            include_str!("../sql/delete.sql"),
            &[&context.tenant_uuid(), &self.queue, &false],
        )?;
        let existed: bool = rows[0].try_get("existed")?;
        Ok(JsonResponse::ok(&DeleteQueueResponse {
            deleted: existed,
            existed,
            queue: &self.queue,
            message: (!existed).then_some("queue does not exist"),
        }))
    }
}

pub const DOC: Doc = Doc::new(Tag::Durable, "Delete a queue")
    .bounds(
        "One statement over the queue's groups, during which only requests to that queue wait. \
        Partitions and messages are deleted in the background.",
    )
    .returns::<DeleteQueueResponse<'_>>();
