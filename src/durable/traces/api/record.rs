//! `POST /api/v1/traces`: records a *trace*, an event that a client attaches to a message, such as
//! a processing step. It runs on an engine worker, like an admin write.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::admin::{AdminContext, AdminOp, LockScope, Target};
use crate::queue::api::{message_not_found, validate};
use crate::storage::hash_of;
use crate::storage::replace_nul;
use crate::types::{Command, MessageAddress};
use queen_api::openapi::{Doc, Tag};
use queen_api::{ApiError, ErrorKind, JsonResponse, Request};
use queen_auth::Action;
use queen_postgres::DbError;
use queen_types::limits::{NAME_BYTES_MAX, TRACE_NAMES_MAX};

const DEFAULT_EVENT_TYPE: &str = "info";

/// Responds with 201, or 404 if the partition is unknown. The message itself need not exist.
pub fn record_trace(request: &Request<'_>) -> Result<Command, ApiError> {
    decode(request).map(Command::admin)
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct TraceBody<'a> {
    transaction_id: String,
    /// A number is also accepted.
    #[serde(borrow)]
    #[schemars(with = "String")]
    partition_id: &'a RawValue,
    consumer_group: Option<String>,
    trace_names: Option<Vec<String>>,
    event_type: Option<String>,
    worker_id: Option<String>,
    data: Box<RawValue>,
}

fn decode(request: &Request<'_>) -> Result<RecordTrace, ApiError> {
    let body: TraceBody<'_> = request.json()?;
    validate::check_nesting(body.data.as_ref().into(), || "data".into())?;
    let raw_partition_id = body.partition_id.get().trim_matches('"');
    if raw_partition_id.len() > NAME_BYTES_MAX {
        let text = format!("partitionId must be at most {NAME_BYTES_MAX} bytes");
        return Err(ApiError::new(ErrorKind::NameTooLong, text));
    }
    let message = MessageAddress {
        raw_partition_id: raw_partition_id.into(),
        partition_id: validate::partition_id(Some(body.partition_id), || "partitionId".into())?,
        transaction_id: validate::name(body.transaction_id.into(), || "transactionId".into())?,
    };
    Ok(RecordTrace {
        message,
        group: validate::group(body.consumer_group.map(Into::into), || "consumerGroup".into())?,
        names: unique_names(body.trace_names.unwrap_or_default())?,
        event_type: validate::optional_name("eventType", body.event_type)?
            .unwrap_or_else(|| DEFAULT_EVENT_TYPE.into()),
        worker: validate::optional_name("workerId", body.worker_id)?,
        data: body.data,
    })
}

fn unique_names(names: Vec<String>) -> Result<Vec<Box<str>>, ApiError> {
    if names.len() > TRACE_NAMES_MAX {
        return Err(ApiError::bad_request(format!(
            "traceNames has more than {TRACE_NAMES_MAX} names"
        )));
    }
    let mut unique = Vec::new();
    for (index, name) in names.into_iter().enumerate() {
        let name = validate::name(name.into(), || format!("traceNames[{index}]"))?;
        if !unique.contains(&name) {
            unique.push(name);
        }
    }
    Ok(unique)
}

#[derive(Debug)]
struct RecordTrace {
    message: MessageAddress,
    group: Box<str>,
    /// Labels by which the trace can be searched.
    names: Vec<Box<str>>,
    event_type: Box<str>,
    worker: Option<Box<str>>,
    data: Box<RawValue>,
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct RecordTraceResponse {
    success: bool,
    trace_id: String,
}

impl RecordTrace {
    /// Locates the message so that searches can show its payload. A hash collision is harmless,
    /// because searches compare the full transaction id.
    fn find_offset(&self, context: &mut AdminContext<'_>) -> Result<Option<i64>, DbError> {
        let hash = hash_of(self.message.transaction_id.as_bytes()).to_le_bytes();
        let now_us = context.now_us;
        let rows = context.read(
            include_str!("../sql/find_offset.sql"),
            &[
                &context.tenant_uuid(),
                &self.message.partition_id,
                &hash.as_slice(),
                &self.group,
                &now_us,
            ],
        )?;
        Ok(rows.first().map(|row| row.try_get(0)).transpose()?)
    }
}

impl AdminOp for RecordTrace {
    fn adds_data(&self) -> bool {
        true
    }

    fn scope(&self) -> LockScope {
        LockScope::None
    }

    fn permissions(&self) -> Vec<(Action, Target<'_>)> {
        vec![(Action::Consume, Target::Partition(self.message.partition_id))]
    }

