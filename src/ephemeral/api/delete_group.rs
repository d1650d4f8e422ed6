//! `DELETE /api/v1/ephemeral/queues/{queue}/groups/{group}`: removes a consumer group, if present.

use schemars::JsonSchema;
use serde::Serialize;

use super::{bad_request, group_name, queue_in_path};
use crate::types::Command;
use queen_api::json::required;
use queen_api::openapi::{Doc, Tag};
use queen_api::{JsonResponse, Request};
use queen_types::RequestError;

#[derive(Serialize, JsonSchema)]
#[schemars(rename = "DeletedEphemeralGroup")]
struct DeleteGroupResponse<'a> {
    queue: &'a str,
    group: &'a str,
    deleted: bool,
}

pub fn decode<'a>(request: &Request<'a>) -> Result<Command<'a>, RequestError> {
    request.reject_query().map_err(bad_request)?;
    let queue = queue_in_path(request)?;
    let group = group_name(Some(request.param("group").map_err(bad_request)?))?;
    Ok(Command::DeleteGroup { queue, group: required(group, "group")? })
}

pub(super) fn response(queue: &str, group: &str, deleted: bool) -> JsonResponse {
    JsonResponse::ok(&DeleteGroupResponse { queue, group, deleted })
}

pub const DOC: Doc = Doc::new(Tag::Ephemeral, "Delete an ephemeral group")
    .bounds(
        "Searches at most 4,096 groups, and updates the partitions a few hundred at a time, \
         between other requests.",
    )
    .returns::<DeleteGroupResponse<'_>>();
