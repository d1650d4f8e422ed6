//! Routes that move dead letters back into a queue.
//!
//! A replay appends messages, so it is an engine command (planned in `dlq/replay.rs`) rather than an
//! admin operation.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::filter;
use crate::queue::api::{message_not_found, validate};
use crate::types::{Command, Replay, ReplayOutcome, Replayed, replay_transaction_id};
use queen_api::openapi::{Doc, Tag};
use queen_api::{ApiError, JsonResponse, Request};

/// `POST /api/v1/dlq/replay`: replays matching dead letters, up to a per-request limit.
pub fn replay_matching(request: &Request<'_>) -> Result<Command, ApiError> {
    let filter = filter::decode(request)?;
    Ok(Command::Replay(Box::new(Replay::Matching(filter))))
}

/// `POST /api/v1/messages/{partitionId}/{transactionId}/retry`: replays the newest dead letter.
pub fn retry_message(request: &Request<'_>) -> Result<Command, ApiError> {
    let address = validate::message_address(request)?;
    Ok(Command::Replay(Box::new(Replay::Newest(address))))
}

/// `POST /api/v1/dlq/{id}/replay`: the optional body overrides the destination.
pub fn replay_by_id(request: &Request<'_>) -> Result<Command, ApiError> {
    let replay = decode_by_id(&request.param("id")?, request)?;
    Ok(Command::Replay(Box::new(replay)))
}

#[derive(Default, Deserialize, JsonSchema)]
struct Destination {
    queue: Option<String>,
    partition: Option<String>,
}

fn decode_by_id(raw_id: &str, request: &Request<'_>) -> Result<Replay, ApiError> {
    let destination: Destination = validate::optional_json(request)?;
    Ok(Replay::ById {
        raw_id: raw_id.into(),
        id: validate::parse_id(raw_id),
        queue: validate::optional_name("queue", destination.queue)?,
        partition: validate::optional_name("partition", destination.partition)?,
    })
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct ReplayResponse<'a> {
    success: bool,
    result: &'static str,
    queue: &'a str,
    partition: &'a str,
    consumer_group: &'a str,
    dlq_id: String,
    original_transaction_id: &'a str,
    replayed_as: PushResult<'a>,
    dlq_row_removed: bool,
}

/// Has the shape of one element of a push response.
#[derive(Serialize, JsonSchema)]
struct PushResult<'a> {
    index: usize,
    message_id: String,
    transaction_id: Box<str>,
    #[serde(rename = "queueName")]
    queue_name: &'a str,
    status: &'static str,
    offset: i64,
}

#[derive(Serialize, JsonSchema)]
struct BulkReplayResponse {
    success: bool,
    replayed: u64,
    moved: u64,
    duplicates: u64,
    unreadable: u64,
    /// Matches that stay because their group has been deleted. Each request counts them anew, and
    /// the count is complete once `more` is false.
    orphaned: u64,
    more: bool,
}

/// Builds the response for any of the three routes.
pub(crate) fn response(outcome: &ReplayOutcome) -> JsonResponse {
    match outcome {
        ReplayOutcome::One(replayed) => single_response(replayed),
        ReplayOutcome::Bulk(totals) => JsonResponse::ok(&BulkReplayResponse {
            success: true,
            replayed: totals.moved + totals.duplicates,
            moved: totals.moved,
            duplicates: totals.duplicates,
            unreadable: totals.unreadable,
            orphaned: totals.orphaned,
            more: totals.more,
        }),
        ReplayOutcome::MessageNotFound(address) => {
            message_not_found(address, "the message is not in the DLQ")
        }
        ReplayOutcome::IdNotFound(id) => {
            let body = json!({
                "success": false, "result": "gone", "dlqId": id,
                "error": "Dead letter not found", "code": "not_found",
            });
            JsonResponse::new(404, &body)
        }
    }
}

fn single_response(replayed: &Replayed) -> JsonResponse {
    let (result, status) =
        if replayed.duplicate { ("duplicate", "duplicate") } else { ("moved", "queued") };
    JsonResponse::ok(&ReplayResponse {
        success: true,
        result,
        queue: &replayed.queue,
        partition: &replayed.partition,
        consumer_group: &replayed.group,
        dlq_id: replayed.dead_letter_id.to_string(),
        original_transaction_id: &replayed.transaction_id,
        replayed_as: PushResult {
            index: 0,
            message_id: replayed.message_id.to_string(),
            transaction_id: replay_transaction_id(replayed.dead_letter_id),
            queue_name: &replayed.queue,
            status,
            offset: replayed.offset,
        },
        dlq_row_removed: true,
    })
}

