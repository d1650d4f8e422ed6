//! `POST /api/v1/consumer-groups/{group}/queues/{queue}[/partitions/{partition}]/seek`: moves a
//! group's cursors (its position in each partition) to the end, a timestamp or an offset. Active
//! leases are revoked.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::admin::{AdminContext, AdminOp, LockScope, Rewind, Target};
use crate::queue::api::validate;
use crate::types::{Command, DueKind};
use queen_api::openapi::{Doc, Tag};
use queen_api::series::parse_time_us;
use queen_api::{ApiError, JsonResponse, Request};
use queen_auth::Action;
use queen_postgres::DbError;

/// Seeks in all partitions of the queue.
pub fn seek_queue(request: &Request<'_>) -> Result<Command, ApiError> {
    decode(request, None).map(Command::admin)
}

/// Seeks in one partition.
pub fn seek_partition(request: &Request<'_>) -> Result<Command, ApiError> {
    decode(request, Some(validate::path_name(request, "partition")?)).map(Command::admin)
}

fn decode(request: &Request<'_>, partition: Option<Box<str>>) -> Result<Seek, ApiError> {
    let group = validate::path_name(request, "group")?;
    let queue = validate::path_name(request, "queue")?;
    let body: SeekBody = validate::optional_json(request)?;
    let target = SeekTarget::new(body.to_end, body.timestamp, body.offset)?;
    Ok(Seek { group, queue, partition, target, must_exist: body.must_exist.unwrap_or(false) })
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct SeekBody {
    to_end: Option<bool>,
    timestamp: Option<String>,
    offset: Option<i64>,
    /// Responds with 404 if the group does not exist, instead of creating it.
    must_exist: Option<bool>,
}

#[derive(Debug)]
struct Seek {
    group: Box<str>,
    queue: Box<str>,
    /// `None` means all partitions.
    partition: Option<Box<str>>,
    target: SeekTarget,
    must_exist: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum SeekTarget {
    /// After the newest message.
    End,
    /// The first message accepted at or after `time_us`. The response echoes `raw`.
    Time { raw: String, time_us: i64 },
    /// Clamped to the range of retained messages.
    Offset(i64),
}

impl SeekTarget {
    pub(super) fn new(
        to_end: Option<bool>,
        timestamp: Option<String>,
        offset: Option<i64>,
    ) -> Result<SeekTarget, ApiError> {
        match (to_end.unwrap_or(false), timestamp, offset) {
            (true, None, None) => Ok(SeekTarget::End),
            (false, Some(raw), None) => {
                let time_us = parse_time_us("timestamp", &raw)?;
                Ok(SeekTarget::Time { raw, time_us })
            }
            (false, None, Some(offset @ 0..)) => Ok(SeekTarget::Offset(offset)),
            (false, None, Some(_)) => Err(ApiError::bad_request("offset must not be negative")),
            _ => Err(ApiError::bad_request(
                "exactly one of toEnd (true), timestamp and offset is required",
            )),
        }
    }
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct SeekResponse<'a> {
    success: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    code: Option<&'static str>,
    consumer_group: &'a str,
    queue_name: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    partition_name: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    updated: Option<bool>,
    seek_to_end: bool,
    target_timestamp: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    target_offset: Option<i64>,
    partitions_updated: i64,
}

impl AdminOp for Seek {
    fn rewind(&self) -> Option<Rewind<'_>> {
        Some(Rewind { group: &self.group, queue: Some(&self.queue), is_seek: true })
    }

    fn scope(&self) -> LockScope {
        LockScope::Cursors {
            queue: (*self.queue).into(),
            group: (*self.group).into(),
            partition: self.partition.as_deref().map(Into::into),
        }
    }

    fn permissions(&self) -> Vec<(Action, Target<'_>)> {
        vec![(Action::Manage, Target::Queue(&self.queue))]
    }

    fn run(&self, context: &mut AdminContext<'_>) -> Result<JsonResponse, DbError> {
        let (target_timestamp, time_us, offset) = match &self.target {
            SeekTarget::End => (None, None, None),
            SeekTarget::Time { raw, time_us } => (Some(raw.as_str()), Some(*time_us), None),
            SeekTarget::Offset(offset) => (None, None, Some(*offset)),
        };
        let new_id = context.new_id;
        let now_us = context.now_us;
        let rows = context.write(
            include_str!("../sql/seek.sql"),
            &[
                &context.tenant_uuid(),
                &self.group,
                &self.queue,
                &self.partition,
                &time_us,
                &offset,
                &new_id,
                &(DueKind::ExpiredMessages as i32),
                &now_us,
                &self.must_exist,
            ],
        )?;
        let partitions_updated: i64 = rows[0].try_get("partitions")?;
        let found = partitions_updated > 0;
        let is_refused: bool = rows[0].try_get("is_refused")?;
        let error = if is_refused {
            "the group or its queue does not exist, so nothing was changed; list the groups again"
        } else {
            "Queue not found or has no partitions"
        };
        let response = SeekResponse {
            success: found,
            error: (!found).then_some(error),
            code: (!found).then_some("not_found"),
            consumer_group: &self.group,
            queue_name: &self.queue,
            partition_name: self.partition.as_deref(),
            updated: self.partition.is_some().then_some(found),
            seek_to_end: self.target == SeekTarget::End,
            target_timestamp,
            target_offset: offset,
            partitions_updated,
        };
        Ok(JsonResponse::new(if found { 200 } else { 404 }, &response))
    }
}

pub const QUEUE: Doc = Doc::new(Tag::Groups, "Seek in a queue")
    .bounds(
        "One statement of at most 300 s that writes a cursor per partition. \
        Pushes continue, and other requests to that queue wait.",
    )
    .note("Moves the cursors, ends leases and clears failure counts. Send exactly one of `toEnd`, `timestamp` and `offset`.")
    .body::<SeekBody>()
    .returns::<SeekResponse<'_>>();
pub const PARTITION: Doc = Doc::new(Tag::Groups, "Seek in a partition")
    .bounds("Writes one cursor. A timestamp is found by binary search.")
    .body::<SeekBody>()
    .returns::<SeekResponse<'_>>();

#[cfg(test)]
mod tests {
    use super::*;
    use crate::queue::api::testing::{assert_rejected, with_request};

    fn target(partition: Option<&str>, body: &str) -> Result<SeekTarget, ApiError> {
        let partition = partition.map(Into::into);
        with_request("", body, |request| Ok(decode(request, partition)?.target))
    }

    #[test]
    fn decodes_targets() {
        let time = SeekTarget::Time { raw: "1970-01-01T00:00:01+00:00".into(), time_us: 1_000_000 };
        for (body, expected) in [
            (r#"{"toEnd":true}"#, SeekTarget::End),
            (r#"{"toEnd":true,"timestamp":null,"offset":null}"#, SeekTarget::End),
            (r#"{"offset":17}"#, SeekTarget::Offset(17)),
            (r#"{"offset":0,"toEnd":false}"#, SeekTarget::Offset(0)),
            (r#"{"timestamp":"1970-01-01T00:00:01+00:00"}"#, time),
        ] {
            assert_eq!(target(None, body).unwrap(), expected);
            assert_eq!(target(Some("p"), body).unwrap(), expected);
        }
    }

    #[test]
    fn requires_a_target() {
        for body in ["", "{}", r#"{"mustExist":true}"#] {
            assert_rejected(target(Some("p"), body), "one of toEnd");
            assert_rejected(target(None, body), "one of toEnd");
        }
    }

    #[test]
    fn rejects_malformed_seeks() {
        for (body, expected) in [
            (r#"{"position":"earliest"}"#, "unknown field"),
            (r#"{"toEnd":false}"#, "one of toEnd"),
            (r#"{"toEnd":null}"#, "one of toEnd"),
            (r#"{"toEnd":1}"#, "toEnd"),
            (r#"{"toEnd":true,"offset":1}"#, "one of toEnd"),
            (r#"{"timestamp":"1970-01-01","offset":1}"#, "one of toEnd"),
            (r#"{"timestamp":"yesterday"}"#, "ISO 8601"),
            (r#"{"timestamp":17}"#, "timestamp"),
            (r#"{"offset":-1}"#, "offset must not be negative"),
            (r#"{"offset":1.5}"#, "offset"),
            (r#"{"offset":"1"}"#, "offset"),
            (r#"{"offset":9223372036854775808}"#, "offset"),
        ] {
            assert_rejected(target(None, body), expected);
            assert_rejected(target(Some("p"), body), expected);
        }
    }
}
