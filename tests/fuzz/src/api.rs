//! The router and the path, query and body decoders of every route.

use bytes::BytesMut;
use queen_http::{ResponseStyle, response_head_len};
use queen_server::testing::{decode_request, is_valid_payload};
use queen_test_support::requests;

use crate::Check;
use crate::http::with_head;

const UUID: &str = "018f4d3e-2b7c-7e0f-9d6e-0a1b2c3d4e5f";

pub(crate) fn checks() -> Vec<Check> {
    vec![Check::new(request, seeds())]
}

/// A request for each route. The body is everything after the head, so mutations can resize it.
pub(crate) fn seeds() -> impl Iterator<Item = String> {
    let routes = requests::listed().chain(requests::generated()).map(|sample| {
        let text = format!("{} {} HTTP/1.0\r\n\r\n{}", sample.method, sample.target, sample.body);
        let numbers = ["$PARTITION", "$DEAD_LETTER", "$QUERY", "$LOCK"];
        numbers.iter().fold(text.replace("$LEASE", UUID), |text, name| text.replace(name, "17"))
    });
    let headers =
        format!("host: a.localhost:1\r\norigin: http://a.localhost:1\r\nx-queen-tenant: {UUID}");
    routes.chain([format!("GET /api/v1/pop?task=a HTTP/1.1\r\n{headers}\r\n\r\n")])
}

/// An accepted request is still valid after forwarding, and an error has the documented shape.
fn request(data: &[u8]) {
    match with_head(data, decode_request) {
        Some(Ok(Some(payload))) => assert!(is_valid_payload(&payload)),
        Some(Err(err)) => {
            assert!(err.status() < 500 || err.status() == 501, "{err:?}");
            let mut out = BytesMut::new();
            err.write(ResponseStyle::CLOSING, &mut out);
            let body: serde_json::Value =
                serde_json::from_slice(&out[response_head_len(&out)..]).unwrap();
            assert!(body["error"].is_string() && body["code"].is_string());
        }
        _ => {}
    }
}
