//! The `/api/v1/activity/connections` routes, which list and close sessions.
//!
//! A request goes to every broker, where `sessions::directory` passes it to every core. Each core
//! fills a [`Page`]. The pages are merged on each broker, and then on the one with the client.

use std::collections::BTreeMap;
use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use queen_api::openapi::{Doc, Tag};
use queen_api::{ApiError, ErrorKind, JsonResponse, Request};
use queen_auth::Scope;
use queen_http::EncodedResponse;

const LIMIT_DEFAULT: u32 = 50;
const LIMIT_MAX: u32 = 1_000;
const SEARCH_BYTES_MAX: usize = 256;
/// The text of a page's rows. One row has less than a tenth of this.
const PAGE_BYTES_MAX: usize = 1 << 20;
/// In each of `serves` and `subscribes`.
pub(crate) const NAMES_MAX: usize = 20;

/// A decoded request to either route.
pub(crate) struct ConnectionsRequest {
    pub(crate) operation: Operation,
    pub(crate) scope: Option<Arc<Scope>>,
}

pub(crate) enum Operation {
    List(Selection),
    Close(Uuid),
}

pub(crate) struct Selection {
    pub(crate) after: Option<Uuid>,
    pub(crate) limit: usize,
    /// In lower case.
    pub(crate) search: Option<String>,
}

#[derive(Deserialize, JsonSchema)]
struct ListParams {
    /// The `next` of the previous page.
    after: Option<String>,
    /// The largest page size. Defaults to 50.
    #[schemars(range(min = 1, max = 1_000))]
    limit: Option<u32>,
    /// Only sessions with this in their address, subject, name, library or a queue, ignoring case.
    search: Option<String>,
}

#[derive(Serialize, JsonSchema)]
struct ConnectionList {
    /// The number of matching sessions, on all pages.
    total: u64,
    /// The `after` of the next page, or null on the last one.
    next: Option<String>,
    /// The brokers whose sessions are missing.
    unreachable: Vec<String>,
    /// Oldest first.
    connections: Vec<Connection>,
}

/// A session.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Connection {
    pub(crate) id: String,
    /// The id of its broker.
    pub(crate) broker: String,
    /// The IP address and port of the client or its proxy, or `unix:pid=PID,uid=UID` on the Unix socket.
    pub(crate) address: String,
    /// The `sub` claim of its token.
    pub(crate) subject: Option<String>,
    /// Null without a token.
    pub(crate) role: Option<String>,
    /// Like `version` and `name`, this comes from the client and is not verified.
    pub(crate) library: Option<String>,
    /// The version of the library.
    pub(crate) version: Option<String>,
    pub(crate) name: Option<String>,
    pub(crate) age_ms: u64,
    /// At most 20 of the queues on which it has workers.
    pub(crate) serves: Vec<String>,
    /// At most 20 of the queues that it subscribes to or whose members it watches.
    pub(crate) subscribes: Vec<String>,
    /// All of its workers, subscribers and watches.
    pub(crate) member_count: u64,
    /// The calls in progress that it has made, and those that its workers hold.
    pub(crate) calls: u64,
    /// Output that the broker holds because the client has yet to read earlier output.
    pub(crate) unsent_bytes: u64,
}

#[derive(Serialize, JsonSchema)]
struct ConnectionClosed {
    closed: bool,
}

impl Connection {
    fn text_bytes(&self) -> usize {
        let texts = [&self.subject, &self.library, &self.version, &self.name].into_iter().flatten();
        texts.chain(&self.serves).chain(&self.subscribes).map(String::len).sum()
    }
}

/// The matching sessions with the lowest ids, among those that have been examined.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Page {
    /// The sessions that match, or that have been closed.
    pub(crate) total: u64,
    rows: BTreeMap<u128, Connection>,
    text_bytes: usize,
    /// The lowest id that had no room. Higher ones are left out too, so the page has no holes.
    end: Option<u128>,
}

impl Page {
    /// Adds a row, unless it belongs on a later page.
    pub(crate) fn offer(&mut self, limit: usize, id: u128, row: impl FnOnce() -> Connection) {
        if self.end.is_some_and(|end| id >= end) {
            return;
        }
        let row = row();
        self.text_bytes += row.text_bytes();
        self.rows.insert(id, row);
        while self.rows.len() > limit || self.text_bytes > PAGE_BYTES_MAX {
            self.end = self.remove_last();
        }
    }

    fn remove_last(&mut self) -> Option<u128> {
        let (id, row) = self.rows.pop_last()?;
        self.text_bytes -= row.text_bytes();
        Some(id)
    }

    fn merge(limit: usize, pages: Vec<Page>) -> Page {
        let end = pages.iter().filter_map(|page| page.end).min();
        let mut merged = Page { end, ..Page::default() };
        for page in pages {
            merged.total += page.total;
            for (id, row) in page.rows {
                merged.offer(limit, id, || row);
            }
        }
        merged
    }
}

