//! `DELETE /api/v1/ephemeral/queue/{queue}`: removes a queue and its declaration, if they exist.

use schemars::JsonSchema;
use serde::Serialize;

use super::queue_in_path;
use crate::types::Command;
use queen_api::openapi::{Doc, Tag};
use queen_api::{JsonResponse, Request};
use queen_types::RequestError;

#[derive(Serialize, JsonSchema)]
struct DeleteResponse<'a> {
    queue: &'a str,
    deleted: bool,
    declared: bool,
}

pub fn decode<'a>(request: &Request<'a>) -> Result<Command<'a>, RequestError> {
    request.reject_query().map_err(super::bad_request)?;
    queue_in_path(request).map(Command::Delete)
}

pub(super) fn response(queue: &str, deleted: bool, declared: bool) -> JsonResponse {
    JsonResponse::ok(&DeleteResponse { queue, deleted, declared })
}

pub const DOC: Doc = Doc::new(Tag::Ephemeral, "Delete an ephemeral queue")
    .bounds("Frees the partitions a few hundred at a time, between other requests.")
    .returns::<DeleteResponse<'_>>();
