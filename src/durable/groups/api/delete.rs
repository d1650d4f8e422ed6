//! `DELETE /api/v1/consumer-groups/{group}[/queues/{queue}]`: deletes or resets a consumer group.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::admin::{AdminContext, AdminOp, LockScope, Rewind, Target};
use crate::queue::api::validate;
use crate::types::Command;
use queen_api::openapi::{Doc, Tag};
use queen_api::{ApiError, JsonResponse, Request};
use queen_auth::Action;
use queen_postgres::DbError;

/// Deletes the group from all queues.
pub fn delete_group(request: &Request<'_>) -> Result<Command, ApiError> {
    decode(request, None)
}

/// Deletes the group from one queue.
pub fn delete_group_from_queue(request: &Request<'_>) -> Result<Command, ApiError> {
    decode(request, Some(validate::path_name(request, "queue")?))
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct DeleteGroupParams {
    /// With `false`, resets the group to its start position instead.
    #[schemars(with = "Option<bool>")]
    delete_metadata: Option<String>,
}

fn decode(request: &Request<'_>, queue: Option<Box<str>>) -> Result<Command, ApiError> {
    Ok(Command::admin(DeleteGroup {
        group: validate::path_name(request, "group")?,
        queue,
        unregister: should_unregister(request)?,
    }))
}

fn should_unregister(request: &Request<'_>) -> Result<bool, ApiError> {
    let params: DeleteGroupParams = request.query()?;
    match params.delete_metadata.as_deref() {
        None | Some("") => Ok(true),
        Some(text) => validate::flag("deleteMetadata", Some(text.into())),
    }
}

#[derive(Debug)]
struct DeleteGroup {
    group: Box<str>,
    /// `None` means all queues.
    queue: Option<Box<str>>,
    /// If true, the next pop registers the group as new. If false, the group stays registered and
    /// its cursors return to its start position.
    unregister: bool,
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct DeleteGroupResponse<'a> {
    success: bool,
    consumer_group: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    queue_name: Option<&'a str>,
    deleted_partitions: i64,
    metadata_deleted: bool,
    /// False if the group did not exist, or was only reset.
    deleted: bool,
}

impl AdminOp for DeleteGroup {
    fn rewind(&self) -> Option<Rewind<'_>> {
        Some(Rewind { group: &self.group, queue: self.queue.as_deref(), is_seek: false })
    }

    fn scope(&self) -> LockScope {
        LockScope::Group {
            name: (*self.group).into(),
            queue: self.queue.as_deref().map(Into::into),
        }
    }

    fn permissions(&self) -> Vec<(Action, Target<'_>)> {
        vec![(Action::Manage, Target::queue_or_all(self.queue.as_deref()))]
    }

    fn run(&self, context: &mut AdminContext<'_>) -> Result<JsonResponse, DbError> {
        let tenant = context.tenant_uuid();
        let now_us = context.now_us;
        let rows = if self.unregister {
            context
                .write(include_str!("../sql/delete.sql"), &[&tenant, &self.group, &self.queue])?
        } else {
            let sql = include_str!("../sql/reset.sql");
            context.write(sql, &[&tenant, &self.group, &self.queue, &now_us])?
        };
        let cursors = rows.iter().map(|row| row.try_get::<_, i64>("cursors"));
        Ok(JsonResponse::ok(&DeleteGroupResponse {
            success: true,
            consumer_group: &self.group,
            queue_name: self.queue.as_deref(),
            deleted_partitions: cursors.sum::<Result<_, _>>()?,
            metadata_deleted: self.unregister,
            deleted: self.unregister && !rows.is_empty(),
        }))
    }
}

pub const EVERYWHERE: Doc = Doc::new(Tag::Groups, "Delete a group")
    .bounds(
        "One statement of at most 300 s over the tenant's groups and this group's cursors. \
        Only requests of that tenant wait.",
    )
    .query::<DeleteGroupParams>()
    .returns::<DeleteGroupResponse<'_>>();
pub const FROM_QUEUE: Doc = Doc::new(Tag::Groups, "Delete a group from a queue")
    .bounds(
        "One statement of at most 300 s over the group's cursors in the queue. \
        Pushes continue, and other requests to that queue wait.",
    )
    .query::<DeleteGroupParams>()
    .returns::<DeleteGroupResponse<'_>>();

#[cfg(test)]
mod tests {
    use super::*;
    use crate::queue::api::testing::{assert_rejected, with_request};

    #[test]
    fn delete_metadata_defaults_to_true() {
        let unregister = |query| with_request(query, "", should_unregister);
        for query in ["", "deleteMetadata=", "deleteMetadata=true"] {
            assert!(unregister(query).unwrap(), "{query}");
        }
        assert!(!unregister("deleteMetadata=false").unwrap());
        assert_rejected(unregister("deleteMetadata=maybe"), "deleteMetadata must be true or false");
    }
}
