//! Ends the requests of a session early, because its client has cancelled them or has left.
//!
//! Pops and reads are cancelled. A write runs to its end and only loses its response, so an ack that
//! is followed by a close is not lost.

use std::time::Duration;

use super::SessionDriver;
use queen_net::HttpService;
use queen_runtime as runtime;
use queen_types::RequestId;

/// The requests that are cancelled or requeued without yielding.
const STEP_REQUESTS: usize = 128;

/// How long a session that is ending waits for its writes.
const LAST_WRITES_MS: u64 = 10_000;
const POLL_INTERVAL: Duration = Duration::from_millis(5);

impl SessionDriver {
    /// Ends a request without a response, or takes back the messages of its response.
    #[cold]
    pub(super) fn cancel_request(&self, id: u32) {
        let (cancelled, delivery) = self.requests(|it| {
            it.generation = self.next_generation();
            (it.pending.abandon(id, false), it.unconfirmed.remove(&self.socket, id))
        });
        if let Some(generation) = cancelled {
            self.cancel(id, generation);
        }
        self.handler().responder().requeue(delivery);
    }

    /// For a session that is ending. None of its requests gets a response from now on.
    pub(super) async fn cancel_requests(&self) {
        self.abandon_requests(false).await;
    }

    /// Keeps a closed session, and so the charges of its writes, until those have ended.
    pub(super) async fn finish_writes(&self) {
        self.wait_for_running_requests().await;
        self.abandon_requests(true).await;
    }

    pub(super) fn has_running_requests(&self) -> bool {
        self.with_requests(|it| it.pending.running() > 0) == Some(true)
    }

    /// Waits until only long polls are left, within a time limit.
    pub(super) async fn wait_for_running_requests(&self) {
        let deadline = runtime::now().after_ms(LAST_WRITES_MS);
        while self.has_running_requests()
            && self.connections.is_listening()
            && runtime::now() < deadline
        {
            self.socket.excuse_silence();
            runtime::sleep(POLL_INTERVAL).await;
        }
    }

    /// Requeues the messages of the responses that were not written. Nothing may be written afterwards.
    pub(super) async fn requeue_unwritten(&self) {
        let unwritten = self.with_requests(|it| it.unconfirmed.take_unwritten(&self.socket));
        in_steps(unwritten, |delivery| self.handler().responder().requeue(Some(delivery))).await;
    }

    async fn abandon_requests(&self, is_final: bool) {
        let cancelled = self.with_requests(|it| it.pending.abandon_all(is_final));
        in_steps(cancelled, |(id, generation)| self.cancel(id, generation)).await;
    }

    fn cancel(&self, id: u32, generation: u64) {
        let handler = self.handler();
        handler.cancel(RequestId::of_session(handler.core_id, self.slot, generation, id));
    }
}

async fn in_steps<T>(items: Option<Vec<T>>, action: impl Fn(T)) {
    for (count, item) in (1..).zip(items.into_iter().flatten()) {
        action(item);
        if count % STEP_REQUESTS == 0 {
            runtime::yield_now().await;
        }
    }
}
