//! `GET /api/v1/ephemeral/queues/{queue}/members`, and a session's `members` frame: one page of the
//! workers and subscribers of a queue.

use std::sync::Arc;

use bytes::Bytes;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::types::{
    ListMembers, Member, MemberChange, MemberId, MemberKind, MemberPage, MemberRange, QueueAddress,
};
use queen_api::Request;
use queen_api::openapi::{Doc, Tag};
use queen_ephemeral::api::pop::clamped_param;
use queen_ephemeral::api::{bad_request, queue_in_path};
use queen_types::RequestError;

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
#[serde(rename_all = "camelCase")]
struct MembersResponse<'a> {
    queue: &'a str,
    /// The calls that wait for a worker. A broadcast counts once for each busy worker.
    waiting_calls: u64,
    members: Vec<MemberView<'a>>,
    /// The `after` of the next page, or null on the last one.
    next: Option<String>,
}

#[derive(Serialize, JsonSchema)]
#[schemars(rename = "EphemeralMember")]
struct MemberView<'a> {
    /// Stays the same for as long as the member exists.
    id: String,
    kind: MemberKind,
    /// The `label` of the `serve` or `subscribe` frame, or null.
    #[schemars(with = "serde_json::Value")]
    label: Option<&'a RawValue>,
    /// The `sub` claim of the member's token, or null. Unlike the label, it is verified.
    subject: Option<&'a str>,
}

/// The payload of a message for those who watch the members.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
enum ChangeView<'a> {
    Joined(MemberView<'a>),
    Left(String),
}

impl<'a> MemberView<'a> {
    fn new(member: &'a Member) -> MemberView<'a> {
        MemberView {
            id: member.id.to_string(),
            kind: member.kind,
            label: member.label.as_deref().and_then(|label| serde_json::from_str(label).ok()),
            subject: member.subject.as_deref(),
        }
    }
}

impl<'a> MembersResponse<'a> {
    fn new(page: &'a MemberPage) -> MembersResponse<'a> {
        MembersResponse {
            queue: &page.queue,
            waiting_calls: page.waiting_calls,
            members: page.rows.iter().map(|member| MemberView::new(member)).collect(),
            next: page.next.map(|id| id.to_string()),
        }
    }
}

pub fn decode(request: &Request<'_>) -> Result<ListMembers, RequestError> {
    let queue = Arc::new(QueueAddress::new(request.tenant, queue_in_path(request)?.as_str()));
    let params: MembersParams = request.query().map_err(bad_request)?;
    let limit = clamped_param("limit", params.limit.as_deref(), 1..=LIMIT_MAX)?;
    Ok(ListMembers { queue, range: range(params.after.as_deref(), limit)? })
}

pub fn range(after: Option<&str>, limit: Option<u64>) -> Result<MemberRange, RequestError> {
    let invalid = || RequestError::bad_request("after must be the next of the previous page");
    let after = after.filter(|text| !text.is_empty());
    let after = after.map(|text| MemberId::parse(text).ok_or_else(invalid)).transpose()?;
    let limit = limit.unwrap_or(LIMIT_DEFAULT).clamp(1, LIMIT_MAX) as u32;
    Ok(MemberRange { after, limit })
}

pub(crate) fn validate_label(label: Option<&RawValue>) -> Result<Option<Box<str>>, RequestError> {
    let bytes = label.map_or(0, |label| label.get().len());
    if bytes > LABEL_BYTES_MAX {
        return Err(RequestError::bad_request(format!(
            "label has {bytes} bytes of JSON; shorten it to {LABEL_BYTES_MAX}"
        )));
    }
    Ok(label.map(|label| label.get().into()))
}

pub(crate) fn encode_page(page: &MemberPage) -> Bytes {
    serde_json::to_vec(&MembersResponse::new(page)).expect("members serialize to JSON").into()
}

pub(crate) fn encode_change(change: &MemberChange) -> Bytes {
    let view = match change {
        MemberChange::Joined(member) => ChangeView::Joined(MemberView::new(member)),
        MemberChange::Left(id) => ChangeView::Left(id.to_string()),
    };
    serde_json::to_vec(&view).expect("members serialize to JSON").into_boxed_slice().into()
}

pub const DOC: Doc = Doc::new(Tag::Ephemeral, "List the members of an ephemeral queue")
    .bounds("At most 1,000 members with labels of up to 1 KiB. A page ends at about 128 KiB.")
    .query::<MembersParams>()
    .returns::<MembersResponse<'_>>();
