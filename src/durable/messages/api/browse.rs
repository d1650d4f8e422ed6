//! Routes that list durable messages and show a single message. Messages are read from *segments*:
//! rows that each contain consecutive messages of one partition.
//!
//! Messages have no stored status. It is derived from the cursors of the queue's consumer groups,
//! the partition's expired offsets and the dead-letter table. A cursor does not record why it
//! passed a message, so it is only called settled, whether it succeeded, failed or was skipped.
//! A purge moves every cursor, so these routes treat the messages before it as deleted.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::messages::store::{LocatedMessage, Segment, SegmentKey, find_message, read_segments};
use crate::query::api::{AsString, ID_DENIED, NameFilter, Param, RawJson, error_response};
use crate::query::{self, Query, QueryContext, QueryError, QueryResult, queue_options};
use crate::queue::api::OptionsView;
use crate::storage::{ExpiredOffsets, Params as SqlParams, Reservations, hash_of};
use crate::types::{PayloadError, QUEUE_MODE_GROUP, QueueOptions};
use queen_api::openapi::{Doc, Tag};
use queen_api::timestamp::Timestamp;
use queen_api::{ApiError, JsonResponse, Request};
use queen_types::limits::MESSAGES_SCAN_MAX;

const LIMIT_DEFAULT: i64 = 200;
/// Without `from`, a listing covers the last hour.
const RANGE_DEFAULT_US: i64 = 3_600_000_000;
/// Pairs of a scanned message and a consumer group whose status a listing may compute.
const STATUSES_MAX: usize = 4_000_000;

struct MessageFilter {
    queue: Option<String>,
    partition: Option<String>,
    namespace: Option<String>,
    task: Option<String>,
    status: Option<MessageStatus>,
    from_us: Option<i64>,
    to_us: Option<i64>,
    limit: i64,
    offset: i64,
    /// `LIKE` patterns for the queues that the request may read.
    patterns: Option<Vec<String>>,
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct MessageList<'a> {
    messages: Vec<MessageView<'a>>,
    mode: ConsumptionMode,
    /// The number of messages on this page.
    total: usize,
    /// The `offset` of the next page, if there is one.
    next_offset: Option<i64>,
}

/// The location of a message whose payload has not been read yet.
struct Position {
    segment: SegmentKey,
    segment_bytes: i64,
    offset: i64,
}

/// `GET /api/v1/messages`: messages created from `from` until just before `to`, newest first.
///
/// At most [`MESSAGES_SCAN_MAX`] messages are scanned, so a `status` filter can miss older matches.
/// A page ends early once it reaches the page size.
pub fn list(request: &Request<'_>) -> Result<Box<dyn Query>, ApiError> {
    let filter = MessageFilter::parse(request)?;
    Ok(query::boxed(move |context| {
        let from_us = match filter.from_us {
            Some(from_us) => from_us,
            None => context.now_us()? - RANGE_DEFAULT_US,
        };
        let mut scanned = filter.scan(context, from_us)?;
        let ids: BTreeSet<i64> =
            scanned.iter().map(|message| message.segment.partition_id).collect();
        let ids = Vec::from_iter(ids);
        let mut partitions = load_partitions(context, &ids)?;
        // A purge can commit between the two statements.
        scanned.retain(|message| {
            let partition = partitions.get(&message.segment.partition_id);
            partition.is_some_and(|partition| message.offset >= partition.purged_before)
        });
        let dead_letters = load_offsets(context, &scanned, &mut partitions)?;

        let partition_of = |message: &Position| partitions.get(&message.segment.partition_id);
        let groups = scanned.iter().filter_map(partition_of).map(|found| found.cursors.len());
        if groups.sum::<usize>() > STATUSES_MAX {
            return Err(QueryError::TooLarge);
        }

        let is_dead_letter =
            |segment: SegmentKey, offset| dead_letters.contains(&(segment.partition_id, offset));
        let has_status = |position: &&Position| {
            let &&Position { segment, offset, .. } = position;
            partitions.get(&segment.partition_id).is_some_and(|partition| {
                filter.status.is_none_or(|status| {
                    let groups = partition.progress(offset);
                    status == partition.status(offset, &groups, is_dead_letter(segment, offset))
                })
            })
        };
        let matching = scanned.iter().filter(has_status);
        let remaining = Vec::from_iter(matching.skip(filter.offset as usize));
        let page =
            &remaining[..page_len(&remaining, context.page_bytes()).min(filter.limit as usize)];

        let messages: Vec<_> = read_messages(context, page)?
            .into_iter()
            // A segment replayed from the disk spool may begin before `from_us`.
            .filter(|message| message.record.created_us >= from_us)
            .map(|message| {
                let partition = &partitions[&message.segment.partition_id];
                let is_dead_letter = is_dead_letter(message.segment, message.offset);
                MessageView::new(context, message, partition, is_dead_letter)
            })
            .collect();
        let cursors = partitions.values().flat_map(|partition| &partition.cursors);
        Ok(JsonResponse::ok(&MessageList {
            total: messages.len(),
            next_offset: (page.len() < remaining.len()).then(|| filter.offset + page.len() as i64),
            messages,
            mode: ConsumptionMode::from_cursors(cursors),
        }))
    }))
}

