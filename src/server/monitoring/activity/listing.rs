//! `GET /api/v1/activity/queues` and `/topics`: search and sort the queues of a snapshot.

use std::cmp::Ordering;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::paging::Paging;
use super::queue::{ActivityPoint, PassTime, QueueActivity, Rates};
use super::{ActivityPart, ActivityRequest, Report, Snapshot, earliest};
use queen_api::openapi::{Doc, Tag};
use queen_api::timestamp::Timestamp;
use queen_api::{ApiError, Request};
use queen_metrics::lock;
use queen_types::{QueueClass, RequestError};

#[derive(Clone, Copy, Default, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(inline)]
enum Sort {
    Depth,
    Lag,
    #[default]
    Rate,
    Consumers,
    DeadLetters,
    Fill,
    Subscribers,
    Lost,
    Name,
}

/// Selects the queues to list.
#[derive(Deserialize, JsonSchema)]
pub(super) struct Selection {
    /// Both classes if absent.
    pub(super) class: Option<QueueClass>,
    /// Descending, except for `name`. The default is `rate`: messages pushed and popped, or for
    /// topics, published and delivered.
    sort: Option<Sort>,
    /// Only names that contain this, ignoring case.
    search: Option<String>,
    /// Only this queue, with its history. It may be the queue of a service or topic.
    queue: Option<String>,
    /// 50 by default. `offset` and `limit` may add up to 1,000.
    #[schemars(range(min = 1, max = 1_000))]
    limit: Option<u32>,
    #[schemars(range(max = 999))]
    offset: Option<u32>,
    #[serde(skip)]
    paging: Paging,
    #[serde(skip)]
    is_for_topics: bool,
}

pub(crate) fn decode(request: &Request<'_>) -> Result<ActivityRequest, ApiError> {
    Ok(ActivityRequest::new(request, Report::Queues(selection(request)?)))
}

pub(crate) fn decode_topics(request: &Request<'_>) -> Result<ActivityRequest, ApiError> {
    let class = Some(QueueClass::Ephemeral);
    let selection = Selection { class, is_for_topics: true, ..selection(request)? };
    Ok(ActivityRequest::new(request, Report::Queues(selection)))
}

fn selection(request: &Request<'_>) -> Result<Selection, ApiError> {
    let mut selection: Selection = request.query()?;
    selection.search = selection.search.filter(|text| !text.is_empty());
    selection.search = selection.search.map(|text| text.to_lowercase());
    selection.paging = Paging::new(selection.offset, selection.limit)?;
    Ok(selection)
}

/// The values by which a queue is sorted.
struct SortKey<'a> {
    value: f64,
    depth: u64,
    name: &'a str,
    class: QueueClass,
}

impl SortKey<'_> {
    fn compare(&self, other: &SortKey<'_>) -> Ordering {
        let descending = other.value.total_cmp(&self.value).then(other.depth.cmp(&self.depth));
        descending.then_with(|| (self.name, self.class).cmp(&(other.name, other.class)))
    }
}

impl Selection {
    fn matches(&self, queue: &QueueActivity) -> bool {
        match (&self.queue, &self.search) {
            _ if self.is_for_topics && !queue.traffic.is_topic() => false,
            (Some(name), _) => *queue.name == **name,
            (None, Some(text)) => queue.name.to_lowercase().contains(text),
            (None, None) => self.is_for_topics || !queue.is_inbox,
        }
    }

    fn key<'a>(&self, name: &'a str, values: &QueueValues) -> SortKey<'a> {
        let key = SortKey { value: 0.0, depth: values.depth, name, class: values.class };
        let value = match self.sort.unwrap_or_default() {
            Sort::Depth => values.depth as f64,
            Sort::Lag => values.lag as f64,
            Sort::Rate if self.is_for_topics => {
                values.rates.published_per_second + values.rates.delivered_per_second
            }
            Sort::Rate => values.rates.pushed_per_second + values.rates.popped_per_second,
            Sort::Consumers => values.consumers as f64,
            Sort::DeadLetters => values.dead_letters as f64,
            Sort::Fill => values.fill.unwrap_or(-1.0),
            Sort::Subscribers => values.subscribers as f64,
            Sort::Lost => values.rates.lost_per_second,
            Sort::Name => return SortKey { depth: 0, ..key },
        };
        SortKey { value, ..key }
    }
}

