//! Computes this broker's part of an activity request. It searches all of a tenant's queues, so it
//! runs on an offload thread. `forwarding` merges the parts.

use std::sync::Arc;
use std::time::Duration;

use super::handler::RequestHandler;
use crate::core::{Response, Submission};
use crate::monitoring::activity::{ActivityPart, ActivityRequest};
use queen_runtime as runtime;
use queen_types::{RequestId, TenantId};

/// How long a request waits for the samplers that it has woken.
const SNAPSHOT_TIMEOUT_MS: u64 = 1_500;
const SNAPSHOT_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Examining a queue takes about as long as decoding this many bytes.
const QUEUE_COST_BYTES: usize = 64;

#[inline(never)]
pub(super) fn start(
    handler: &RequestHandler,
    request_id: RequestId,
    tenant: TenantId,
    request: ActivityRequest,
) -> Submission<Response<'static>> {
    let broker = Arc::clone(&handler.broker);
    let part = match ActivityPart::begin(broker, &handler.view(), tenant, request) {
        Ok(part) => part,
        Err(err) => return Submission::error(err),
    };
    let connections = handler.connections.clone();
    let deadline = runtime::now().after_ms(SNAPSHOT_TIMEOUT_MS);
    runtime::spawn(async move {
        while part.should_wait() && runtime::now() < deadline {
            runtime::sleep(SNAPSHOT_POLL_INTERVAL).await;
        }
        let handler = connections.service();
        let thread = handler.offload.for_bytes(part.queue_count() * QUEUE_COST_BYTES);
        let response = thread.run(Some(tenant), move || part.compute()).await;
        handler.responder().send(request_id, Response::Json(response));
    });
    Submission::Pending
}