/// Returns the partition id and offset of each scanned message that has a dead letter, and adds those
/// that are reserved to `partitions`.
fn load_offsets(
    context: &mut QueryContext<'_>,
    scanned: &[Position],
    partitions: &mut BTreeMap<i64, PartitionInfo>,
) -> QueryResult<BTreeSet<(i64, i64)>> {
    let mut ranges = BTreeMap::new();
    for &Position { segment, offset, .. } in scanned {
        let (first, last) = ranges.entry(segment.partition_id).or_insert((offset, offset));
        *first = offset.min(*first);
        *last = offset.max(*last);
    }
    let ids: Vec<i64> = ranges.keys().copied().collect();
    let (first_offsets, last_offsets): (Vec<i64>, Vec<i64>) = ranges.into_values().unzip();
    let params: SqlParams<'_> = &[&ids, &first_offsets, &last_offsets];
    for row in context.query(include_str!("../sql/reservations.sql"), params)? {
        if let Some(partition) = partitions.get_mut(&row.try_get("partition_id")?) {
            let range = row.try_get("start_offset")?..row.try_get("end_offset")?;
            partition.reservations.push(range, row.try_get("group_name")?);
        }
    }
    let sql = include_str!("../sql/dead_letter_offsets.sql");
    let mut offsets = BTreeSet::new();
    for row in context.query(sql, params)? {
        offsets.insert((row.try_get("partition_id")?, row.try_get("message_offset")?));
    }
    Ok(offsets)
}

/// Counts the leading messages, up to the end of the segment that reaches `page_bytes`.
fn page_len(positions: &[&Position], page_bytes: i64) -> usize {
    let mut bytes = 0;
    let fits = |run: &&[&Position]| {
        let preceding_bytes = bytes;
        bytes += run[0].segment_bytes;
        preceding_bytes < page_bytes
    };
    let runs = positions.chunk_by(|a, b| a.segment == b.segment);
    runs.take_while(fits).map(<[_]>::len).sum()
}

/// Reads the messages at `positions`, omitting those that have been deleted since the scan.
fn read_messages(
    context: &mut QueryContext<'_>,
    positions: &[&Position],
) -> QueryResult<Vec<LocatedMessage>> {
    let mut keys = Vec::from_iter(positions.iter().map(|position| position.segment));
    keys.dedup();
    let mut stored: BTreeMap<_, _> = read_segments(context, &keys)?
        .iter()
        .flatten()
        .flat_map(Segment::messages)
        .map(|message| ((message.segment.partition_id, message.offset), message))
        .collect();
    let take =
        |position: &&Position| stored.remove(&(position.segment.partition_id, position.offset));
    Ok(positions.iter().filter_map(take).collect())
}

