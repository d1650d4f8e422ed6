//! A response whose body is sent as the service produces it. Its request stays pending until the
//! end, so the connection notices a client that leaves, and holds back later responses.

use std::future::poll_fn;
use std::task::Poll;

use bytes::BytesMut;

use super::{Connections, HttpService};
use queen_http::{ResponseStyle, end_streamed_response};
use queen_types::RequestId;

/// The rest of a response whose head has been queued. It must be finished, unless its connection
/// has closed.
pub struct ChunkedResponse<'a, S: HttpService> {
    connections: &'a Connections<S>,
    request_id: RequestId,
    pub style: ResponseStyle,
}

impl<S: HttpService> Connections<S> {
    /// Waits for the earlier responses of a pending request's connection, and then queues the head
    /// that `write_head` appends. Returns `None` if the request is no longer pending.
    pub async fn start_chunked(
        &self,
        request_id: RequestId,
        write_head: impl FnOnce(ResponseStyle, &mut BytesMut),
    ) -> Option<ChunkedResponse<'_, S>> {
        self.flushed(request_id).await?;
        let handle = self.handle_for(request_id)?;
        let (style, tag) = handle.outbox.borrow().pending(request_id.request)?;
        let mut head = BytesMut::new();
        write_head(style, &mut head);
        self.service().on_deferred_response(request_id, tag, &head);
        handle.outbox.borrow_mut().push_partial(head);
        handle.wake.notify();
        Some(ChunkedResponse { connections: self, request_id, style })
    }

    /// Waits until the request is the oldest of its connection, and all output has been written.
    /// Returns `None` if the connection closes first.
    async fn flushed(&self, request_id: RequestId) -> Option<()> {
        poll_fn(|context| {
            let Some(handle) = self.handle_for(request_id) else {
                return Poll::Ready(None);
            };
            if handle.outbox.borrow().is_written_before(request_id.request) {
                return Poll::Ready(Some(()));
            }
            handle.flush_waiters.borrow_mut().push(context.waker().clone());
            Poll::Pending
        })
        .await
    }
}

impl<S: HttpService> ChunkedResponse<'_, S> {
    /// Sends the output of `queen_http::write_chunk`, and waits until the kernel has accepted it.
    /// Returns `None` if the connection has closed.
    pub async fn send(&self, chunk: BytesMut) -> Option<()> {
        let handle = self.connections.handle_for(self.request_id)?;
        handle.outbox.borrow_mut().push_partial(chunk);
        handle.wake.notify();
        drop(handle);
        self.connections.flushed(self.request_id).await
    }

    /// Ends the body, and completes the request.
    pub fn finish(self) {
        let ChunkedResponse { connections, request_id, style } = self;
        // Only closing the connection can end this body, and later responses must not extend it.
        if style.keep_alive && !style.keeps_alive_after_stream() {
            return connections.drop_request(request_id);
        }
        connections.core.release_body(request_id);
        let Some(handle) = connections.handle_for(request_id) else {
            return;
        };
        let mut outbox = handle.outbox.borrow_mut();
        if let Some(mut buffer) = outbox.begin_response(request_id.request) {
            end_streamed_response(&mut buffer.bytes, style);
            outbox.end_response(buffer, None);
            handle.wake.notify();
        }
    }
}
