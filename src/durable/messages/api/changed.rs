//! `POST /api/v1/partitions/changed`: lists recently written partitions, so that a client that reads
//! by offset knows which ones to fetch.

use std::collections::HashMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{EntryError, check_entry_count};
use crate::query::api::{AsString, MicroTimestamp, NameFilter, parse_name, parse_time_us};
use crate::query::{self, Query, QueryContext, QueryResult};
use queen_api::openapi::{Doc, Tag};
use queen_api::{ApiError, JsonResponse, Request};
use queen_types::limits::{READ_ROWS_MAX, SAFE_TIME_MS};

/// A page cursor is this prefix and a partition name. The prefix makes invalid cursors detectable.
const CURSOR_PREFIX: &str = "name:";

/// Partitions per response. Each later entry still gets one, so that its cursor advances.
const PARTITIONS_MAX: i64 = 10_000;

/// Entries per queue. With `since`, each of them can visit all partitions of the queue.
const QUEUE_ENTRIES_MAX: usize = 4;

#[derive(Deserialize, JsonSchema)]
#[schemars(rename = "ChangesBody")]
struct Body {
    entries: Option<Vec<BodyEntry>>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(expecting = "an entry object")]
#[schemars(inline)]
struct BodyEntry {
    queue: String,
    since: Option<String>,
    after: Option<String>,
    limit: Option<i64>,
}

/// A validated [`BodyEntry`].
struct Entry {
    queue: String,
    since_us: Option<i64>,
    /// The partition name in the cursor. An invalid cursor fails only this entry.
    after: Result<Option<String>, EntryError>,
    limit: i64,
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "ChangesResponse")]
struct Response<'a> {
    /// Every write with an earlier time is already visible, or will never commit. A spooled message
    /// is written when it is replayed. Clients pass it as the next `since`.
    safe_time: MicroTimestamp,
    safe_time_degraded: bool,
    entries: Vec<ChangedPage<'a>>,
}

#[derive(Serialize, JsonSchema)]
struct ChangedPage<'a> {
    queue: &'a str,
    partitions: Vec<ChangedPartition>,
    /// The cursor of the next page, if there is one.
    next: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<EntryError>,
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct ChangedPartition {
    name: String,
    id: AsString<i64>,
    last_offset: i64,
    log_start: i64,
    last_write_at: MicroTimestamp,
}

/// Returns one page of partitions, sorted by name, for each entry of the request.
pub fn partitions(request: &Request<'_>) -> Result<Box<dyn Query>, ApiError> {
    let entries = validate(request.json()?)?;
    let readable = NameFilter::contents(request);
    entries.iter().try_for_each(|entry| readable.permit(&entry.queue))?;
    Ok(query::boxed(move |context| {
        // The clock is read first: `safe_time` must not be later than any page's snapshot.
        let safe_us = context.now_us()? - SAFE_TIME_MS.cast_signed() * 1_000;
        let mut pages = Vec::new();
        let mut partitions_left = PARTITIONS_MAX;
        for entry in &entries {
            let page = load_page(context, entry, entry.limit.min(partitions_left).max(1))?;
            partitions_left -= page.partitions.len() as i64;
            pages.push(page);
        }
        Ok(JsonResponse::ok(&Response {
            safe_time: MicroTimestamp(safe_us),
            safe_time_degraded: false,
            entries: pages,
        }))
    }))
}

fn validate(body: Body) -> Result<Vec<Entry>, ApiError> {
    let sent = body.entries.unwrap_or_default();
    check_entry_count(sent.len())?;
    let mut entries = Vec::new();
    for (index, entry) in sent.into_iter().enumerate() {
        let field = |key| format!("entries[{index}].{key}");
        let cursor = entry.after.as_deref().filter(|cursor| !cursor.is_empty());
        entries.push(Entry {
            queue: parse_name(&field("queue"), &entry.queue)?,
            since_us: entry
                .since
                .map(|since| parse_time_us(&field("since"), &since))
                .transpose()?,
            after: cursor.map(parse_cursor).transpose(),
            limit: entry.limit.unwrap_or(READ_ROWS_MAX).clamp(1, READ_ROWS_MAX),
        });
    }
    check_repetitions(&entries)?;
    Ok(entries)
}

