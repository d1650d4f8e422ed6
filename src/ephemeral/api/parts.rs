//! Splits exchanges and listings into one request per broker, and merges the HTTP responses.
//!
//! In a cluster each ephemeral queue is owned by one broker. An exchange (a batch of acks, pushes
//! and a pop) or a queue listing can involve several brokers. Each one's share is called a *part*.

use std::borrow::Cow;

use bytes::{BufMut, Bytes, BytesMut};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::exchange::write_sub_response;
use super::listing::{EphemeralQueueList, ListRequest, QueueView};
use crate::types::{Exchange, ListQueues, QueuePage};
use queen_api::write_json::put;
use queen_api::{JsonResponse, write_json_response};
use queen_http::{ResponseStyle, convert_response, response_head_len};
use queen_types::RequestError;

/// The number of queues that each broker examines for one page of a listing.
const SCAN_ROWS: u32 = 2_000;

/// The request or the response of an exchange, which have the same keys. Items stay unparsed.
#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
struct RawExchange<'a> {
    #[serde(borrow)]
    acks: Vec<&'a RawValue>,
    pushes: Vec<&'a RawValue>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pop: Option<&'a RawValue>,
}

/// The sub-requests for one broker, and their JSON.
type Part<'a, 'body> = (Exchange<'a>, Cow<'body, [u8]>);

/// Records the part that contains each sub-request of an exchange. The pop is in the last part.
pub struct ExchangeLayout {
    parts: usize,
    acks: Vec<usize>,
    pushes: Vec<usize>,
    has_pop: bool,
}

impl ExchangeLayout {
    /// Creates one part for each broker that owns a queue of the exchange.
    pub fn new<Owner: PartialEq>(
        exchange: &Exchange<'_>,
        owner_of: impl Fn(&str) -> Owner,
    ) -> ExchangeLayout {
        let mut owners = Vec::new();
        for owner in exchange.queues().map(&owner_of) {
            owners.retain(|known| *known != owner);
            owners.push(owner);
        }
        let mut indices = exchange
            .queues()
            .map(owner_of)
            .filter_map(|owner| owners.iter().position(|known| *known == owner));
        ExchangeLayout {
            parts: owners.len(),
            acks: indices.by_ref().take(exchange.acks.len()).collect(),
            pushes: indices.take(exchange.pushes.len()).collect(),
            has_pop: exchange.pop.is_some(),
        }
    }

    /// Splits an exchange and the body that it was decoded from.
    pub fn split<'a, 'body>(
        &self,
        exchange: Exchange<'a>,
        body: &'body [u8],
    ) -> Result<Vec<Part<'a, 'body>>, RequestError> {
        if self.parts == 1 {
            return Ok(vec![(exchange, body.into())]);
        }
        let whole: RawExchange<'_> = serde_json::from_slice(body)
            .map_err(|err| RequestError::bad_request(err.to_string()))?;
        let mut parts =
            Vec::from_iter((0..self.parts).map(|_| (Exchange::default(), RawExchange::default())));
        for ((&part, ack), raw) in self.acks.iter().zip(exchange.acks).zip(whole.acks) {
            parts[part].0.acks.push(ack);
            parts[part].1.acks.push(raw);
        }
        for ((&part, push), raw) in self.pushes.iter().zip(exchange.pushes).zip(whole.pushes) {
            parts[part].0.pushes.push(push);
            parts[part].1.pushes.push(raw);
        }
        let last = &mut parts[self.parts - 1];
        last.0.pop = exchange.pop;
        last.1.pop = whole.pop;
        let encode = |raw| serde_json::to_vec(&raw).expect("raw values serialize");
        Ok(parts.into_iter().map(|(part, raw)| (part, encode(raw).into())).collect())
    }

    /// Combines the responses of the parts into one. The error of a failed part is repeated for
    /// each of its sub-requests, and `pop` overrides the pop's result.
    pub fn merge(
        &self,
        responses: &[Bytes],
        pop: Option<&super::Response<'_>>,
        style: ResponseStyle,
        out: &mut BytesMut,
    ) {
        let mut results = Vec::from_iter(responses.iter().map(|response| {
            let part: RawExchange<'_> = serde_json::from_slice(body(response)).unwrap_or_default();
            part.acks.into_iter().chain(part.pushes).chain(part.pop)
        }));
        let mut put_results = |out: &mut BytesMut, parts: &[usize]| {
            for (index, &part) in parts.iter().enumerate() {
                put(out, if index > 0 { "," } else { "" });
                match results[part].next() {
                    Some(result) => put(out, result.get()),
                    None => put_error(&responses[part], out),
                }
            }
        };
        write_json_response(200, style, out, |out| {
            put(out, "{\"acks\":[");
            put_results(out, &self.acks);
            put(out, "],\"pushes\":[");
            put_results(out, &self.pushes);
            put(out, "],\"pop\":");
            match pop {
                Some(reply) => write_sub_response(reply, out),
                None if self.has_pop => put_results(out, &[self.parts - 1]),
                None => put(out, "null"),
            }
            put(out, "}");
        });
    }
}

/// Returns the status code of an encoded HTTP response.
pub fn status(response: &[u8]) -> &[u8] {
    response.split(|&byte| byte == b' ').nth(1).unwrap_or_default()
}

fn body(response: &[u8]) -> &[u8] {
    &response[response_head_len(response)..]
}

fn put_error(response: &[u8], out: &mut BytesMut) {
    put(out, "{\"status\":");
    out.put_slice(status(response));
    put(out, ",");
    out.put_slice(body(response).get(1..).unwrap_or_default());
}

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

/// Writes the rows up to the last name that every broker has examined, or the first error.
pub fn merge_listings(
    responses: &[Bytes],
    limit: Option<u64>,
    style: ResponseStyle,
    out: &mut BytesMut,
) {
    let mut all = ListingPart { rows: Vec::new(), bytes: 0, complete_through: None };
    for response in responses {
        let Ok(part) = serde_json::from_slice::<ListingPart<&RawValue>>(body(response)) else {
            return convert_response(out, response, style);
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
    JsonResponse::ok(&merged).write(style, out);
}
