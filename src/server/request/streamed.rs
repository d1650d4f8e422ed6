//! Responses that are written piece by piece, as fast as the client reads them.

use bytes::{Bytes, BytesMut};

use crate::ephemeral::api::listing::Listing;
use crate::http::{ResponseHead, ResponseStyle, write_head};
use crate::limits::UNBUDGETED_BYTES;
use crate::net::CallOutcome;

/// Size of a piece. Together with the HTTP head, it is small enough to be exempt from the response
/// budget, the limit on the memory of unsent responses.
const PIECE_BYTES: usize = UNBUDGETED_BYTES - 1_024;

/// The unwritten part of a response.
#[derive(Debug)]
pub enum Streamed {
    Listing(Listing),
    Body(Bytes),
}

/// Starts a 200 response for a route that needs no token. It is written in pieces, so that
/// anonymous clients cannot exhaust the response budget.
pub(crate) fn begin_public<D>(
    content_type: &'static str,
    mut body: Bytes,
    mut style: ResponseStyle,
    out: &mut BytesMut,
) -> CallOutcome<D, Streamed> {
    if body.len() > PIECE_BYTES && !style.head_only {
        style.keep_alive = style.keeps_alive_after_stream();
    }
    write_head(
        out,
        &ResponseHead::new(200, content_type, style),
        body.len(),
    );
    if style.head_only || !write_piece(&mut body, out) {
        return CallOutcome::Responded(None);
    }
    CallOutcome::Streaming(Some(Streamed::Body(body)))
}

/// Returns `false` after the last piece.
pub(crate) fn write_piece(body: &mut Bytes, out: &mut BytesMut) -> bool {
    out.extend_from_slice(&body.split_to(body.len().min(PIECE_BYTES)));
    !body.is_empty()
}
