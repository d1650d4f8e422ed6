//! `POST /api/v1/fetch`: reads messages by offset, like a Kafka fetch, without a lease or a cursor.
//!
//! Byte limits count stored bytes and apply to whole segments (rows of consecutive messages). At
//! least one segment is returned, so that a client always makes progress.

use std::ops::Range;
use std::time::Duration;

use schemars::JsonSchema;
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::value::RawValue;

use super::{EntryError, check_entry_count};
use crate::messages::store::{Segment, SegmentKey, array_index, read_segments};
use crate::query::api::{MicroTimestamp, NameFilter, RawJson, parse_name};
use crate::query::{Query, QueryContext, QueryOutcome, QueryResult};
use crate::types::{DEFAULT_PARTITION, PayloadError, is_intact};
use queen_api::openapi::{Doc, Tag};
use queen_api::{ApiError, JsonResponse, Request};
use queen_types::limits::{FETCH_WAIT_MS_MAX, READ_BYTES_MAX};

const ENTRY_BYTES_DEFAULT: i64 = 1024 * 1024;
/// Segments examined per request, divided evenly among its entries.
const SEGMENTS_MAX: usize = 65_536;

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "FetchBody")]
struct Body {
    entries: Vec<BodyEntry>,
    max_wait_ms: Option<u64>,
    min_bytes: Option<u64>,
    max_bytes: Option<u64>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", expecting = "an entry object")]
#[schemars(inline)]
struct BodyEntry {
    queue: String,
    partition: Option<NameOrNumber>,
    offset: u64,
    max_bytes: Option<u64>,
}

#[derive(JsonSchema)]
#[schemars(untagged)]
enum NameOrNumber {
    Name(String),
    Number(i64),
}

/// Written by hand, because a derived untagged enum would buffer any array or object that is sent.
impl<'de> Deserialize<'de> for NameOrNumber {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let json = <&RawValue>::deserialize(deserializer)?.get();
        json.parse()
            .map(NameOrNumber::Number)
            .or_else(|_| serde_json::from_str(json).map(NameOrNumber::Name))
            .map_err(|_| D::Error::custom("expected a string, an integer or null"))
    }
}

/// A validated [`Body`].
struct Fetch {
    entries: Vec<Entry>,
    max_wait: Duration,
    /// The request stops waiting once this many payload bytes are available.
    min_bytes: u64,
    max_bytes: i64,
}

struct Entry {
    queue: String,
    partition: String,
    offset: i64,
    max_bytes: i64,
}

#[derive(Serialize, JsonSchema)]
#[schemars(rename = "FetchResponse")]
struct Response<'a> {
    entries: Vec<EntryResponse<'a>>,
}

#[derive(Default, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct EntryResponse<'a> {
    queue: &'a str,
    partition: &'a str,
    records: Vec<FetchedRecord>,
    /// The offset that the next pushed message will get.
    high_watermark: i64,
    /// The oldest retained offset.
    log_start_offset: i64,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<EntryError>,
    /// Set at the first unreadable record, after which nothing is appended.
    #[serde(skip)]
    is_closed: bool,
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct FetchedRecord {
    offset: i64,
    transaction_id: String,
    payload: RawJson,
    ts: MicroTimestamp,
}

/// An entry that has messages to read.
struct ReadableEntry {
    index: usize,
    partition_id: i64,
}

/// Returns the records of each entry in request order, waiting up to `maxWaitMs` for `minBytes`.
pub fn records(request: &Request<'_>) -> Result<Box<dyn Query>, ApiError> {
    let fetch = validate(request.json()?)?;
    let readable = NameFilter::contents(request);
    fetch.entries.iter().try_for_each(|entry| readable.permit(&entry.queue))?;
    Ok(Box::new(fetch))
}

