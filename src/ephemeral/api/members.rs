//! `GET /api/v1/ephemeral/queues/{queue}/members`, and a session's `members` frame: one page of the
//! subscriptions of a queue.

use bytes::{BufMut, BytesMut};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::pop::clamped_param;
use super::{bad_request, queue_in_path};
use crate::types::{Command, ListMembers, MemberId, MemberKind, MemberPage, MemberRow};
use queen_api::openapi::{Doc, Tag};
use queen_api::{JsonResponse, Request};
use queen_types::{QueueName, RequestError};

const LIMIT_DEFAULT: u64 = 100;
const LIMIT_MAX: u64 = 1_000;
const LABEL_BYTES_MAX: usize = 1_024;

#[derive(Deserialize, JsonSchema)]
struct MembersParams {
    /// The `next` of the previous page.
    after: Option<String>,
    /// The largest page size. Defaults to 100.
    #[schemars(with = "Option<u32>", range(min = 1, max = 1000))]
    limit: Option<String>,
}

#[derive(Serialize, JsonSchema)]
struct MembersResponse<'a> {
    queue: &'a str,
    members: Vec<MemberView<'a>>,
    /// The `after` of the next page, or null on the last one.
    next: Option<String>,
}

#[derive(Serialize, JsonSchema)]
#[schemars(rename = "EphemeralMember")]
struct MemberView<'a> {
    /// Stays the same for as long as the subscription exists.
    id: String,
    kind: MemberKind,
    /// Null for the default group.
    group: Option<&'a str>,
    /// The `label` of the `subscribe` frame, or null.
    #[schemars(with = "serde_json::Value")]
    label: Option<&'a RawValue>,
}

impl<'a> MembersResponse<'a> {
    fn new(list: &'a ListMembers<'_>, page: &'a MemberPage) -> MembersResponse<'a> {
        let view = |row: &'a MemberRow| MemberView {
            id: row.member.id.to_string(),
            kind: row.kind,
            group: row.group.as_deref(),
            label: row.member.label.as_deref(),
        };
        MembersResponse {
            queue: list.queue.as_str(),
            members: page.rows.iter().map(view).collect(),
            next: page.next.map(|id| id.to_string()),
        }
    }
}

pub fn decode<'a>(request: &Request<'a>) -> Result<Command<'a>, RequestError> {
    let queue = queue_in_path(request)?;
    let params: MembersParams = request.query().map_err(bad_request)?;
    let limit = clamped_param("limit", params.limit.as_deref(), 1..=LIMIT_MAX)?;
    validate(queue, params.after.as_deref(), limit)
}

pub(super) fn validate<'a>(
    queue: QueueName<'a>,
    after: Option<&str>,
    limit: Option<u64>,
) -> Result<Command<'a>, RequestError> {
    let invalid = || RequestError::bad_request("after must be the next of the previous page");
    let after = after.filter(|text| !text.is_empty());
    let after = after.map(|text| MemberId::parse(text).ok_or_else(invalid)).transpose()?;
    let limit = limit.unwrap_or(LIMIT_DEFAULT).clamp(1, LIMIT_MAX) as u32;
    Ok(Command::Members(ListMembers { queue, after, limit }))
}

pub(super) fn validate_label(label: &RawValue) -> Result<Box<RawValue>, RequestError> {
    let bytes = label.get().len();
    if bytes > LABEL_BYTES_MAX {
        return Err(RequestError::bad_request(format!(
            "label has {bytes} bytes of JSON; shorten it to {LABEL_BYTES_MAX}"
        )));
    }
    Ok(label.to_owned())
}

pub(super) fn response(list: &ListMembers<'_>, page: &MemberPage) -> JsonResponse {
    JsonResponse::ok(&MembersResponse::new(list, page))
}

pub(super) fn write_body(list: &ListMembers<'_>, page: &MemberPage, out: &mut BytesMut) {
    serde_json::to_writer(out.writer(), &MembersResponse::new(list, page))
        .expect("members serialize to JSON");
}

pub const DOC: Doc = Doc::new(Tag::Ephemeral, "List the members of an ephemeral queue")
    .bounds(
        "At most 1,000 members with labels of up to 1 KiB, and fewer if \
         `QUEEN_RESPONSE_BUFFER_BYTES` has no room.",
    )
    .query::<MembersParams>()
    .returns::<MembersResponse<'_>>();
