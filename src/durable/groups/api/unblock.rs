//! `POST /api/v1/consumer-groups/{group}/queues/{queue}/skip` and `.../retry`: frees a group from
//! the message that blocks it in one partition, only if that message still does.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::query::api::error_response;
use crate::queue::api::validate;
use crate::types::{Command, Remedy, Skipped, Unblock, UnblockOutcome};
use queen_api::openapi::{Doc, Tag};
use queen_api::{ApiError, JsonResponse, Request};

const SKIPPED: &str = "skipped by an operator";

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct SkipBody {
    partition_id: String,
    offset: i64,
    /// The lease to end. Any other keeps the rest of its batch.
    lease_id: Option<String>,
    /// Added to the error of the dead letter, such as the message's `lastError`.
    error: Option<String>,
    /// Skips a damaged message too, which cannot become a dead letter.
    discard_damaged: Option<bool>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct RetryBody {
    partition_id: String,
    offset: i64,
    /// The lease to end. Required while the message is leased.
    lease_id: Option<String>,
}

pub fn skip(request: &Request<'_>) -> Result<Command, ApiError> {
    let body: SkipBody = request.json()?;
    let error = match body.error {
        // PostgreSQL cannot store NUL in text.
        Some(error) => format!("{SKIPPED}: {}", error.replace('\0', "\u{fffd}")),
        None => SKIPPED.to_owned(),
    };
    let remedy = Remedy::Skip { error, discards_damaged: body.discard_damaged == Some(true) };
    command(request, &body.partition_id, body.offset, body.lease_id.as_deref(), remedy)
}

pub fn retry(request: &Request<'_>) -> Result<Command, ApiError> {
    let body: RetryBody = request.json()?;
    command(request, &body.partition_id, body.offset, body.lease_id.as_deref(), Remedy::Retry)
}

fn command(
    request: &Request<'_>,
    partition_id: &str,
    offset: i64,
    lease_id: Option<&str>,
    remedy: Remedy,
) -> Result<Command, ApiError> {
    let group = validate::path_name(request, "group")?;
    let queue = validate::path_name(request, "queue")?;
    let partition_id =
        partition_id.parse().map_err(|_| invalid("partitionId must be an id, not a name"))?;
    if offset < 0 {
        return Err(invalid("offset must not be negative"));
    }
    let lease_id = lease_id.map(Uuid::try_parse).transpose();
    let lease_id = lease_id.map_err(|_| invalid("leaseId must be a UUID"))?;
    Ok(Command::Unblock(Box::new(Unblock { queue, group, partition_id, offset, lease_id, remedy })))
}

fn invalid(problem: &str) -> ApiError {
    ApiError::bad_request(format!(
        "{problem}; copy it from GET /api/v1/consumer-groups/{{group}}/queues/{{queue}}/blockers"
    ))
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct UnblockResponse {
    success: bool,
    /// The later messages of the partition that a worker still holds, and may ack.
    still_leased: i64,
    /// The message was damaged, and has no dead letter.
    discarded: bool,
    /// The message had expired under its lease, so the queue's `onExpired` applied.
    expired: bool,
}

pub(crate) fn response(outcome: UnblockOutcome) -> JsonResponse {
    let (status, code, text) = match outcome {
        UnblockOutcome::Applied { still_leased, skipped } => {
            return JsonResponse::ok(&UnblockResponse {
                success: true,
                still_leased,
                discarded: skipped == Some(Skipped::Discarded),
                expired: skipped == Some(Skipped::Expired),
            });
        }
        UnblockOutcome::NotFound => (
            404,
            "not_found",
            "the queue, the group or the partition does not exist, so nothing was changed; \
             list the groups again",
        ),
        UnblockOutcome::NotBlocking => (
            409,
            "not_blocking",
            "this message no longer blocks the group, so nothing was changed; \
             inspect the group again",
        ),
        UnblockOutcome::Leased => (
            409,
            "lease_changed",
            "a worker has received the message again, so nothing was changed; \
             to interrupt that delivery too, retry with its leaseId",
        ),
        UnblockOutcome::Damaged => (
            409,
            "message_damaged",
            "the stored message is damaged and cannot become a dead letter, so nothing was \
             changed; to discard it, set discardDamaged, or pass --discard-damaged",
        ),
    };
    error_response(status, code, text)
}

pub const SKIP: Doc = Doc::new(Tag::Groups, "Move a blocking message to the dead letters")
    .bounds("Writes one cursor and one dead letter.")
    .note(
        "Responds with 409 `not_blocking`, and changes nothing, unless the group must settle this \
         message next in its partition. Ends the named lease in this partition.",
    )
    .body::<SkipBody>()
    .returns::<UnblockResponse>();
pub const RETRY: Doc = Doc::new(Tag::Groups, "Retry a blocking message now")
    .bounds("Writes one cursor.")
    .note(
        "Ends the retry delay, and the named lease in this partition. Responds with 409 \
         `not_blocking` as a skip does, or with 409 `lease_changed` if another lease is live.",
    )
    .body::<RetryBody>()
    .returns::<UnblockResponse>();