#[derive(Deserialize, JsonSchema)]
struct Params {
    queue: Param,
    partition: Param,
    namespace: Param,
    /// An alias of `namespace`.
    ns: Param,
    task: Param,
    /// `pending`, `processing`, `settled`, `expired` or `dead_letter`.
    status: Param,
    /// The earliest time, in ISO 8601. Defaults to an hour ago.
    from: Param,
    /// The exclusive end of the time range.
    to: Param,
    /// The page size. Defaults to 200.
    #[schemars(with = "Option<u32>", range(min = 1))]
    limit: Param,
    /// Rows to skip.
    #[schemars(with = "Option<u32>")]
    offset: Param,
}

impl MessageFilter {
    fn parse(request: &Request<'_>) -> Result<MessageFilter, ApiError> {
        let params: Params = request.query()?;
        let queue = params.queue.name("queue")?;
        let filter = MessageFilter {
            patterns: NameFilter::contents(request).for_listing(queue.as_deref())?,
            queue,
            partition: params.partition.name("partition")?,
            namespace: match params.namespace.name("namespace")? {
                None => params.ns.name("ns")?,
                namespace => namespace,
            },
            task: params.task.name("task")?,
            status: MessageStatus::parse_filter(params.status.text())?,
            from_us: params.from.time_us("from")?,
            to_us: params.to.time_us("to")?,
            limit: params.limit.limit(LIMIT_DEFAULT)?,
            offset: params.offset.offset()?,
        };
        if filter.limit + filter.offset > MESSAGES_SCAN_MAX {
            return Err(ApiError::bad_request(format!(
                "limit + offset must not exceed {MESSAGES_SCAN_MAX}; use `to` to list older messages"
            )));
        }
        Ok(filter)
    }

    /// Returns the newest messages that match every filter except `status`, ordered by the time of
    /// their segment, then by partition and offset.
    fn scan(&self, context: &mut QueryContext<'_>, from_us: i64) -> QueryResult<Vec<Position>> {
        let count = match self.status {
            Some(_) => MESSAGES_SCAN_MAX,
            // One more shows whether there is a next page.
            None => MESSAGES_SCAN_MAX.min(self.limit + self.offset + 1),
        };
        let rows = context.query(
            include_str!("../sql/newest_segments.sql"),
            &[
                &context.tenant_uuid(),
                &self.queue,
                &self.partition,
                &self.namespace,
                &self.task,
                &from_us,
                &self.to_us,
                &count,
                &self.patterns,
            ],
        )?;
        let mut positions = Vec::new();
        for row in &rows {
            let segment = SegmentKey {
                partition_id: row.try_get("partition_id")?,
                base_offset: row.try_get("base_offset")?,
            };
            let segment_bytes = row.try_get("bytes")?;
            let offsets =
                segment.base_offset..segment.base_offset + row.try_get::<_, i64>("count")?;
            positions.extend(offsets.rev().map(|offset| Position {
                segment,
                segment_bytes,
                offset,
            }));
        }
        positions.truncate(count as usize);
        Ok(positions)
    }
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct MessageDetail<'a> {
    #[serde(flatten)]
    message: &'a MessageView<'a>,
    offset: i64,
    retry_count: i32,
    queue_config: OptionsView,
    consumer_groups: &'a [GroupProgress<'a>],
    /// The group that dead-lettered the message, else one that leases it, else the first by name.
    group: Option<&'a str>,
    consumed: bool,
    is_encrypted: bool,
    error_message: Option<&'a str>,
    mode: ConsumptionMode,
}

struct DeadLetter {
    group: String,
    error: String,
    retries: i32,
    /// A copy of the message, which outlives the original segment. Empty unless it was requested.
    segment: Segment,
}

/// `GET /api/v1/messages/{partitionId}/{transactionId}`: the newest message with that id.
///
/// Responds with 404 if it is purged or not stored, unless it has a dead letter, and with 500 if its
/// payload is unreadable.
pub fn get(request: &Request<'_>) -> Result<Box<dyn Query>, ApiError> {
    let partition_id: Option<i64> = request.param("partitionId")?.parse().ok();
    let transaction_id = request.param("transactionId")?.to_string();
    let readable = NameFilter::contents(request);
    Ok(query::boxed(move |context| load_detail(context, &readable, partition_id, &transaction_id)))
}

