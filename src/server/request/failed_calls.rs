//! Sends the failures of stored requests to their reply addresses, on this broker or another one.
//!
//! A failure is sent at most once. If it is lost, the call times out.

use super::forwarding::RelayRequest;
use super::handler::RequestHandler;
use crate::core::ShardCore;
use queen_ephemeral::types::FailedCall;
use queen_runtime as runtime;
use queen_types::PlacementKey;

/// Failures that a core sends before it yields.
const FAILURES_STEP_MAX: usize = 256;

/// Fails the requests in this core's shard that no consumer has received, with `owner_moved`, and
/// sends the failures. The shard accepts no further requests. For shutdown.
pub(crate) async fn return_requests(handler: &RequestHandler) {
    handler.with_core(ShardCore::return_requests);
    while send_some(handler) {
        runtime::yield_now().await;
    }
}

/// Sends some of the shard's failures. Returns whether more may be left.
pub(super) fn send_some(handler: &RequestHandler) -> bool {
    for _ in 0..FAILURES_STEP_MAX {
        let Some(failed) = handler.event_loop.next_failed_call() else {
            return false;
        };
        send(handler, failed);
    }
    true
}

fn send(handler: &RequestHandler, failed: FailedCall) {
    let key = PlacementKey::new(failed.tenant, &failed.address.to_string());
    if handler.registry.placement().owns(key) {
        handler.with_core(|core, _| core.fail_call(Box::new(failed)));
    } else {
        let request_id = handler.relays.borrow().next_internal_id();
        handler.relay(failed.tenant, RelayRequest::for_failed_call(key, &failed), request_id);
    }
}
