//! Builds each broker's part of a queue listing, and merges the parts.
//!
//! In a cluster each ephemeral queue is owned by one broker, so a listing involves all of them.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::listing::{EphemeralQueueList, ListRequest, QueueView};
use crate::types::{ListQueues, QueuePage};
use queen_api::JsonResponse;
use queen_http::EncodedResponse;

/// The number of queues that each broker examines for one page of a listing.
const SCAN_ROWS: u32 = 2_000;

/// One broker's part of a listing.
#[derive(Deserialize, Serialize)]
struct ListingPart<Row> {
    /// Names and rows, sorted.
    rows: Vec<(String, Row)>,
    /// Payload bytes in all queues of the broker.
    bytes: u64,
    /// The last name examined, if more follow.
    complete_through: Option<String>,
}

impl<Row> ListingPart<Row> {
    fn truncate(&mut self, limit: Option<u64>) {
        if let Some(limit) = limit.filter(|&limit| limit < self.rows.len() as u64) {
            self.rows.truncate(limit as usize);
            self.complete_through = self.rows.last().map(|(name, _)| name.clone());
        }
    }
}

/// Selects the page to pass to [`listing_part`].
pub fn scan(request: &ListRequest) -> ListQueues<'_> {
    ListQueues {
        after: request.after.as_deref().map(Cow::Borrowed),
        prefix: Cow::Borrowed(&request.prefix),
        limit: SCAN_ROWS,
    }
}

/// Returns this broker's part of a listing: the queues in `page` that it owns.
pub fn listing_part(
    page: QueuePage,
    limit: Option<u64>,
    is_owned: impl Fn(&str) -> bool,
) -> JsonResponse {
    let mut part = ListingPart {
        rows: page
            .rows
            .iter()
            .filter(|row| is_owned(&row.queue))
            .map(|row| (row.queue.to_string(), QueueView::from(row)))
            .collect(),
        bytes: page.broker_bytes,
        complete_through: page.rows.last().filter(|_| page.more).map(|row| row.queue.to_string()),
    };
    part.truncate(limit);
    JsonResponse::ok(&part)
}

/// Returns the rows up to the last name that every broker has examined, or the first error.
pub fn merge_listings(responses: &[EncodedResponse], limit: Option<u64>) -> EncodedResponse {
    let bodies = Vec::from_iter(responses.iter().map(EncodedResponse::body));
    let mut all = ListingPart { rows: Vec::new(), bytes: 0, complete_through: None };
    for (response, body) in responses.iter().zip(&bodies) {
        let Ok(part) = serde_json::from_slice::<ListingPart<&RawValue>>(body) else {
            return response.clone();
        };
        all.rows.extend(part.rows);
        all.bytes = all.bytes.saturating_add(part.bytes);
        all.complete_through = all.complete_through.into_iter().chain(part.complete_through).min();
    }
    all.rows.retain(|(name, _)| all.complete_through.as_ref().is_none_or(|last| name <= last));
    all.rows.sort_by(|left, right| left.0.cmp(&right.0));
    // Two brokers can report the same queue while they disagree about its owner.
    all.rows.dedup_by(|left, right| left.0 == right.0);
    all.truncate(limit);
    let merged = EphemeralQueueList {
        count: all.rows.len(),
        queues: all.rows.into_iter().map(|(_, row)| row).collect(),
        cell_bytes: all.bytes,
        truncated: all.complete_through.is_some().then_some(true),
        next_after: all.complete_through,
    };
    JsonResponse::ok(&merged).encode()
}
