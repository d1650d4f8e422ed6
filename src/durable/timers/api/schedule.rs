//! Decodes the requests that schedule and cancel timers, and encodes their results.

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use hashbrown::HashSet;
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::value::RawValue;
use uuid::Uuid;

use super::{key_param, name, queue_param, schema, timer_key};
use crate::query::api::{AsString, MicroTimestamp};
use crate::queue::api::validate::check_nesting;
use crate::state::api::{Operation, TIMERS};
use crate::types::{
    Command, DEFAULT_PARTITION, DecompressError, PayloadFormat, Schedule, TimerAction, TimerOp,
    TimerResult,
};
use queen_api::json::describe;
use queen_api::openapi::{Batch, Doc, Tag};
use queen_api::raw_json::JsonPayload;
use queen_api::ttl::TTL;
use queen_api::{ApiError, JsonResponse, Request, query_values};
use queen_auth::Access;

const OPS_MAX: usize = 256;
/// The compressed payloads of a request may expand to this size, or to the limit for one payload if
/// larger. Due timers are decompressed on the engine thread and written in one commit.
const EXPANDED_BYTES_MAX: usize = 4 << 20;
const FIELDS: &[&str] = &[
    "op",
    "queue",
    "timerKey",
    "partition",
    "delayMs",
    "ttlMs",
    "txn",
    "payload",
    "payloadZstd",
    "encrypted",
];
/// Fields that a client must not send. Names that start with an underscore are also rejected.
const RESERVED_FIELDS: [&str; 15] = [
    "producerSub",
    "producer_sub",
    "messageId",
    "message_id",
    "tenant",
    "tenantId",
    "tenant_id",
    "deliverAt",
    "deliver_at",
    "delaySeconds",
    "delay_seconds",
    "attempts",
    "claimToken",
    "claim_token",
    "claimedUntil",
];

/// `POST /api/v1/timers`. Cancellations need read-write access.
pub fn batch(request: &Request<'_>) -> Result<Command, ApiError> {
    let operations = TIMERS.batch(request, OPS_MAX)?;
    let ops = decode_all(&operations, request)?;
    Ok(Command::Timers { ops, is_single: false })
}

/// `DELETE /api/v1/timers/{queue}/{timerKey}`.
pub fn cancel(request: &Request<'_>) -> Result<Command, ApiError> {
    let [txn] = query_values(request.raw_query, ["txn"])
        .map_err(|message| TIMERS.invalid("bad_request", message))?;
    let op = TimerOp {
        queue: queue_param(request)?,
        key: key_param(request)?,
        action: TimerAction::Cancel { transaction_id: txn.map(Into::into) },
    };
    Ok(Command::Timers { ops: vec![op], is_single: true })
}

/// Decodes the `timers` array of a transaction.
pub(crate) fn in_transaction(
    array: &RawValue,
    request: &Request<'_>,
) -> Result<Vec<TimerOp>, ApiError> {
    let operations = TIMERS.operations(array, "timers", OPS_MAX)?;
    decode_all(&operations, request)
}

