//! The opening handshake of a WebSocket (RFC 6455 section 4.2).

use bytes::Bytes;
use tungstenite::handshake::derive_accept_key;

use queen_http::{Framing, Head, ParseError, Version};

/// The length of 16 bytes in base64.
const KEY_BYTES: usize = 24;

/// Returns the response that accepts the handshake in `head`.
///
/// # Errors
/// The request is not a valid handshake.
pub fn accept(head: &Head<'_>) -> Result<Bytes, ParseError> {
    let has_token = |name, token: &[u8]| {
        let mut tokens = head.fields(name).flat_map(|value| value.split(|&byte| byte == b','));
        tokens.any(|one| one.trim_ascii().eq_ignore_ascii_case(token))
    };
    let is_upgrade = head.version == Version::Http11
        && matches!(head.framing, Framing::None | Framing::Length(0))
        && has_token("connection", b"upgrade")
        && has_token("upgrade", b"websocket")
        && has_token("sec-websocket-version", b"13");
    let key = head.field("sec-websocket-key").filter(|key| is_upgrade && key.len() == KEY_BYTES);
    let response = format!(
        "HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
         Sec-WebSocket-Accept: {}\r\n\r\n",
        derive_accept_key(key.ok_or(ParseError::NOT_A_WEBSOCKET)?)
    );
    Ok(response.into())
}
