//! `GET /api/v1/consumer-groups/{group}/queues/{queue}/seek-preview`: counts the messages that a
//! seek would repeat and skip, and changes nothing.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::detail::{GroupPath, no_such_group};
use super::seek::SeekTarget;
use crate::query::api::Param;
use crate::query::{self, Query};
use queen_api::openapi::{Doc, Tag};
use queen_api::{ApiError, JsonResponse, Request};

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct PreviewParams {
    to_end: Option<bool>,
    timestamp: Option<String>,
    offset: Option<i64>,
    /// Counts only this partition.
    partition: Param,
}

#[derive(Serialize, JsonSchema)]
struct SeekPreview {
    /// Consumed or leased messages that would be delivered again.
    repeated: i64,
    /// Pending messages that the group would not receive.
    skipped: i64,
}

pub fn preview(request: &Request<'_>) -> Result<Box<dyn Query>, ApiError> {
    let path = GroupPath::parse(request)?;
    let params: PreviewParams = request.query()?;
    let partition = params.partition.name("partition")?;
    let target = SeekTarget::new(params.to_end, params.timestamp, params.offset)?;
    let (time_us, offset) = match target {
        SeekTarget::End => (None, None),
        SeekTarget::Time { time_us, .. } => (Some(time_us), None),
        SeekTarget::Offset(offset) => (None, Some(offset)),
    };
    Ok(query::boxed(move |context| {
        if !path.exists(context)? {
            return Ok(no_such_group());
        }
        let rows = context.query_statistics(
            include_str!("../sql/seek_preview.sql"),
            &[&context.tenant_uuid(), &path.group, &path.queue, &partition, &time_us, &offset],
        )?;
        Ok(JsonResponse::ok(&SeekPreview {
            repeated: rows[0].try_get("repeated")?,
            skipped: rows[0].try_get("skipped")?,
        }))
    }))
}

pub const DOC: Doc = Doc::new(Tag::Groups, "Count the messages that a seek would repeat and skip")
    .note(
        "Takes the target of a seek as a parameter. The counts can include messages that have \
         expired behind a live one, or that a conflating group would pass over.",
    )
    .query::<PreviewParams>()
    .returns::<SeekPreview>()
    .bounds("Visits each partition of the queue, for at most 15 s.");
