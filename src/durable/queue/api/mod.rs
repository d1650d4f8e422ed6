//! HTTP handlers for durable queues. Each verb's file has its request decoder and response encoder.
//!
//! Push, pop and ack are hot paths and use hand-written codecs; the other routes use serde derive.

pub mod ack;
pub mod ack_and_pop;
pub mod configure;
pub mod delete;
pub mod extend;
mod options;
pub mod pop;
pub mod purge;
pub mod push;
mod schema;
#[cfg(test)]
pub(crate) mod testing;
pub(crate) mod validate;

use bytes::BytesMut;
use serde_json::json;
use uuid::{ContextV7, Timestamp, Uuid};

pub(crate) use self::options::{OptionLayerView, OptionsView, unset_options};
use crate::types::MessageAddress;
use queen_api::JsonResponse;
use queen_api::timestamp::put_timestamp;
use queen_api::write_json::{put, put_number};

/// The 404 response of the admin routes that address a single message.
pub(crate) fn message_not_found(address: &MessageAddress, detail: &str) -> JsonResponse {
    let body = json!({
        "success": false,
        "partitionId": address.raw_partition_id,
        "transactionId": address.transaction_id,
        "error": "Message not found",
        "code": "not_found",
        "message": detail,
    });
    JsonResponse::new(404, &body)
}

/// Generates a UUIDv7. The ids of one thread ascend, so spooled messages sort in their order.
fn new_id() -> Uuid {
    thread_local!(static CONTEXT: ContextV7 = const { ContextV7::new() });
    CONTEXT.with(|context| Uuid::new_v7(Timestamp::now(context)))
}

/// Writes a JSON array with one object per item.
pub(crate) fn put_objects<T>(
    out: &mut BytesMut,
    items: &[T],
    put_fields: fn(&mut BytesMut, usize, &T),
) {
    put(out, "[");
    for (index, item) in items.iter().enumerate() {
        put(out, if index > 0 { ",{" } else { "{" });
        put_fields(out, index, item);
        put(out, "}");
    }
    put(out, "]");
}

fn put_index(out: &mut BytesMut, index: usize) {
    put(out, "\"index\":");
    put_number(out, index);
}

fn put_expiry(out: &mut BytesMut, expires_us: Option<i64>) {
    put(out, ",\"expiresAt\":");
    match expires_us {
        Some(time_us) => put_timestamp(out, time_us),
        None => put(out, "null"),
    }
}

fn put_uuid(out: &mut BytesMut, id: &Uuid) {
    let mut text = Uuid::encode_buffer();
    put(out, "\"");
    put(out, id.hyphenated().encode_lower(&mut text));
    put(out, "\"");
}
