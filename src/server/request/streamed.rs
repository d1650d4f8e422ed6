//! Responses that are written piece by piece, as fast as the client reads them.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::{Rc, Weak};

use bytes::{Bytes, BytesMut};

use super::handler::{Handled, RequestHandler};
use crate::dashboard::{self, Asset};
use crate::monitoring::LocalResponse;
use queen_api::ApiError;
use queen_ephemeral::api::listing::Listing;
use queen_http::{ResponseHead, ResponseStyle, insert_header, write_head};
use queen_net::{ConnectionCharge, Connections, Disposition, EVICTION_GRACE_MS};
use queen_runtime as runtime;
use queen_types::limits::UNBUDGETED_BYTES;
use queen_types::{MonoTime, RequestError, RequestId, TenantId};

/// Size of a piece. Together with the HTTP head, it is small enough to be exempt from the response
/// budget, the limit on the memory of unsent responses.
const PIECE_BYTES: usize = UNBUDGETED_BYTES - 1_024;

const NO_ROOM_FOR_REPORT: RequestError = RequestError::Overloaded {
    text: "too many responses are waiting to be read (QUEEN_CONNECTION_BUFFER_BYTES); retry shortly",
};

/// The unwritten part of a response.
#[derive(Debug)]
pub(crate) enum Streamed {
    Listing(Listing),
    Body {
        body: Bytes,
        /// `None` if all clients share the body.
        _charge: Option<Rc<ConnectionCharge>>,
    },
}

/// Starts the response with a file of the dashboard.
pub(super) fn begin_asset(asset: &Asset, style: ResponseStyle, out: &mut BytesMut) -> Handled {
    // The files have their own `Cache-Control`.
    let style = ResponseStyle { no_store: false, ..style };
    let start = out.len();
    let outcome = begin_body(asset.content_type, asset.content.into(), None, style, out);
    insert_header(out, start, dashboard::HEADERS);
    outcome
}

/// The unfinished reports of one core that use the anonymous share, oldest first.
#[derive(Default)]
pub(super) struct AnonymousReports(RefCell<VecDeque<AnonymousReport>>);

struct AnonymousReport {
    request_id: RequestId,
    started_at: MonoTime,
    charge: Weak<ConnectionCharge>,
}

impl AnonymousReports {
    fn add(&self, request_id: RequestId, charge: &Rc<ConnectionCharge>) {
        let mut reports = self.0.borrow_mut();
        reports.retain(|report| report.charge.strong_count() > 0);
        let charge = Rc::downgrade(charge);
        reports.push_back(AnonymousReport { request_id, started_at: runtime::now(), charge });
    }

    /// Closes the connection of the oldest report whose grace period is over, if there is one.
    fn evict_oldest(&self, connections: &Connections<RequestHandler>) -> bool {
        let now = runtime::now();
        let is_old =
            |report: &mut AnonymousReport| report.started_at.after_ms(EVICTION_GRACE_MS) <= now;
        let mut reports = self.0.borrow_mut();
        std::iter::from_fn(|| reports.pop_front_if(is_old))
            .any(|report| report.charge.strong_count() > 0 && connections.evict(report.request_id))
    }
}

/// Starts the response of a `Handler::Local` route. `tenant` is `None` for an anonymous client.
pub(super) fn begin_report(
    handler: &RequestHandler,
    request_id: RequestId,
    response: LocalResponse,
    tenant: Option<TenantId>,
    style: ResponseStyle,
    out: &mut BytesMut,
) -> Handled {
    let RequestHandler { connections, anonymous_reports, .. } = handler;
    if response.body.len() <= PIECE_BYTES || !response.body.is_unique() {
        return begin_body(response.content_type, response.body, None, style, out);
    }
    let budget = connections.connection_budget();
    if budget.is_full(tenant) && (tenant.is_some() || !anonymous_reports.evict_oldest(connections))
    {
        ApiError::from(NO_ROOM_FOR_REPORT).write(style, out);
        return Disposition::Responded(None);
    }
    let charge = Rc::new(budget.charge(tenant, response.body.len()));
    if tenant.is_none() {
        anonymous_reports.add(request_id, &charge);
    }
    begin_body(response.content_type, response.body, Some(charge), style, out)
}

/// Starts a 200 response. It is written in pieces, so that it does not delay other connections and
/// anonymous clients cannot exhaust the response budget.
fn begin_body(
    content_type: &'static str,
    mut body: Bytes,
    charge: Option<Rc<ConnectionCharge>>,
    mut style: ResponseStyle,
    out: &mut BytesMut,
) -> Handled {
    if body.len() > PIECE_BYTES && !style.head_only {
        style.keep_alive = style.keeps_alive_after_stream();
    }
    write_head(out, &ResponseHead::new(200, content_type, style), body.len());
    if style.head_only || !write_piece(&mut body, out) {
        return Disposition::Responded(None);
    }
    Disposition::Streaming(Some(Streamed::Body { body, _charge: charge }))
}

/// Returns `false` after the last piece.
pub(super) fn write_piece(body: &mut Bytes, out: &mut BytesMut) -> bool {
    out.extend_from_slice(&body.split_to(body.len().min(PIECE_BYTES)));
    !body.is_empty()
}