pub(crate) fn decode_list(request: &Request<'_>) -> Result<ConnectionsRequest, ApiError> {
    let ListParams { after, limit, search } = request.query()?;
    let after = after.filter(|text| !text.is_empty()).map(|text| Uuid::try_parse(&text));
    let after = after
        .transpose()
        .map_err(|_| ApiError::bad_request("after must be the next of the previous page"))?;
    let limit = limit.unwrap_or(LIMIT_DEFAULT);
    if !(1..=LIMIT_MAX).contains(&limit) {
        return Err(ApiError::bad_request(format!("limit must be from 1 to {LIMIT_MAX}")));
    }
    if search.as_ref().is_some_and(|text| text.len() > SEARCH_BYTES_MAX) {
        let text = format!("search must have at most {SEARCH_BYTES_MAX} bytes");
        return Err(ApiError::bad_request(text));
    }
    let search = search.filter(|text| !text.is_empty()).map(|text| text.to_lowercase());
    let operation = Operation::List(Selection { after, limit: limit as usize, search });
    Ok(ConnectionsRequest { operation, scope: request.principal.scope().cloned() })
}

pub(crate) fn decode_close(request: &Request<'_>) -> Result<ConnectionsRequest, ApiError> {
    request.reject_query()?;
    let id = Uuid::try_parse(&request.param("id")?).map_err(|_| not_found())?;
    let scope = request.principal.scope().cloned();
    Ok(ConnectionsRequest { operation: Operation::Close(id), scope })
}

fn not_found() -> ApiError {
    ApiError::new(
        ErrorKind::Http { status: 404, code: "connection_not_found" },
        "no such connection; list the connections for their current ids",
    )
}

impl ConnectionsRequest {
    /// Combines the pages of cores or brokers.
    pub(crate) fn merge_pages(&self, pages: Vec<Page>) -> Page {
        match &self.operation {
            Operation::List(selection) => Page::merge(selection.limit, pages),
            Operation::Close(_) => Page::merge(0, pages),
        }
    }

    /// Combines the HTTP `responses` of `brokers` into the client's response.
    pub(crate) fn merge(
        &self,
        brokers: &[String],
        responses: &[EncodedResponse],
    ) -> EncodedResponse {
        let (pages, unreachable) = super::activity::parse_parts(brokers, responses);
        let Page { total, rows, end, .. } = self.merge_pages(pages);
        let error = match self.operation {
            Operation::List(_) => {
                let connections = Vec::from_iter(rows.into_values());
                let next = end.and(connections.last()).map(|row| row.id.clone());
                let list = ConnectionList { total, next, unreachable, connections };
                return JsonResponse::ok(&list).encode();
            }
            Operation::Close(_) if total > 0 => {
                return JsonResponse::ok(&ConnectionClosed { closed: true }).encode();
            }
            Operation::Close(_) if unreachable.is_empty() => not_found(),
            Operation::Close(_) => ApiError::new(
                ErrorKind::Http { status: 503, code: "broker_unreachable" },
                format!(
                    "the connection may be on broker {}, which does not respond; retry shortly",
                    unreachable.join(" or ")
                ),
            ),
        };
        EncodedResponse::new(0, |style, out| error.write(style, out))
    }
}

pub(crate) const LIST: Doc = Doc::new(Tag::Statistics, "List connections")
    .note(
        "Lists the tenant's sessions on all brokers. A token with a scope sees those that have \
         workers or subscribers, all on queues that it may manage.",
    )
    .bounds(
        "Each core examines its sessions in short steps. A page has at most 1,000 sessions and 1 \
         MiB of names. A tenant may have 16 requests in progress on each broker.",
    )
    .query::<ListParams>()
    .returns::<ConnectionList>();

pub(crate) const CLOSE: Doc = Doc::new(Tag::Statistics, "Close a connection")
    .note(
        "Closes a listed session with code 1012, after which the client libraries reconnect. Its \
         running calls fail. The response is 404 `connection_not_found` for any other id, or 503 \
         `broker_unreachable` if a broker that does not respond may have it.",
    )
    .bounds("Each core examines its sessions in short steps.")
    .returns::<ConnectionClosed>();

#[cfg(test)]
mod tests {
    use super::*;

    fn page(limit: usize, ids: &[u128], text_bytes: usize) -> Page {
        let mut page = Page::default();
        for &id in ids {
            let name = Some("x".repeat(text_bytes));
            page.offer(limit, id, || Connection { name, ..Connection::default() });
        }
        page
    }

    fn contents(page: Page) -> (Vec<u128>, Option<u128>) {
        (page.rows.into_keys().collect(), page.end)
    }

    #[test]
    fn page_keeps_the_lowest_ids() {
        assert_eq!(contents(page(2, &[5, 9, 1, 7, 3], 0)), (vec![1, 3], Some(5)));
        assert_eq!(contents(page(2, &[5, 1], 0)), (vec![1, 5], None));
    }

    #[test]
    fn merged_page_ends_where_a_part_had_no_room() {
        let pages = vec![page(9, &[1, 4, 8], 0), page(9, &[2, 3, 5], PAGE_BYTES_MAX / 2)];
        assert_eq!(contents(Page::merge(9, pages)), (vec![1, 2, 3, 4], Some(5)));
    }
}