fn load_detail(
    context: &mut QueryContext<'_>,
    readable: &NameFilter,
    partition_id: Option<i64>,
    transaction_id: &str,
) -> QueryResult {
    let not_found = || Ok(error_response(404, "not_found", "Message not found"));
    // PostgreSQL rejects text parameters that contain NUL.
    let Some(partition_id) = partition_id.filter(|_| !transaction_id.contains('\0')) else {
        return not_found();
    };
    // This is also the tenant check for the statements below.
    let Some(mut partition) = load_partitions(context, &[partition_id])?.remove(&partition_id)
    else {
        return not_found();
    };
    if !readable.allows(&partition.queue) {
        return Ok(error_response(403, "scope_denied", ID_DENIED));
    }
    let stored = find_message(context, partition_id, transaction_id)?
        .filter(|message| message.offset >= partition.purged_before);
    let dead_letter = find_dead_letter(context, partition_id, transaction_id, stored.is_none())?;
    let Some(message) = stored.or_else(|| dead_letter.as_ref()?.segment.messages().next()) else {
        return not_found();
    };
    let offset = message.offset;
    if let Some(recipient) = message.record.recipient() {
        partition.reservations.push(offset..offset + 1, &String::from_utf8_lossy(recipient));
    }
    let is_encrypted = message.record.encrypted;
    // The dead letter may belong to an earlier message with the same transaction id.
    let dead_letter = dead_letter.as_ref().filter(|dead| dead.segment.key.base_offset == offset);

    let view = MessageView::new(context, message, &partition, dead_letter.is_some());
    if let Some(err) = view.payload_error {
        let text = format!("the message {}", err.text());
        return Ok(error_response(500, err.code(), &text));
    }
    let groups = &partition.progress(offset);
    let leasing = groups.iter().find(|group| group.lease_expires_at.is_some());
    let retries = groups.iter().map(|group| group.retry_count).max();
    Ok(JsonResponse::ok(&MessageDetail {
        message: &view,
        offset,
        retry_count: dead_letter.map_or(retries.unwrap_or(0), |dead| dead.retries),
        queue_config: OptionsView::from(&partition.options),
        consumer_groups: groups,
        group: match dead_letter {
            Some(dead) => Some(&dead.group),
            None => leasing.or(groups.first()).map(|group| group.name),
        },
        consumed: is_consumed(groups),
        is_encrypted,
        error_message: dead_letter.map(|dead| dead.error.as_str()),
        mode: ConsumptionMode::from_cursors(partition.cursors.iter()),
    }))
}

fn find_dead_letter(
    context: &mut QueryContext<'_>,
    partition_id: i64,
    transaction_id: &str,
    with_record: bool,
) -> QueryResult<Option<DeadLetter>> {
    let sql = include_str!("../sql/find_dead_letter.sql");
    let Some(row) = context.query(sql, &[&partition_id, &transaction_id, &with_record])?.pop()
    else {
        return Ok(None);
    };
    Ok(Some(DeadLetter {
        group: row.try_get("group_name")?,
        error: row.try_get("error")?,
        retries: row.try_get("retries")?,
        segment: Segment {
            key: SegmentKey { partition_id, base_offset: row.try_get("message_offset")? },
            count: 1,
            payload: Bytes::copy_from_slice(row.try_get("record")?),
        },
    }))
}

/// A partition with its queue's metadata and one cursor per consumer group.
struct PartitionInfo {
    name: String,
    queue: String,
    namespace: String,
    task: String,
    options: QueueOptions,
    /// The database time, against which leases expire.
    now_us: i64,
    cursors: Vec<GroupCursor>,
    expired: Box<ExpiredOffsets>,
    /// A purge has discarded the messages before this offset.
    purged_before: i64,
    /// Only for the messages of the request.
    reservations: Reservations,
}