fn validate(body: Body) -> Result<Fetch, ApiError> {
    check_entry_count(body.entries.len())?;
    let max_wait_ms = body.max_wait_ms.unwrap_or(0);
    if max_wait_ms > FETCH_WAIT_MS_MAX {
        return Err(ApiError::bad_request(format!(
            "maxWaitMs must be at most {FETCH_WAIT_MS_MAX}"
        )));
    }
    let mut entries = Vec::new();
    for (index, entry) in body.entries.into_iter().enumerate() {
        let field = |key| format!("entries[{index}].{key}");
        entries.push(Entry {
            partition: match entry.partition {
                None => DEFAULT_PARTITION.to_owned(),
                Some(NameOrNumber::Name(name)) => parse_name(&field("partition"), &name)?,
                Some(NameOrNumber::Number(number)) => number.to_string(),
            },
            offset: i64::try_from(entry.offset).map_err(|_| {
                ApiError::bad_request(format!("{} must be less than 2^63", field("offset")))
            })?,
            queue: parse_name(&field("queue"), &entry.queue)?,
            max_bytes: byte_limit(&field("maxBytes"), entry.max_bytes, ENTRY_BYTES_DEFAULT)?,
        });
    }
    Ok(Fetch {
        entries,
        max_wait: Duration::from_millis(max_wait_ms),
        min_bytes: body.min_bytes.unwrap_or(1),
        max_bytes: byte_limit("maxBytes", body.max_bytes, READ_BYTES_MAX)?,
    })
}

fn byte_limit(field: &str, bytes: Option<u64>, default: i64) -> Result<i64, ApiError> {
    match bytes {
        None => Ok(default),
        Some(0) => Err(ApiError::bad_request(format!("{field} must be at least 1"))),
        Some(bytes) => Ok(i64::try_from(bytes).unwrap_or(i64::MAX).min(READ_BYTES_MAX)),
    }
}

impl Query for Fetch {
    fn is_long_poll(&self) -> bool {
        !self.max_wait.is_zero()
    }

    fn run(&self, context: &mut QueryContext<'_>) -> QueryResult<QueryOutcome> {
        let mut entries: Vec<_> = self.entries.iter().map(EntryResponse::unknown).collect();
        let readable = self.load_offsets(context, &mut entries)?;
        if !readable.is_empty() {
            self.load_records(context, &readable, &mut entries)?;
        }
        // An empty payload counts as one byte, so that any message satisfies the default `minBytes`.
        let records = entries.iter().flat_map(|entry| &entry.records);
        let bytes: u64 = records.map(|record| record.payload.0.len().max(1) as u64).sum();
        let should_wait = bytes < self.min_bytes
            && !entries.is_empty()
            && entries.iter().all(|entry| entry.error.is_none());
        Ok(QueryOutcome {
            response: JsonResponse::ok(&Response { entries }),
            max_wait: should_wait.then_some(self.max_wait),
        })
    }
}