fn check_repetitions(entries: &[Entry]) -> Result<(), ApiError> {
    let mut counts = HashMap::<&str, usize>::new();
    for entry in entries {
        let count = counts.entry(&entry.queue).or_default();
        *count += 1;
        if *count > QUEUE_ENTRIES_MAX {
            return Err(ApiError::bad_request(format!(
                "entries names queue {:?} more than {QUEUE_ENTRIES_MAX} times; send one entry per \
                 queue, and page with `after`",
                entry.queue
            )));
        }
    }
    Ok(())
}

fn parse_cursor(cursor: &str) -> Result<String, EntryError> {
    cursor
        .strip_prefix(CURSOR_PREFIX)
        .and_then(|name| parse_name("after", name).ok())
        .ok_or(EntryError::BadCursor)
}

fn load_page<'a>(
    context: &mut QueryContext<'_>,
    entry: &'a Entry,
    limit: i64,
) -> QueryResult<ChangedPage<'a>> {
    let mut page = ChangedPage {
        queue: &entry.queue,
        partitions: Vec::new(),
        next: None,
        error: entry.after.as_ref().err().copied(),
    };
    let Ok(after) = &entry.after else {
        return Ok(page);
    };
    let queues = context
        .query(include_str!("../sql/queue_id.sql"), &[&context.tenant_uuid(), &entry.queue])?;
    let Some(queue) = queues.first() else {
        page.error = Some(EntryError::UnknownTopicOrPartition);
        return Ok(page);
    };
    let queue_id: i64 = queue.try_get("id")?;
    let (_, engine) = context.engine();
    if entry.since_us.is_some_and(|since_us| engine.is_unwritten_since(queue_id, since_us)) {
        return Ok(page);
    }
    let rows = context.query(
        include_str!("../sql/changed_partitions.sql"),
        &[&queue_id, after, &entry.since_us, &(limit + 1)],
    )?;
    for row in rows.iter().take(limit as usize) {
        let next_offset: Option<i64> = row.try_get("next_offset")?;
        page.partitions.push(ChangedPartition {
            name: row.try_get("name")?,
            id: AsString(row.try_get("id")?),
            last_offset: next_offset.unwrap_or(0) - 1,
            log_start: row.try_get::<_, Option<_>>("first_offset")?.unwrap_or(0),
            last_write_at: MicroTimestamp(row.try_get("written_us")?),
        });
    }
    if rows.len() > limit as usize {
        page.next = page.partitions.last().map(|last| format!("{CURSOR_PREFIX}{}", last.name));
    }
    Ok(page)
}

pub const DOC: Doc = Doc::new(Tag::Messages, "List changed partitions")
    .body::<Body>()
    .returns::<Response<'_>>()
    .bounds(
        "At most 1,024 entries, and 4 per queue. After 10,000 partitions, each further entry \
         returns one and a cursor. With `since`, an entry can visit every partition of its \
         queue, unless the queue has been idle since then; the request ends after at most 30 s.",
    );

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(body: &str) -> Option<Vec<Entry>> {
        validate(serde_json::from_str(body).ok()?).ok()
    }

    #[test]
    fn applies_defaults() {
        let entry = &parse(r#"{"entries":[{"queue":"q"}]}"#).unwrap()[0];
        assert_eq!((entry.since_us, entry.limit), (None, 1_000));
        assert_eq!(entry.after, Ok(None));
        assert!(parse("{}").unwrap().is_empty());
    }

    #[test]
    fn parses_all_fields() {
        let body = r#"{"entries":[
            {"queue":"q","since":"1970-01-01T00:00:01Z","after":"name:p","limit":0},
            {"queue":"q","after":"p","limit":5000},
            {"queue":"q","after":"","limit":5}]}"#;
        let entries = parse(body).unwrap();
        assert_eq!(entries[0].since_us, Some(1_000_000));
        assert_eq!(entries[0].after, Ok(Some("p".into())));
        assert_eq!(entries[1].after, Err(EntryError::BadCursor));
        assert_eq!(entries[2].after, Ok(None));
        assert!(entries.iter().map(|entry| entry.limit).eq([1, 1_000, 5]));
    }

    #[test]
    fn rejects_invalid_bodies() {
        for body in [
            r#"{"entries":[{"queue":"q","since":"yesterday"}]}"#,
            r#"{"entries":[{"queue":"q","since":""}]}"#,
            r#"{"entries":[{"since":null}]}"#,
            r#"{"entries":[{"queue":"q\u0000"}]}"#,
        ] {
            assert!(parse(body).is_none(), "{body}");
        }
    }
}