impl PartitionInfo {
    /// Has an entry for each group that receives the message. None receives a purged one.
    fn progress(&self, offset: i64) -> Vec<GroupProgress<'_>> {
        if offset < self.purged_before {
            return Vec::new();
        }
        let recipient = self.reservations.within(offset..offset + 1).next().map(|(_, name)| name);
        let cursors =
            self.cursors.iter().filter(|it| recipient.is_none_or(|name| name == it.group));
        cursors.map(|cursor| cursor.progress(offset, &self.expired, self.now_us)).collect()
    }

    /// Combines the `groups` that [`Self::progress`] returned for `offset`.
    fn status(
        &self,
        offset: i64,
        groups: &[GroupProgress<'_>],
        is_dead_letter: bool,
    ) -> MessageStatus {
        if is_dead_letter {
            MessageStatus::DeadLetter
        } else if groups.iter().any(|group| group.status == MessageStatus::Processing) {
            MessageStatus::Processing
        } else if is_consumed(groups) {
            MessageStatus::Settled
        } else if self.expired.contains(offset) {
            MessageStatus::Expired
        } else {
            MessageStatus::Pending
        }
    }
}

/// A consumer group's position and lease in one partition.
#[derive(Clone)]
struct GroupCursor {
    group_id: i64,
    group: String,
    /// The first offset that is not consumed.
    committed: i64,
    /// The exclusive end of the most recent lease.
    batch_end: i64,
    /// Failures of the message at `committed`.
    retries: i32,
    /// The time of the latest ack, or 0 if there has been none.
    settled_us: i64,
    /// The lease deadline, or 0 without a lease.
    lease_until_us: i64,
}

/// Loads partitions by id, omitting those that do not exist or belong to another tenant.
fn load_partitions(
    context: &mut QueryContext<'_>,
    ids: &[i64],
) -> QueryResult<BTreeMap<i64, PartitionInfo>> {
    let sql = include_str!("../sql/partition_cursors.sql");
    let mut partitions = BTreeMap::new();
    for row in context.query(sql, &[&context.tenant_uuid(), &ids])? {
        let partition = match partitions.entry(row.try_get("partition_id")?) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => entry.insert(PartitionInfo {
                name: row.try_get("partition")?,
                queue: row.try_get("name")?,
                namespace: row.try_get("namespace")?,
                task: row.try_get("task")?,
                options: queue_options(&row)?,
                now_us: row.try_get("now_us")?,
                cursors: Vec::new(),
                expired: ExpiredOffsets::from_row(&row)?.unwrap_or_default(),
                purged_before: row.try_get("purged_before")?,
                reservations: Reservations::default(),
            }),
        };
        if let Some(group) = row.try_get("group_name")? {
            partition.cursors.push(GroupCursor {
                group_id: row.try_get("group_id")?,
                group,
                committed: row.try_get("committed")?,
                batch_end: row.try_get("batch_end")?,
                retries: row.try_get("retries")?,
                settled_us: row.try_get("settled_us")?,
                lease_until_us: row.try_get("lease_until_us")?,
            });
        }
    }
    Ok(partitions)
}

/// The state of one message for one consumer group.
#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct GroupProgress<'a> {
    name: &'a str,
    consumed: bool,
    status: MessageStatus,
    lease_expires_at: Option<Timestamp>,
    retry_count: i32,
    last_consumed_at: Option<Timestamp>,
}

impl GroupCursor {
    fn progress(&self, offset: i64, expired: &ExpiredOffsets, now_us: i64) -> GroupProgress<'_> {
        let consumed = offset < self.committed;
        let is_expired = expired.contains(offset);
        // The range of a lease can include messages that had expired and were not delivered.
        let is_leased = !consumed
            && offset < self.batch_end
            && now_us < self.lease_until_us
            && (!is_expired || expired.deferred.contains(&(offset, self.group_id)));
        GroupProgress {
            name: &self.group,
            consumed,
            status: match (consumed, is_leased) {
                (true, _) => MessageStatus::Settled,
                (false, true) => MessageStatus::Processing,
                (false, false) if is_expired => MessageStatus::Expired,
                (false, false) => MessageStatus::Pending,
            },
            lease_expires_at: is_leased.then_some(Timestamp(self.lease_until_us)),
            retry_count: if offset == self.committed { self.retries } else { 0 },
            last_consumed_at: (self.settled_us > 0).then_some(Timestamp(self.settled_us)),
        }
    }
}