#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(super) struct ActivityList {
    /// The time of the oldest values. Null if some queues have yet to be sampled; ask again.
    sampled_at: Option<Timestamp>,
    /// The number of matching queues.
    total: u64,
    /// The broker has no room for the statistics of all durable queues, so quiet ones with small
    /// backlogs are missing. With a filter or a scope, they are also missing in `total`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    capped: bool,
    /// No broker can read the durable queues now, so they are missing and `sampledAt` is null.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    durable_unavailable: bool,
    /// The brokers whose queues are missing.
    unreachable: Vec<String>,
    inboxes: InboxSummary,
    queues: Vec<ActivityRow>,
}

/// The reply queues, which are listed only with `search` or `queue`.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct InboxSummary {
    count: u64,
    depth: u64,
    pushed_per_second: f64,
    popped_per_second: f64,
    consumers: u64,
}

impl InboxSummary {
    fn of(inbox: &QueueValues) -> InboxSummary {
        InboxSummary {
            count: 1,
            depth: inbox.depth,
            pushed_per_second: inbox.rates.pushed_per_second,
            popped_per_second: inbox.rates.popped_per_second,
            consumers: inbox.consumers,
        }
    }

    fn add(&mut self, other: &InboxSummary) {
        let sum = |left: f64, right: f64| ((left + right) * 1e3).round() / 1e3;
        self.count += other.count;
        self.depth += other.depth;
        self.pushed_per_second = sum(self.pushed_per_second, other.pushed_per_second);
        self.popped_per_second = sum(self.popped_per_second, other.popped_per_second);
        self.consumers += other.consumers;
    }
}

#[derive(Serialize, Deserialize, JsonSchema)]
struct ActivityRow {
    queue: String,
    #[serde(flatten)]
    values: QueueValues,
    /// Oldest first. Only with the parameter `queue`.
    #[serde(skip_serializing_if = "Option::is_none")]
    history: Option<Vec<ActivityPoint>>,
}

#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct QueueValues {
    class: QueueClass,
    depth: u64,
    /// Pending messages: those that the slowest group has not acknowledged.
    lag: u64,
    /// The age of the oldest of those. Only for a durable queue.
    oldest_age_ms: Option<u64>,
    /// Present if the queue has no complete and current sample, so that those figures may be too low.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    partial: bool,
    dead_letters: u64,
    consumers: u64,
    /// The consumers that subscribe on a session.
    subscribers: u64,
    /// Only for an ephemeral queue.
    bytes: Option<u64>,
    /// The fuller of length and bytes, as a fraction of the queue's limit.
    fill: Option<f64>,
    max_length: Option<u64>,
    max_bytes: Option<u64>,
    #[serde(flatten)]
    rates: Rates,
    /// This and the following totals restart when the queue moves to another broker.
    pushed: u64,
    popped: u64,
    rejected: u64,
    dropped: u64,
    published: u64,
    delivered: u64,
    gaps: u64,
    lost: u64,
}

impl QueueValues {
    fn new(class: QueueClass, queue: &QueueActivity, time: &PassTime) -> QueueValues {
        let backlog = queue.backlog.unwrap_or_default();
        let has_age = class == QueueClass::Durable && backlog.lag > 0;
        QueueValues {
            class,
            depth: backlog.depth,
            lag: backlog.lag,
            oldest_age_ms: has_age.then_some(backlog.oldest_age.as_millis() as u64),
            partial: backlog.is_missing,
            dead_letters: backlog.dead_letters,
            consumers: queue.traffic.consumers,
            subscribers: queue.traffic.subscribers,
            bytes: queue.bytes.map(|(used, _)| used),
            fill: queue.fill(),
            max_length: queue.max_length(),
            max_bytes: queue.bytes.map(|(_, limit)| limit),
            rates: queue.rates(time),
            pushed: queue.traffic.pushed,
            popped: queue.traffic.popped,
            rejected: queue.traffic.rejected,
            dropped: queue.traffic.dropped,
            published: queue.traffic.topic.published,
            delivered: queue.traffic.topic.delivered,
            gaps: queue.traffic.topic.gaps,
            lost: queue.traffic.topic.lost,
        }
    }
}