impl Fetch {
    /// Fills in the offset range of every partition that exists.
    fn load_offsets(
        &self,
        context: &mut QueryContext<'_>,
        responses: &mut [EntryResponse<'_>],
    ) -> QueryResult<Vec<ReadableEntry>> {
        let queues: Vec<_> = self.entries.iter().map(|entry| &entry.queue).collect();
        let partitions: Vec<_> = self.entries.iter().map(|entry| &entry.partition).collect();
        let rows = context.query(
            include_str!("../sql/partition_offsets.sql"),
            &[&context.tenant_uuid(), &queues, &partitions],
        )?;
        let mut readable = Vec::new();
        for row in &rows {
            let index = array_index(row)?;
            let first_offset: Option<i64> = row.try_get("first_offset")?;
            let next_offset: Option<i64> = row.try_get("next_offset")?;
            let stored = first_offset.unwrap_or(0)..next_offset.unwrap_or(0);
            let offset = self.entries[index].offset;
            if stored.contains(&offset) {
                readable.push(ReadableEntry { index, partition_id: row.try_get("id")? });
            }
            responses[index].set_range(stored, offset);
        }
        Ok(readable)
    }

    /// Reads segment sizes first, and then only the payloads that fit the byte limits.
    fn load_records(
        &self,
        context: &mut QueryContext<'_>,
        readable: &[ReadableEntry],
        responses: &mut [EntryResponse<'_>],
    ) -> QueryResult<()> {
        let entries = || readable.iter().map(|entry| &self.entries[entry.index]);
        let partition_ids: Vec<i64> = readable.iter().map(|entry| entry.partition_id).collect();
        let offsets: Vec<i64> = entries().map(|entry| entry.offset).collect();
        let byte_limits: Vec<i64> = entries().map(|entry| entry.max_bytes).collect();
        let segments_per_entry = (SEGMENTS_MAX / readable.len()) as i64;
        let rows = context.query(
            include_str!("../sql/segment_sizes.sql"),
            &[&partition_ids, &offsets, &byte_limits, &segments_per_entry],
        )?;
        let sizes: Vec<i64> =
            rows.iter().map(|row| row.try_get("bytes")).collect::<Result<_, _>>()?;

        let mut keys = Vec::new();
        let mut entry_indexes = Vec::new();
        for row in &rows[..segments_within(&sizes, self.max_bytes.min(context.page_bytes()))] {
            let entry = &readable[array_index(row)?];
            entry_indexes.push(entry.index);
            keys.push(SegmentKey {
                partition_id: entry.partition_id,
                base_offset: row.try_get("base_offset")?,
            });
        }
        context.release(&rows);
        drop(rows);
        for (segment, index) in read_segments(context, &keys)?.iter().zip(entry_indexes) {
            let response = &mut responses[index];
            if let Some(segment) = segment
                && !response.is_closed
                && let Err(err) = response.append(context, segment, self.entries[index].offset)
            {
                response.close(err);
            }
        }
        Ok(())
    }
}

/// Counts the leading segments that fit into `max_bytes`. The first one always counts.
fn segments_within(sizes: &[i64], max_bytes: i64) -> usize {
    let mut total = 0;
    let first_excess = sizes.iter().position(|size| {
        total += size;
        total > max_bytes
    });
    first_excess.map_or(sizes.len(), |index| index.max(1))
}

impl<'a> EntryResponse<'a> {
    /// The response for a partition that has not been found.
    fn unknown(entry: &'a Entry) -> Self {
        EntryResponse {
            queue: &entry.queue,
            partition: &entry.partition,
            error: Some(EntryError::UnknownTopicOrPartition),
            ..EntryResponse::default()
        }
    }

    fn set_range(&mut self, stored: Range<i64>, requested_offset: i64) {
        self.log_start_offset = stored.start;
        self.high_watermark = stored.end;
        let is_valid = (stored.start..=stored.end).contains(&requested_offset);
        self.error = (!is_valid).then_some(EntryError::OffsetOutOfRange);
    }

    fn append(
        &mut self,
        context: &QueryContext<'_>,
        segment: &Segment,
        from_offset: i64,
    ) -> Result<(), PayloadError> {
        if !is_intact(&segment.payload, segment.count) {
            return Err(PayloadError::Corrupt);
        }
        for message in segment.messages().filter(|message| message.offset >= from_offset) {
            let record =
                context.decrypt(segment.key.partition_id, message.offset, message.record)?;
            self.records.push(FetchedRecord {
                offset: message.offset,
                transaction_id: String::from_utf8_lossy(&record.transaction_id).into_owned(),
                payload: RawJson(record.payload),
                ts: MicroTimestamp(record.created_us),
            });
        }
        Ok(())
    }

    /// Ends the entry at an unreadable record. If records precede it, the next fetch gets the error.
    fn close(&mut self, err: PayloadError) {
        self.is_closed = true;
        self.error = self.records.is_empty().then_some(match err {
            PayloadError::WrongKey => EntryError::WrongEncryptionKey,
            PayloadError::Corrupt => EntryError::MessageDamaged,
        });
    }
}

pub const DOC: Doc = Doc::new(Tag::Messages, "Fetch messages by offset")
    .body::<Body>()
    .returns::<Response<'_>>()
    .bounds(
        "At most 1,024 entries, 65,536 segments and 8 MiB, but at least one segment. At most 64 \
         fetches wait at a time, and with tenancy at most half of them for one tenant. Others that \
         would wait get 429.",
    );

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(body: &str) -> Option<Fetch> {
        validate(serde_json::from_str(body).ok()?).ok()
    }

    #[test]
    fn applies_defaults() {
        let fetch = parse(r#"{"entries":[{"queue":"q","offset":3,"partition":null}]}"#).unwrap();
        assert_eq!((fetch.max_wait, fetch.min_bytes), (Duration::ZERO, 1));
        assert_eq!(fetch.max_bytes, READ_BYTES_MAX);
        let entry = &fetch.entries[0];
        assert_eq!((&*entry.partition, entry.offset), ("Default", 3));
        assert_eq!(entry.max_bytes, ENTRY_BYTES_DEFAULT);
    }

    #[test]
    fn parses_all_fields() {
        let body = r#"{"maxWaitMs":500,"minBytes":0,"entries":[
            {"queue":"q","partition":7,"offset":0,"maxBytes":99999999999},
            {"queue":"q","partition":"p","offset":1,"maxBytes":10}]}"#;
        let fetch = parse(body).unwrap();
        assert_eq!((fetch.max_wait.as_millis(), fetch.min_bytes), (500, 0));
        assert_eq!(fetch.entries[0].partition, "7");
        assert_eq!(fetch.entries[0].max_bytes, READ_BYTES_MAX);
        assert_eq!(fetch.entries[1].max_bytes, 10);
    }