fn is_consumed(groups: &[GroupProgress<'_>]) -> bool {
    !groups.is_empty() && groups.iter().all(|group| group.consumed)
}

/// `settled` means that the groups have passed the message. It may have succeeded, failed, expired or
/// been skipped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
enum MessageStatus {
    Pending,
    Processing,
    Settled,
    Expired,
    DeadLetter,
}

impl MessageStatus {
    fn parse_filter(text: Option<&str>) -> Result<Option<Self>, ApiError> {
        match text {
            None | Some("all") => Ok(None),
            Some("pending") => Ok(Some(Self::Pending)),
            Some("processing") => Ok(Some(Self::Processing)),
            Some("settled") => Ok(Some(Self::Settled)),
            Some("completed") => Err(ApiError::bad_request(
                "the broker does not store whether a message succeeded; use status=settled for \
                 those that every group has passed",
            )),
            Some("expired") => Ok(Some(Self::Expired)),
            Some("dead_letter" | "dlq" | "failed") => Ok(Some(Self::DeadLetter)),
            Some(_) => Err(ApiError::bad_request(
                "status must be pending, processing, settled, expired or dead_letter",
            )),
        }
    }
}

/// Whether consumers pop without a group (`Queue`), with named groups (`Bus`), or both.
#[derive(Serialize, JsonSchema)]
#[serde(tag = "type", rename_all = "lowercase")]
enum ConsumptionMode {
    None,
    Queue,
    Bus,
    Hybrid,
}

impl ConsumptionMode {
    fn from_cursors<'a>(cursors: impl Iterator<Item = &'a GroupCursor>) -> Self {
        cursors.fold(Self::None, |mode, cursor| match (mode, cursor.group == QUEUE_MODE_GROUP) {
            (Self::None | Self::Queue, true) => Self::Queue,
            (Self::None | Self::Bus, false) => Self::Bus,
            _ => Self::Hybrid,
        })
    }
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct MessageView<'a> {
    id: AsString<Uuid>,
    transaction_id: String,
    txn_hash: String,
    partition_id: AsString<i64>,
    queue: &'a str,
    partition: &'a str,
    status: MessageStatus,
    segment: SegmentPosition,
    queue_path: String,
    namespace: &'a str,
    task: &'a str,
    /// The status for consumers that pop without a group.
    queue_status: Option<MessageStatus>,
    bus_status: BusStatus,
    trace_id: Option<AsString<Uuid>>,
    producer_sub: Option<String>,
    queue_priority: i32,
    payload_available: bool,
    created_at: Timestamp,
    /// The latest expiry among the leases on the message.
    lease_expires_at: Option<Timestamp>,
    /// The protocol has the payload under both `data` and `payload`.
    data: Option<RawJson>,
    payload: Option<RawJson>,
    #[serde(skip)]
    payload_error: Option<PayloadError>,
}

/// The segment's base offset, and the message's index within the segment.
#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct SegmentPosition {
    seq: i64,
    frame_idx: i64,
}

/// How many of the named groups have consumed the message.
#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct BusStatus {
    consumed_by: usize,
    total_groups: usize,
}

