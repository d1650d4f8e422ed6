//! Responses that are written piece by piece, as fast as the client reads them.

use bytes::{Bytes, BytesMut};

use super::handler::Handled;
use crate::dashboard::{self, Asset};
use crate::monitoring::LocalResponse;
use queen_api::ApiError;
use queen_ephemeral::api::listing::Listing;
use queen_http::{ResponseHead, ResponseStyle, insert_header, write_head};
use queen_net::{ConnectionBudget, ConnectionCharge, Disposition};
use queen_types::limits::UNBUDGETED_BYTES;
use queen_types::{RequestError, TenantId};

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
        _charge: Option<ConnectionCharge>,
    },
}

/// Starts the response with a file of the dashboard.
pub(super) fn begin_asset(asset: &Asset, style: ResponseStyle, out: &mut BytesMut) -> Handled {
    let start = out.len();
    let outcome = begin_body(asset.content_type, asset.content.into(), None, style, out);
    insert_header(out, start, dashboard::HEADERS);
    outcome
}

/// Starts the response of a `Handler::Local` route. `tenant` is `None` if it needs no token.
pub(super) fn begin_report(
    response: LocalResponse,
    budget: &ConnectionBudget,
    tenant: Option<TenantId>,
    style: ResponseStyle,
    out: &mut BytesMut,
) -> Handled {
    let needs_memory = response.body.len() > PIECE_BYTES && response.body.is_unique();
    if needs_memory && budget.is_full(tenant) {
        ApiError::from(NO_ROOM_FOR_REPORT).write(style, out);
        return Disposition::Responded(None);
    }
    let charge = needs_memory.then(|| budget.charge(tenant, response.body.len()));
    begin_body(response.content_type, response.body, charge, style, out)
}

/// Starts a 200 response. It is written in pieces, so that it does not delay other connections and
/// anonymous clients cannot exhaust the response budget.
fn begin_body(
    content_type: &'static str,
    mut body: Bytes,
    charge: Option<ConnectionCharge>,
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