/// Returns this broker's rows up to the end of the page, in any order.
pub(super) fn part(
    part: &ActivityPart,
    snapshot: &Snapshot,
    selection: &Selection,
) -> ActivityList {
    let time = &snapshot.time;
    let mut inboxes = InboxSummary::default();
    let mut found = Vec::new();
    let is_selected = |class: &QueueClass| selection.class.is_none_or(|only| only == *class);
    let was_served = |name: &str| lock(&part.broker.monitor.services).was_served(part.tenant, name);
    let is_listed_elsewhere = |queue: &QueueActivity| {
        let is_only_a_name = !queue.is_declared && queue.traffic.pushed == 0;
        queue.is_without_messages_or_groups
            && (is_only_a_name || queue.traffic.is_topic() || was_served(&queue.name))
    };
    for class in QueueClass::ALL.into_iter().filter(is_selected) {
        for queue in snapshot.queues(part.tenant, class) {
            if queue.backlog.is_none() || !part.request.reveals(class, &queue.name) {
                continue;
            }
            if !selection.is_for_topics && selection.queue.is_none() && is_listed_elsewhere(queue) {
                continue;
            }
            if queue.is_inbox {
                inboxes.add(&InboxSummary::of(&QueueValues::new(class, queue, time)));
            }
            if selection.matches(queue) {
                let values = QueueValues::new(class, queue, time);
                found.push((selection.key(&queue.name, &values), queue));
            }
        }
    }
    let omitted =
        if is_selected(&QueueClass::Durable) { snapshot.omitted(part.tenant).queues } else { 0 };
    let is_filtered =
        selection.queue.is_some() || selection.search.is_some() || part.request.scope.is_some();
    let total = found.len() as u64 + if is_filtered { 0 } else { omitted };
    if let Some(name) = &selection.queue
        && omitted > 0
        && part.request.reveals(QueueClass::Durable, name)
    {
        // The next sample then includes the queue.
        part.broker.monitor.demand.record_opened((part.tenant, QueueClass::Durable, name.clone()));
    }
    selection.paging.keep_to_end(&mut found, |left, right| left.0.compare(&right.0));
    let mut queues = Vec::new();
    for (key, queue) in found {
        let history = selection.queue.as_ref().map(|name| {
            part.broker.monitor.demand.record_opened((part.tenant, key.class, name.clone()));
            queue.history(time)
        });
        let values = QueueValues::new(key.class, queue, time);
        queues.push(ActivityRow { queue: key.name.to_owned(), values, history });
    }
    ActivityList {
        sampled_at: part.sampled_at(snapshot),
        durable_unavailable: part.lacks_durable(snapshot),
        total,
        capped: omitted > 0,
        unreachable: Vec::new(),
        inboxes,
        queues,
    }
}

pub(super) fn merge(
    selection: &Selection,
    parts: Vec<ActivityList>,
    unreachable: Vec<String>,
) -> Result<ActivityList, ApiError> {
    let durable_unavailable = selection.class != Some(QueueClass::Ephemeral)
        && parts.iter().all(|part| part.durable_unavailable);
    if durable_unavailable && selection.class == Some(QueueClass::Durable) {
        let reason = "the durable queues cannot be read, because PostgreSQL or their leader is \
                      unavailable; retry, or see GET /health";
        let reason = reason.to_owned();
        return Err(RequestError::DurableUnavailable { reason, outcome_unknown: false }.into());
    }
    let sampled_at = earliest(parts.iter().map(|part| part.sampled_at));
    let mut list = ActivityList {
        sampled_at: sampled_at.filter(|_| !durable_unavailable),
        durable_unavailable,
        unreachable,
        ..ActivityList::default()
    };
    for part in parts {
        list.total += part.total;
        list.capped |= part.capped;
        list.inboxes.add(&part.inboxes);
        list.queues.extend(part.queues);
    }
    selection.paging.keep_page(&mut list.queues, |left, right| {
        let left = selection.key(&left.queue, &left.values);
        left.compare(&selection.key(&right.queue, &right.values))
    });
    Ok(list)
}

const BOUNDS: &str = "Each broker searches a snapshot of the tenant's queues on an offload thread, and \
    returns at most 1,000. A tenant may have 64 activity requests in progress.";

pub(crate) const DOC: Doc = Doc::new(Tag::System, "List queues by activity")
    .note(
        "Services and topics are left out, unless their queue also has pushed messages or groups. \
         With `class=durable`, responds with 503 if no broker can read the durable queues.",
    )
    .query::<Selection>()
    .returns::<ActivityList>()
    .bounds(BOUNDS);
pub(crate) const TOPICS: Doc = Doc::new(Tag::System, "List the queues that have subscribers")
    .query::<Selection>()
    .returns::<ActivityList>()
    .bounds(BOUNDS);