    fn run(&self, context: &mut AdminContext<'_>) -> Result<JsonResponse, DbError> {
        let offset = self.find_offset(context)?;
        let rows = context.write(
            include_str!("../sql/insert.sql"),
            &[
                &context.tenant_uuid(),
                &self.message.partition_id,
                &replace_nul(&self.message.transaction_id),
                &offset,
                &self.group,
                &self.worker,
                &self.event_type,
                &self.data.get(),
                &self.names,
            ],
        )?;
        let Some(row) = rows.first() else {
            return Ok(message_not_found(&self.message, "unknown partition"));
        };
        let response = RecordTraceResponse {
            success: true,
            trace_id: row.try_get::<_, i64>("id")?.to_string(),
        };
        Ok(JsonResponse::new(201, &response))
    }
}

pub const DOC: Doc = Doc::new(Tag::Traces, "Record a trace")
    .bounds(
        "64 names, and data within `QUEEN_MAX_BODY_BYTES`. To show its payload later, the \
         message is looked for in the group's batch and among about the newest 32,768 of its \
         partition.",
    )
    .note("A trace is an event that a client attaches to a message.")
    .body::<TraceBody<'_>>()
    .creates::<RecordTraceResponse>();

#[cfg(test)]
mod tests {
    use super::*;
    use crate::queue::api::testing::{assert_rejected, with_request};

    #[test]
    fn decodes_full_and_minimal_traces() {
        let body = r#"{"transactionId":"t","partitionId":"17","consumerGroup":"g","workerId":"w",
                       "traceNames":["a","b","a"],"eventType":"step","data":{"n": 1}}"#;
        let trace = with_request("", body, decode).unwrap();
        assert_eq!(trace.message.partition_id, Some(17));
        assert_eq!(&*trace.message.raw_partition_id, "17");
        assert_eq!(&*trace.message.transaction_id, "t");
        assert_eq!((&*trace.group, &*trace.event_type), ("g", "step"));
        assert_eq!(trace.worker.as_deref(), Some("w"));
        assert_eq!(trace.names.join(" "), "a b");
        assert_eq!(trace.data.get(), r#"{"n": 1}"#);
        for rest in [
            "",
            r#","consumerGroup":null,"traceNames":null,"eventType":null,"workerId":null"#,
            r#","traceNames":[]"#,
        ] {
            let body = format!(r#"{{"transactionId":"t","partitionId":"x","data":null{rest}}}"#);
            let trace = with_request("", &body, decode).unwrap();
            assert_eq!((&*trace.group, &*trace.event_type), ("__QUEUE_MODE__", "info"));
            assert_eq!((trace.message.partition_id, trace.worker), (None, None));
            assert!(trace.names.is_empty());
        }
    }

    #[test]
    fn partition_id_length_is_limited() {
        for quote in ["", "\""] {
            let decode_id = |bytes| {
                let id = format!("{quote}{}{quote}", "1".repeat(bytes));
                let body = format!(r#"{{"transactionId":"t","partitionId":{id},"data":1}}"#);
                with_request("", &body, decode)
            };
            decode_id(NAME_BYTES_MAX).unwrap();
            let err = decode_id(NAME_BYTES_MAX + 1).unwrap_err();
            assert_eq!(err.kind, ErrorKind::NameTooLong);
        }
    }

    #[test]
    fn rejects_malformed_traces() {
        for (body, expected) in [
            ("", "a JSON body is required"),
            (r#"{"partitionId":"1","data":1}"#, "transactionId"),
            (r#"{"transactionId":"","partitionId":"1","data":1}"#, "transactionId"),
            (r#"{"transactionId":"t","data":1}"#, "partitionId"),
            (r#"{"transactionId":"t","partitionId":"1"}"#, "data"),
        ] {
            assert_rejected(with_request("", body, decode), expected);
        }
        let many = format!(r#"1,"traceNames":{:?}"#, ["n"; TRACE_NAMES_MAX + 1]);
        let deep = format!("{}{}", "[".repeat(121), "]".repeat(121));
        for (rest, expected) in [
            (r#"1,"traceNames":"a""#, "traceNames"),
            (r#"1,"traceNames":[1]"#, "traceNames[0]"),
            (r#"1,"traceNames":[""]"#, "traceNames[0] must not be empty"),
            (r#"1,"eventType":"""#, "eventType must not be empty"),
            (r#"1,"consumerGroup":5"#, "consumerGroup"),
            (&many, "more than"),
            (&deep, "nested deeper"),
        ] {
            let body = format!(r#"{{"transactionId":"t","partitionId":"1","data":{rest}}}"#);
            assert_rejected(with_request("", &body, decode), expected);
        }
    }
}
