//! A worker echoes each call, and a caller makes a new call to the service `echo` for each reply.

use memchr::{memchr, memrchr};

use crate::connection::Output;
use crate::responses::{check, websocket_header};

// See docs/reference/sessions.md.
const FRAME_HEADER_BYTES: usize = 24;
const CALL: u32 = 1;
const REPLY: u32 = 2;
const JSON_FLAG: u32 = 1 << 8;
const SERVICE: &[u8] = b"echo";
const TIMEOUT_MS: u32 = 60_000;
const BINARY: u8 = 0x82;
const CLOSE: u8 = 0x88;
/// Has a 16-bit length, and a mask of zero.
const MESSAGE_HEADER: [u8; 8] = [BINARY, 0xFE, 0, 0, 0, 0, 0, 0];
/// Leaves room for one more frame within that length.
const MESSAGE_BYTES_MAX: usize = 60_000;

/// Handles one WebSocket message, and returns the number of completed calls.
pub fn answer_session(message: &[u8], output: &mut Output) -> usize {
    check(message[0] != CLOSE, message);
    // Any later message answers a ping.
    if message[0] != BINARY {
        return 0;
    }
    let (header_bytes, _) = websocket_header(message).expect("a complete message");
    let mut frames = &message[header_bytes..];
    let mut completed = 0;
    while let Some((header, rest)) = frames.split_first_chunk::<FRAME_HEADER_BYTES>() {
        let [first, id, member, _, headers_bytes, payload_bytes] =
            std::array::from_fn(|index| u32::from_le_bytes(header.as_chunks().0[index]));
        let (kind, name_bytes) = (first & 0xFF, first >> 16);
        check(kind == CALL || kind == REPLY, frames);
        let payload;
        (payload, frames) =
            rest[(name_bytes + headers_bytes) as usize..].split_at(payload_bytes as usize);
        if kind == CALL {
            let reply = [REPLY | JSON_FLAG, id, member, 0, 0, payload_bytes];
            append_frame(output, reply, b"", payload);
        } else {
            let first = CALL | JSON_FLAG | (SERVICE.len() as u32) << 16;
            append_frame(output, [first, id, 0, TIMEOUT_MS, 0, payload_bytes], SERVICE, payload);
            completed += 1;
        }
    }
    completed
}

fn append_frame(output: &mut Output, header: [u32; 6], name: &[u8], payload: &[u8]) {
    let message = &mut output.unsent;
    if message.is_empty() {
        message.extend_from_slice(&MESSAGE_HEADER);
    }
    message.extend_from_slice(header.map(u32::to_le_bytes).as_flattened());
    message.extend_from_slice(name);
    message.extend_from_slice(payload);
    let length = u16::try_from(message.len() - MESSAGE_HEADER.len()).expect("a small payload");
    message[2..4].copy_from_slice(&length.to_be_bytes());
    if message.len() > MESSAGE_BYTES_MAX {
        output.flush();
    }
}

/// Handles one NATS operation, and returns the number of completed calls.
pub fn answer_nats(operation: &[u8], serial: &mut u32, output: &mut Output) -> usize {
    let unsent = &mut output.unsent;
    if let Some(inbox_and_payload) = operation.strip_prefix(b"MSG echo 1 ") {
        unsent.extend_from_slice(b"PUB ");
        unsent.extend_from_slice(inbox_and_payload);
    } else if operation.starts_with(b"MSG _INBOX") {
        // Like the libraries, the caller has a new subject for each reply.
        *serial = serial.wrapping_add(1);
        unsent.extend_from_slice(b"PUB echo _INBOX.aaaaaaaaaaaaaaaaaaaaaa.");
        unsent.extend((0..8).map(|digit| b'a' + ((*serial >> (4 * digit)) & 15) as u8));
        let line = &operation[..memchr(b'\n', operation).expect("a complete line")];
        unsent.extend_from_slice(&operation[memrchr(b' ', line).expect("a length")..]);
        return 1;
    } else if operation.starts_with(b"PING") {
        unsent.extend_from_slice(b"PONG\r\n");
    }
    0
}
