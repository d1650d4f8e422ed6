//! `POST /streams/v1/claim`: leases partitions of a stream query's source queue that have no unread
//! messages, so that only one client closes their time windows.

use hashbrown::HashSet;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{id, nonempty_name};
use crate::types::{ClaimOutcome, ClaimStatus, Command, StreamClaim};
use queen_api::openapi::{Doc, Tag};
use queen_api::timestamp::Timestamp;
use queen_api::{ApiError, JsonResponse, Request};

const LEASE_DEFAULT_S: u32 = 30;
const LEASE_MAX_S: u32 = 600;

#[derive(Deserialize, JsonSchema)]
pub(crate) struct ClaimRequest {
    query_id: String,
    /// A repeated id is reported once.
    partition_ids: Vec<String>,
    /// Defaults to `streams.` followed by the query's name.
    consumer_group: Option<String>,
    /// Defaults to 30. Values over 600 are lowered to that.
    lease_seconds: Option<std::num::NonZeroU32>,
}

#[derive(Serialize, JsonSchema)]
pub(crate) struct ClaimResponse<'a> {
    success: bool,
    /// Covers all claimed partitions. Empty if there are none.
    lease_id: String,
    lease_seconds: u32,
    /// From the clock that sets `createdAt`.
    now_ms: i64,
    partitions: Vec<ClaimedPartition<'a>>,
}

#[derive(Serialize, JsonSchema)]
struct ClaimedPartition<'a> {
    partition_id: &'a str,
    partition: &'a str,
    /// `claimed`, `busy`, `backlog` or `missing`.
    status: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    lease_expires_at: Option<Timestamp>,
}

/// Decodes a claim. The partitions of an unknown query are reported as `missing`, because a 404
/// would make the SDKs stop using this route.
pub fn claim(request: &Request<'_>) -> Result<Command, ApiError> {
    let body: ClaimRequest = request.json()?;
    let partitions = body
        .partition_ids
        .into_iter()
        .map(|text| id("partition_ids", &text).map(|id| (text.into(), id)));
    let mut partitions: Vec<(_, Option<i64>)> = partitions.collect::<Result<_, _>>()?;
    let mut seen = HashSet::new();
    partitions.retain(|(_, id)| id.is_none_or(|id| seen.insert(id)));
    Ok(Command::Claim(StreamClaim {
        query_id: id("query_id", &body.query_id)?,
        partitions,
        group: nonempty_name("consumer_group", body.consumer_group)?,
        lease_s: body
            .lease_seconds
            .map_or(LEASE_DEFAULT_S, |seconds| seconds.get().min(LEASE_MAX_S)),
    }))
}

pub(crate) fn response(outcome: &ClaimOutcome) -> JsonResponse {
    let partitions = outcome.partitions.iter().map(|result| {
        let (status, until_us) = match result.status {
            ClaimStatus::Claimed { until_us } => ("claimed", Some(until_us)),
            ClaimStatus::Busy { until_us } => ("busy", Some(until_us)),
            ClaimStatus::Backlog => ("backlog", None),
            ClaimStatus::Missing => ("missing", None),
        };
        ClaimedPartition {
            partition_id: &result.partition_id,
            partition: &result.partition,
            status,
            lease_expires_at: until_us.map(Timestamp),
        }
    });
    JsonResponse::ok(&ClaimResponse {
        success: true,
        lease_id: outcome.lease_id.map(|id| id.to_string()).unwrap_or_default(),
        lease_seconds: outcome.lease_s,
        now_ms: outcome.now_us / 1_000,
        partitions: partitions.collect(),
    })
}

pub const DOC: Doc = Doc::new(Tag::Streams, "Lease idle partitions")
    .bounds("10,000 partitions; repeated ids are merged. No message is read.")
    .body::<ClaimRequest>()
    .returns::<ClaimResponse<'_>>();
