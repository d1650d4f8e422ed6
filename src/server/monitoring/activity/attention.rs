//! `GET /api/v1/activity/attention`: ranks and merges the problems that `rules` finds.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::attention_item::{Item, Kind, Rank};
use super::{ActivityPart, ActivityRequest, Report, Snapshot, earliest, rules};
use queen_api::openapi::{Doc, Tag};
use queen_api::timestamp::Timestamp;
use queen_api::{ApiError, Request};
use queen_metrics::lock;

const DEFAULT_PER_KIND: usize = 3;
const PER_KIND_MAX: usize = 100;

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(super) struct AttentionList {
    /// The time of the oldest values. Null if some queues have yet to be sampled; ask again.
    sampled_at: Option<Timestamp>,
    /// Worst first.
    items: Vec<Item>,
}

/// The worst items of one broker.
#[derive(Serialize, Deserialize)]
pub(super) struct Part {
    sampled_at: Option<Timestamp>,
    items: Vec<(Rank, Item)>,
    omitted: BTreeMap<Kind, u64>,
    #[serde(default)]
    lacks_durable: bool,
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct Params {
    /// The number of items of each kind. 3 by default.
    #[schemars(range(min = 1, max = 100))]
    per_kind: Option<u32>,
}

pub(crate) fn decode(request: &Request<'_>) -> Result<ActivityRequest, ApiError> {
    let params: Params = request.query()?;
    let per_kind = params.per_kind.map_or(DEFAULT_PER_KIND, |count| count as usize);
    if !(1..=PER_KIND_MAX).contains(&per_kind) {
        return Err(ApiError::bad_request("perKind must be between 1 and 100"));
    }
    Ok(ActivityRequest::new(request, Report::Attention { per_kind }))
}

/// Keeps the first `per_kind` entries of each kind, and adds the others to `omitted`.
fn truncate<T>(entries: &mut Vec<(Rank, T)>, per_kind: usize, omitted: &mut BTreeMap<Kind, u64>) {
    let mut counts = BTreeMap::<Kind, usize>::new();
    entries.retain(|&((_, kind, _), _)| {
        let count = counts.entry(kind).or_default();
        *count += 1;
        *omitted.entry(kind).or_default() += u64::from(*count > per_kind);
        *count <= per_kind
    });
}

pub(super) fn part(
    part: &ActivityPart,
    snapshot: &Snapshot,
    per_kind: usize,
    mut broker_items: Vec<Item>,
) -> Part {
    if snapshot.omitted(part.tenant).may_hide_problems() {
        broker_items.push(rules::statistics_capped());
    }
    let services = lock(&part.broker.monitor.services).problems(part.tenant, &part.broker.registry);
    let findings = rules::findings(snapshot, &services, part.tenant).into_iter();
    let visible = findings.filter(|finding| part.request.reveals(finding.class, finding.queue));
    let mut findings = Vec::from_iter(visible.map(|finding| (finding.rank(), finding)));
    findings.sort_by_key(|(rank, finding)| (*rank, finding.queue));
    let mut omitted = BTreeMap::new();
    truncate(&mut findings, per_kind, &mut omitted);
    let queue_items = findings.into_iter().map(|(rank, finding)| (rank, finding.item()));
    let items = broker_items.into_iter().map(Item::ranked).chain(queue_items).collect();
    let lacks_durable = part.lacks_durable(snapshot);
    Part { sampled_at: part.sampled_at(snapshot), items, omitted, lacks_durable }
}

pub(super) fn merge(per_kind: usize, parts: Vec<Part>, unreachable: &[String]) -> AttentionList {
    let sampled_at = earliest(parts.iter().map(|part| part.sampled_at));
    let mut items = Vec::from_iter(unreachable.iter().map(|id| rules::unreachable(id).ranked()));
    if parts.iter().all(|part| part.lacks_durable) {
        items.push(rules::sampling_failed().ranked());
    }
    let mut omitted = BTreeMap::<Kind, u64>::new();
    for part in parts {
        items.extend(part.items);
        for (kind, count) in part.omitted {
            *omitted.entry(kind).or_default() += count;
        }
    }
    items.sort();
    // Every broker reports what concerns the whole cluster, such as a pause.
    items.dedup();
    truncate(&mut items, per_kind, &mut omitted);
    let mut items = Vec::from_iter(items.into_iter().map(|(_, item)| item));
    for item in items.iter_mut().rev() {
        item.more = omitted.remove(&item.kind).unwrap_or(0);
    }
    AttentionList { sampled_at, items }
}

pub(crate) const DOC: Doc = Doc::new(Tag::System, "List what needs attention")
    .query::<Params>()
    .returns::<AttentionList>()
    .bounds(
        "Each broker examines a snapshot of the tenant's queues on an offload thread, and returns \
         at most 100 items per kind. A tenant may have 64 activity requests in progress.",
    );

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kind_of_a_later_release_is_listed_as_other() {
        let json = r#"{"omitted": {"later": 2}, "items": [[["warning", "later", 0],
            {"kind": "later", "severity": "warning", "cause": "c", "remedy": "r", "more": 0}]]}"#;
        let list = merge(1, vec![serde_json::from_str(json).unwrap()], &[]);
        assert_eq!((list.items[0].kind, list.items[0].more), (Kind::Other, 2));
    }
}
