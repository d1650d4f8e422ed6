//! Gives tests and fuzz targets access to the encodings of the peer protocol.

use bytes::BytesMut;
use uuid::Uuid;

use super::LinkReport;
use super::frame::{Decoder, Frame, PeerRequest, PeerResponse, encode_fragment};
use super::handshake::Handshake;
use super::secret::Secret;
use super::view::PeerStatus;
use queen_http::{EncodedResponse, Head, Written};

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

/// Decodes a peer's response to a request for its view, and encodes it again.
pub fn reencode_view(json: &str) -> serde_json::Result<String> {
    serde_json::to_string(&serde_json::from_str::<PeerStatus>(json)?)
}

/// The name and the encoding of a frame of each kind.
pub fn sample_frames() -> Vec<(&'static str, BytesMut)> {
    let (id, lease_id) = (1, Uuid::from_u128(2));
    let request = PeerRequest { payload: "request".into(), waited_ms: 3, connection: 4 };
    let http = EncodedResponse::from_parts(Written { status: 200, body_bytes: 2 }, "\r\n{}".into());
    let response = PeerResponse { http: http.expect("it is complete"), lease_id: Some(lease_id) };
    let report: LinkReport =
        serde_json::from_str(r#"{"silence_ms":{"1":2},"absence_ms":{"1":2},"excluded":[3]}"#)
            .expect("it is valid");
    let report = serde_json::to_vec(&report).expect("it has only numbers");
    let frames = [
        ("Request", Frame::Request { id, request }),
        ("Response", Frame::Response { id, response }),
        ("Message", Frame::Message { fields: "fields".into(), body: "body".into() }),
        ("Announce", Frame::Announce { id }),
        ("Rejected", Frame::Rejected { id }),
        ("Credit", Frame::Credit { id }),
        ("Cancel", Frame::Cancel { id }),
        ("HalfClose", Frame::HalfClose { id }),
        ("Release", Frame::Release { lease_id }),
        ("Delivered", Frame::Delivered { lease_id }),
        ("Stopping", Frame::Stopping),
        ("GoAway", Frame::GoAway),
        ("GetView", Frame::GetView),
        ("View", Frame::View("{}".into())),
        ("Ping", Frame::Ping(report.into())),
    ];
    let mut out = BytesMut::new();
    encode_fragment(&b"part"[..], &mut out);
    let mut samples = vec![("Fragment", out.split())];
    for (name, frame) in frames {
        frame.encode(&mut out);
        assert_eq!(Decoder::default().next(&mut out.clone()).ok().flatten(), Some(frame));
        samples.push((name, out.split()));
    }
    samples
}