pub const MATCHING: Doc = Doc::new(Tag::DeadLetters, "Replay dead letters")
    .bounds(
        "Replays up to 1,000 dead letters and 16 MiB, or one that is larger. The filter \
         examines only the tenant's queues and dead letters, 4,096 dead letters per statement, and \
         stops when the client leaves.",
    )
    .note(
        "Handles 1,000 matches, oldest first in each queue, as far as they fit within its \
         `maxSize`. Repeat while `more` is true. If none fits, the response is 429 `queue_full`. \
         The dead letters of deleted groups stay.",
    )
    .body::<filter::FilterParams<bool>>()
    .returns::<BulkReplayResponse>();
pub const BY_ID: Doc = Doc::new(Tag::DeadLetters, "Replay a dead letter")
    .bounds("Reads and appends one message.")
    .note("If its group has been deleted, all groups receive the message.")
    .optional_body::<Destination>()
    .returns::<ReplayResponse<'_>>();
pub const MESSAGE: Doc = Doc::new(Tag::DeadLetters, "Retry a message")
    .bounds("Reads and appends one message.")
    .note("Replays its newest dead letter.")
    .returns::<ReplayResponse<'_>>();

#[cfg(test)]
mod tests {
    use super::*;
    use crate::queue::api::testing::{assert_rejected, with_request};
    use crate::types::{BulkReplay, MessageAddress};

    #[test]
    fn decodes_destination() {
        let replay = |id, body| with_request("", body, |request| decode_by_id(id, request));
        let original =
            Replay::ById { raw_id: "7".into(), id: Some(7), queue: None, partition: None };
        for body in ["", "{}", r#"{"queue":null,"partition":null}"#] {
            assert_eq!(replay("7", body).unwrap(), original, "{body}");
        }
        let redirected = Replay::ById {
            raw_id: "x".into(),
            id: None,
            queue: Some("q".into()),
            partition: Some("p".into()),
        };
        assert_eq!(replay("x", r#"{"queue":"q","partition":"p"}"#).unwrap(), redirected);
        for (body, expected) in [
            ("[]", "object"),
            (r#"{"queue":""}"#, "queue must not be empty"),
            (r#"{"partition":"\u0001"}"#, "partition must not"),
            (r#"{"queue":5}"#, "queue"),
        ] {
            assert_rejected(replay("7", body), expected);
        }
    }

    fn encoded(outcome: ReplayOutcome) -> (u16, serde_json::Value) {
        let response = response(&outcome);
        (response.status, serde_json::from_slice(&response.body).unwrap())
    }

    #[test]
    fn encodes_replays() {
        let replayed = |duplicate| {
            ReplayOutcome::One(Replayed {
                dead_letter_id: 7,
                queue: "q".into(),
                partition: "p".into(),
                group: "g".into(),
                transaction_id: "t".into(),
                message_id: uuid::Uuid::from_u128(1),
                offset: 12,
                duplicate,
            })
        };
        let mut expected = json!({
            "success": true, "result": "moved", "queue": "q", "partition": "p", "dlqId": "7",
            "consumerGroup": "g", "originalTransactionId": "t", "dlqRowRemoved": true,
            "replayedAs": {
                "index": 0, "message_id": "00000000-0000-0000-0000-000000000001",
                "transaction_id": "dlq:7", "queueName": "q", "status": "queued", "offset": 12,
            },
        });
        assert_eq!(encoded(replayed(false)), (200, expected.clone()));
        expected["result"] = json!("duplicate");
        expected["replayedAs"]["status"] = json!("duplicate");
        assert_eq!(encoded(replayed(true)), (200, expected));
        let totals =
            BulkReplay { moved: 3, duplicates: 1, unreadable: 2, orphaned: 5, more: false };
        let expected = json!({
            "success": true, "replayed": 4, "moved": 3, "duplicates": 1, "unreadable": 2,
            "orphaned": 5, "more": false,
        });
        assert_eq!(encoded(ReplayOutcome::Bulk(totals)), (200, expected));
    }

    #[test]
    fn not_found_echoes_request() {
        let (status, body) = encoded(ReplayOutcome::MessageNotFound(MessageAddress {
            raw_partition_id: "x\"y".into(),
            partition_id: None,
            transaction_id: "t".into(),
        }));
        assert_eq!((status, &body["error"]), (404, &json!("Message not found")));
        assert_eq!([&body["partitionId"], &body["transactionId"]], ["x\"y", "t"]);
        let (status, body) = encoded(ReplayOutcome::IdNotFound("seven".into()));
        assert_eq!(status, 404);
        assert_eq!([&body["result"], &body["dlqId"]], ["gone", "seven"]);
    }
}
