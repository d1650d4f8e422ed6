//! Gives fuzz targets access to the parsers of the peer protocol.

use bytes::BytesMut;

use super::frame::Decoder;
use super::handshake::Handshake;
use super::secret::Secret;
use super::view::PeerStatus;
use queen_http::Head;

/// Decodes a stream up to its first error, and encodes the frames again.
pub fn reencode_frames<'a>(reads: impl IntoIterator<Item = &'a [u8]>) -> BytesMut {
    let mut decoder = Decoder::default();
    let mut input = BytesMut::new();
    let mut out = BytesMut::new();
    for read in reads {
        input.extend_from_slice(read);
        while let Some(frame) = decoder.next(&mut input).transpose() {
            let Ok(frame) = frame else {
                return out;
            };
            frame.encode(&mut out);
        }
    }
    out
}

/// Whether a broker with a random secret would accept the hello in `head`.
pub fn accepts_hello(head: &Head<'_>) -> bool {
    Handshake::from_hello(&Secret::generate(), "", head).is_some()
}

/// Whether a peer's response to a request for its view can be decoded.
pub fn is_valid_view(json: &[u8]) -> bool {
    serde_json::from_slice::<PeerStatus>(json).is_ok()
}