    #[test]
    fn rejects_invalid_bodies() {
        for body in [
            "",
            "[]",
            "{}",
            r#"{"entries":1}"#,
            r#"{"entries":[1]}"#,
            r#"{"entries":[{"queue":"q"}]}"#,
            r#"{"entries":[{"queue":"q","offset":-1}]}"#,
            r#"{"entries":[{"queue":"q","offset":1.5}]}"#,
            r#"{"entries":[{"queue":"q","offset":9223372036854775808}]}"#,
            r#"{"entries":[{"queue":"","offset":0}]}"#,
            r#"{"entries":[{"queue":"q","offset":0,"partition":true}]}"#,
            r#"{"entries":[{"queue":"q","offset":0,"partition":""}]}"#,
            r#"{"entries":[],"maxWaitMs":30001}"#,
            r#"{"entries":[],"maxWaitMs":"1"}"#,
        ] {
            assert!(parse(body).is_none(), "{body}");
        }
        let too_many = vec![r#"{"queue":"q","offset":0}"#; 1_025].join(",");
        assert!(parse(&format!(r#"{{"entries":[{too_many}]}}"#)).is_none());
    }

    #[test]
    fn byte_limit_admits_at_least_one_segment() {
        for (max_bytes, expected) in [(250, 3), (249, 2), (199, 1), (0, 1)] {
            assert_eq!(segments_within(&[100, 100, 50], max_bytes), expected);
        }
        assert_eq!(segments_within(&[], 10), 0);
    }

    #[test]
    fn offset_must_be_retained_or_next() {
        let fetch = parse(r#"{"entries":[{"queue":"q","offset":0}]}"#).unwrap();
        let mut response = EntryResponse::unknown(&fetch.entries[0]);
        assert_eq!(response.error, Some(EntryError::UnknownTopicOrPartition));
        let out_of_range = Some(EntryError::OffsetOutOfRange);
        for (offset, error) in [(4, out_of_range), (5, None), (9, None), (10, out_of_range)] {
            response.set_range(5..9, offset);
            assert_eq!(response.error, error);
        }
    }
}