impl<'a> MessageView<'a> {
    fn new(
        context: &QueryContext<'_>,
        message: LocatedMessage,
        partition: &'a PartitionInfo,
        is_dead_letter: bool,
    ) -> Self {
        let LocatedMessage { segment, offset, record } = message;
        let groups = partition.progress(offset);
        let named_groups = || groups.iter().filter(|group| group.name != QUEUE_MODE_GROUP);
        let queue_mode = groups.iter().find(|group| group.name == QUEUE_MODE_GROUP);
        let lease_expiries = groups.iter().filter_map(|group| group.lease_expires_at);
        let payload = context
            .decrypt(segment.partition_id, offset, record.clone())
            .map(|record| RawJson(record.payload));
        let to_text = |bytes: &Bytes| String::from_utf8_lossy(bytes).into_owned();
        MessageView {
            id: AsString(record.message_id),
            transaction_id: to_text(&record.transaction_id),
            txn_hash: format!("{:016x}", hash_of(&record.transaction_id)),
            partition_id: AsString(segment.partition_id),
            queue: &partition.queue,
            partition: &partition.name,
            status: partition.status(offset, &groups, is_dead_letter),
            segment: SegmentPosition {
                seq: segment.base_offset,
                frame_idx: offset - segment.base_offset,
            },
            queue_path: format!("{}/{}", partition.queue, partition.name),
            namespace: &partition.namespace,
            task: &partition.task,
            queue_status: queue_mode.map(|group| group.status),
            bus_status: BusStatus {
                consumed_by: named_groups().filter(|group| group.consumed).count(),
                total_groups: named_groups().count(),
            },
            trace_id: record.trace_id.map(AsString),
            producer_sub: record.producer.as_ref().map(to_text),
            queue_priority: partition.options.priority,
            payload_available: payload.is_ok(),
            created_at: Timestamp(record.created_us),
            lease_expires_at: lease_expiries.max_by_key(|time| time.0),
            data: payload.clone().ok(),
            payload: payload.clone().ok(),
            payload_error: payload.err(),
        }
    }
}

pub const LIST: Doc = Doc::new(Tag::Messages, "List messages")
    .note("Searches the newest 2,000 messages in the range, newest first. Omits purged ones.")
    .query::<Params>()
    .returns::<MessageList<'_>>()
    .bounds(
        "Finds the newest 2,000 messages among all partitions of the selected queues, for at \
         most 30 s. A page has at most 1,000 and ends with the segment that reaches 8 MiB. \
         Their cursors must fit in the 32 MiB of a read.",
    );
pub const GET: Doc =
    Doc::new(Tag::Messages, "Get a message").returns::<MessageDetail<'_>>().bounds(
        "Searches the id hashes of one partition, for at most 30 s, and reads one segment and \
         the partition's cursors.",
    );

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_US: i64 = 100;

    fn cursor(committed: i64, lease_until_us: i64) -> GroupCursor {
        GroupCursor {
            group_id: 1,
            group: "g".into(),
            committed,
            batch_end: 5,
            retries: 2,
            settled_us: 0,
            lease_until_us,
        }
    }

    fn partition(cursors: &[&GroupCursor]) -> PartitionInfo {
        PartitionInfo {
            name: "p".into(),
            queue: "q".into(),
            namespace: String::new(),
            task: String::new(),
            options: QueueOptions::default(),
            now_us: NOW_US,
            cursors: cursors.iter().copied().cloned().collect(),
            expired: Box::default(),
            purged_before: 0,
            reservations: Reservations::default(),
        }
    }

    fn status(cursors: &[&GroupCursor], offset: i64) -> MessageStatus {
        let partition = partition(cursors);
        partition.status(offset, &partition.progress(offset), false)
    }

    #[test]
    fn status_follows_group_cursors() {
        let done = &cursor(5, 0);
        let leased = &cursor(2, NOW_US + 1);
        let expired = &cursor(2, NOW_US);
        assert_eq!(status(&[], 0), MessageStatus::Pending);
        assert_eq!(status(&[done], 4), MessageStatus::Settled);
        assert_eq!(status(&[done], 5), MessageStatus::Pending);
        assert_eq!(status(&[done, leased], 4), MessageStatus::Processing);
        assert_eq!(status(&[done, leased], 1), MessageStatus::Settled);
        assert_eq!(status(&[leased], 5), MessageStatus::Pending);
        assert_eq!(status(&[done, expired], 4), MessageStatus::Pending);
        assert_eq!(partition(&[]).status(0, &[], true), MessageStatus::DeadLetter);
    }

    #[test]
    fn retries_apply_only_at_the_cursor() {
        let partition = partition(&[&cursor(2, 0)]);
        assert_eq!(partition.progress(2)[0].retry_count, 2);
        assert_eq!(partition.progress(3)[0].retry_count, 0);
        assert!(partition.progress(2)[0].last_consumed_at.is_none());
    }
}
