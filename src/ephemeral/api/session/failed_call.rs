//! Carries the failure of a stored request to the broker that has its reply address.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::types::{CallFailure, FailedCall};
use queen_api::Request;
use queen_types::{ReplyAddress, RequestError};

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Body {
    reply_to: String,
    /// The JSON text of the id, so that it arrives unchanged.
    id: String,
    queue: String,
    has_moved: bool,
}

pub fn encode(failed: &FailedCall) -> Vec<u8> {
    let CallFailure { id, queue, error } = &failed.failure;
    let body = Body {
        reply_to: failed.address.to_string(),
        id: id.to_string(),
        queue: queue.to_string(),
        has_moved: *error == RequestError::OwnerMoved,
    };
    serde_json::to_vec(&body).expect("strings and flags are valid JSON")
}

/// Decodes the result of [`encode`]. Only other brokers can reach its route.
pub fn decode(request: &Request<'_>) -> Result<FailedCall, RequestError> {
    let body: Body = serde_json::from_slice(request.body.text)
        .map_err(|err| RequestError::bad_request(format!("invalid call failure: {err}")))?;
    let queue: Arc<str> = body.queue.into();
    let error = if body.has_moved {
        RequestError::OwnerMoved
    } else {
        RequestError::NoResponders { queue: Arc::clone(&queue) }
    };
    Ok(FailedCall {
        tenant: request.tenant,
        address: ReplyAddress::of(&body.reply_to).unwrap_or_default(),
        failure: CallFailure { id: body.id.into(), queue, error },
    })
}