fn decode_all(
    operations: &[Operation<'_>],
    request: &Request<'_>,
) -> Result<Vec<TimerOp>, ApiError> {
    let bytes_max = EXPANDED_BYTES_MAX.max(request.timer_limits.payload_bytes as usize);
    let mut keys = HashSet::new();
    let mut bytes = 0;
    let ops = operations.iter().map(|operation| {
        let op = decode(operation, request)?;
        if !keys.insert((op.queue.clone(), op.key.clone())) {
            return Err(operation.invalid(
                "timerKey",
                "duplicate_in_call",
                "is used twice; send one operation per timer",
            ));
        }
        let compressed = op.schedule().filter(|schedule| schedule.format.zstd);
        bytes += compressed.map_or(0, |schedule| schedule.format.bytes as usize);
        if bytes > bytes_max {
            return Err(TIMERS.too_large(
                "payload_too_large",
                "all decompressed payloads together",
                bytes_max,
            ));
        }
        Ok(op)
    });
    ops.collect()
}

fn decode(op: &Operation<'_>, request: &Request<'_>) -> Result<TimerOp, ApiError> {
    let verb = op.required_text("op", "bad_op")?;
    if !matches!(&*verb, "schedule" | "reschedule" | "cancel") {
        return Err(op.invalid("op", "bad_op", "must be schedule, reschedule or cancel"));
    }
    op.reject_fields("server_owned_field", |field| {
        field.starts_with('_') || RESERVED_FIELDS.contains(&field)
    })?;
    op.reject_unknown(FIELDS)?;
    let queue = name(op.required_text("queue", "queue_required")?, op.path("queue"))?.into();
    let key = timer_key(op.required_text("timerKey", "key_required")?, &op.path("timerKey"))?;
    let action = if verb == "cancel" {
        request.principal.require(Access::ReadWrite)?;
        TimerAction::Cancel { transaction_id: op.text("txn", "bad_txn")?.map(Into::into) }
    } else {
        TimerAction::Schedule(decode_schedule(op, request)?)
    };
    Ok(TimerOp { queue, key, action })
}

fn decode_schedule(op: &Operation<'_>, request: &Request<'_>) -> Result<Schedule, ApiError> {
    let delay_ms =
        op.convert("delayMs", "delay_required", "a number", |json| json.parse::<f64>().ok())?;
    let delay_ms =
        delay_ms.ok_or_else(|| op.invalid("delayMs", "delay_required", "is required"))?;
    let horizon_ms = f64::from(request.timer_limits.horizon_s) * 1_000.0;
    if delay_ms > horizon_ms {
        let field = op.path("delayMs");
        let message = format!("{field} must be at most {horizon_ms} (QUEEN_TIMERS_MAX_HORIZON_S)");
        return Err(TIMERS.error(403, "timer_horizon_exceeded", "horizon", message));
    }
    // The same rule as for a push. A message with a longer id could never be acked.
    let transaction_id = name(op.required_text("txn", "txn_required")?, op.path("txn"))?;
    let partition = op.text("partition", "bad_name")?.unwrap_or_else(|| DEFAULT_PARTITION.into());
    let (payload, format) = decode_payload(op, request.timer_limits.payload_bytes as usize)?;
    Ok(Schedule {
        partition: name(partition, op.path("partition"))?,
        delay_us: (delay_ms * 1_000.0).round() as i64,
        ttl_ms: TTL.read_one(&op.path("ttlMs"), op.raw("ttlMs"), 1)?,
        transaction_id: transaction_id.into(),
        payload,
        format,
        producer: request.principal.subject().cloned(),
    })
}

/// Checks that the payload will make a valid message, so that the client learns of a mistake now.
fn decode_payload(
    op: &Operation<'_>,
    bytes_max: usize,
) -> Result<(Bytes, PayloadFormat), ApiError> {
    let invalid = |reason, problem| op.invalid("payload", reason, problem);
    let too_large = || TIMERS.too_large("payload_too_large", &op.path("payload"), bytes_max);
    let text = op
        .text("payload", "payload_required")?
        .ok_or_else(|| invalid("payload_required", "is required"))?;
    if text.len() > bytes_max.div_ceil(3) * 4 {
        return Err(too_large());
    }
    let payload: Bytes = BASE64_STANDARD
        .decode(text)
        .map_err(|_| invalid("payload_not_base64", "must be standard base64 with padding"))?
        .into();
    let format = PayloadFormat {
        zstd: op.flag("payloadZstd")?,
        client_encrypted: op.flag("encrypted")?,
        bytes: 0,
    };
    let too_many_blocks = || {
        let field = op.path("payload");
        let message = format!(
            "{field} has too many zstd blocks; compress at most {bytes_max} bytes, without flushing"
        );
        TIMERS.error(413, "payload_too_large", "payload_too_large", message)
    };
    // The size of the content is not known yet, so the blocks are counted again below.
    if format.has_excess_blocks(&payload, bytes_max) {
        return Err(too_many_blocks());
    }
    let message = format.decode(&payload, bytes_max).map_err(|err| match err {
        DecompressError::Invalid => {
            invalid("payload_not_zstd", "must be one zstd frame if payloadZstd is set")
        }
        DecompressError::TooLarge => too_large(),
    })?;
    let bytes = payload.len().max(message.len());
    if bytes > bytes_max {
        return Err(too_large());
    }
    if format.has_excess_blocks(&payload, message.len()) {
        return Err(too_many_blocks());
    }
    let json = JsonPayload::parse(&message).map_err(|error| {
        let problem = format!("must decode to JSON text: {}", describe(&error));
        op.invalid("payload", "payload_not_json", &problem)
    })?;
    check_nesting(json, || op.path("payload"))
        .map_err(|err| TIMERS.invalid("payload_not_json", err.message))?;
    Ok((payload, PayloadFormat { bytes: bytes as i32, ..format }))
}

/// The DELETE route returns its result without the `results` array.
pub(crate) fn response(results: &[TimerResult], is_single: bool) -> JsonResponse {
    if is_single {
        return JsonResponse::ok(&TimerResultView::new(&results[0]));
    }
    JsonResponse::ok(&TimerResults { results: results.iter().map(TimerResultView::new).collect() })
}

#[derive(Serialize, JsonSchema)]
struct TimerResults<'a> {
    results: Vec<TimerResultView<'a>>,
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "TimerResult")]
pub(crate) struct TimerResultView<'a> {
    ok: bool,
    status: TimerStatus,
    queue: &'a str,
    timer_key: &'a str,
    txn: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    message_id: Option<AsString<Uuid>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    deliver_at: Option<MicroTimestamp>,
}

#[derive(PartialEq, Serialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(inline)]
enum TimerStatus {
    Scheduled,
    Rescheduled,
    Cancelled,
    Absent,
}

impl<'a> TimerResultView<'a> {
    pub(crate) fn new(result: &'a TimerResult) -> Self {
        let status = match (result.scheduled, result.was_pending) {
            (Some(_), false) => TimerStatus::Scheduled,
            (Some(_), true) => TimerStatus::Rescheduled,
            (None, true) => TimerStatus::Cancelled,
            (None, false) => TimerStatus::Absent,
        };
        TimerResultView {
            ok: status != TimerStatus::Absent,
            status,
            queue: &result.queue,
            timer_key: &result.key,
            txn: result.transaction_id.as_deref(),
            message_id: result.scheduled.map(|(message_id, _)| AsString(message_id)),
            deliver_at: result.scheduled.map(|(_, deliver_us)| MicroTimestamp(deliver_us)),
        }
    }
}

pub const BATCH: Doc = Doc::new(Tag::State, "Run timer operations")
    .bounds(
        "256 different timers of up to `QUEEN_TIMERS_MAX_PAYLOAD_BYTES` each. Compressed \
         payloads may expand to that size or 4 MiB in total, and each may have 4 blocks plus \
         one per 4 KiB.",
    )
    .note("Cancellations need read-write access.")
    .body::<Batch<schema::TimerOperation>>()
    .returns::<TimerResults<'_>>();
pub const CANCEL: Doc = Doc::new(Tag::State, "Cancel a timer")
    .bounds("One row, whose payload is not read.")
    .query::<schema::CancelParams>()
    .returns::<TimerResultView<'_>>();
