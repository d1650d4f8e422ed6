//! `DELETE /streams/v1/queries/{name}`: deletes a stream query with its state and consumer group.

use schemars::JsonSchema;
use serde::Serialize;

use crate::admin::{AdminContext, AdminOp, LockScope, Rewind, Target};
use crate::queue::api::validate;
use crate::types::{Command, STREAM_GROUP_PREFIX};
use queen_api::openapi::{Doc, Tag};
use queen_api::{ApiError, JsonResponse, Request};
use queen_auth::Action;
use queen_postgres::DbError;

/// Responds with 200 even if the query does not exist.
pub fn delete_query(request: &Request<'_>) -> Result<Command, ApiError> {
    request.reject_query()?;
    let name = validate::path_name(request, "name")?;
    let group = format!("{STREAM_GROUP_PREFIX}{name}").into();
    Ok(Command::admin(DeleteQuery { name, group }))
}

#[derive(Debug)]
struct DeleteQuery {
    name: Box<str>,
    group: Box<str>,
}

#[derive(Serialize, JsonSchema)]
struct DeletedQuery<'a> {
    success: bool,
    name: &'a str,
    /// False if the query did not exist.
    deleted: bool,
}

impl AdminOp for DeleteQuery {
    /// The source queue is not known yet, but every cycle and claim waits for the query's group.
    fn scope(&self) -> LockScope {
        LockScope::Group { name: (*self.group).into(), queue: None }
    }

    fn rewind(&self) -> Option<Rewind<'_>> {
        Some(Rewind { group: &self.group, queue: None, is_seek: false })
    }

    fn permissions(&self) -> Vec<(Action, Target<'_>)> {
        vec![
            (Action::Manage, Target::StreamSource(&self.name)),
            (Action::Manage, Target::QueuesOfGroup(&self.group)),
        ]
    }

    fn run(&self, context: &mut AdminContext<'_>) -> Result<JsonResponse, DbError> {
        let rows = context.write(
            include_str!("../sql/delete.sql"),
            &[&context.tenant_uuid(), &self.name, &self.group],
        )?;
        let deleted = rows[0].try_get("deleted")?;
        Ok(JsonResponse::ok(&DeletedQuery { success: true, name: &self.name, deleted }))
    }
}

pub const DOC: Doc = Doc::new(Tag::Streams, "Delete a stream query")
    .bounds(
        "Reads the tenant's consumer groups once. State and cursors are deleted in the \
         background, in steps of up to 1,000 rows.",
    )
    .note("Also deletes its state and the consumer group `streams.<name>`.")
    .returns::<DeletedQuery<'_>>();
