//! Streamed replies: the caller's iterator, and the worker's side of the flow control.

use std::future::poll_fn;
use std::marker::PhantomData;
use std::mem;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_core::Stream;
use tokio::time::Instant;

use crate::broadcast::Accepted;
use crate::data::{Content, END, Header, PART, REPLY};
use crate::session::{Session, Window};
use crate::{Client, Decode, Encode, Error, Request, RequestOptions};

const STREAM_TIMEOUT: Duration = Duration::from_secs(60);
/// See "Streams" in docs/reference/sessions.md.
const WINDOW_BYTES: usize = 256 * 1024;
const PART_BYTES: usize = 256;
const CREDIT_BYTES_MIN: usize = WINDOW_BYTES / 4;

fn window_bytes(part: &Content) -> usize {
    PART_BYTES + part.headers.len() + part.payload.len()
}

/// The parts of the reply to [`Client::request_stream`]. Drop it to cancel the handler.
///
/// It ends without an error only if the reply is complete. Nothing follows an error.
#[must_use = "dropping it cancels the call"]
pub struct Parts<R> {
    /// `None` once the call has ended.
    call: Option<Accepted>,
    /// The size of the consumed parts for which no credit has been sent.
    consumed_bytes: usize,
    deadline: Instant,
    part_type: PhantomData<fn() -> R>,
}

impl<R: Decode> Parts<R> {
    /// Waits for the next part, and returns `None` after the last. Cancel safe.
    ///
    /// # Errors
    /// As for [`Client::request`].
    pub async fn next(&mut self) -> Option<Result<R, Error>> {
        poll_fn(|context| Pin::new(&mut *self).poll_next(context)).await
    }
}

impl<R: Decode> Stream for Parts<R> {
    type Item = Result<R, Error>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        let Some(call) = &mut this.call else { return Poll::Ready(None) };
        let frame = match ready!(call.poll_next(context)) {
            Ok(frame) if frame.header.kind != END => frame,
            end => {
                this.call = None;
                return Poll::Ready(end.err().map(Err));
            }
        };
        let is_last = frame.ends_call();
        this.consumed_bytes += window_bytes(&frame.content);
        let part = frame.into_outcome();
        let part = part.and_then(|part| R::decode(Request::new(part, this.deadline)?));
        if is_last || part.is_err() {
            this.call = None;
        } else if this.consumed_bytes >= CREDIT_BYTES_MIN {
            call.guard.give_credit(mem::take(&mut this.consumed_bytes));
        }
        Poll::Ready(Some(part))
    }
}

impl Client {
    /// Calls one [streaming worker](Client::serve_stream) at most once, and returns when the first
    /// part of its reply has arrived. The reply of any other worker is a single part.
    ///
    /// `options` is a timeout or [`RequestOptions`]. The timeout is for the whole stream. The
    /// handler pauses while 256 KiB of its parts are unread.
    ///
    /// # Errors
    /// As for [`Client::request`]. An error of the handler is an item of the stream.
    pub async fn request_stream<R: Decode>(
        &self,
        service: &str,
        payload: impl Encode,
        options: impl Into<RequestOptions>,
    ) -> Result<Parts<R>, Error> {
        let mut call = options.into().into_call(service, payload, STREAM_TIMEOUT)?;
        call.flags |= PART;
        let deadline = call.deadline;
        let accepted = Accepted::start(self, &call).await?;
        Ok(Parts { call: Some(accepted), consumed_bytes: 0, deadline, part_type: PhantomData })
    }
}

/// Sends the parts of one call.
pub(crate) struct PartSender {
    session: Arc<Session>,
    call: Header,
    window: Arc<Window>,
}

impl PartSender {
    pub(crate) fn new(session: Arc<Session>, call: Header) -> PartSender {
        let window = Arc::<Window>::default();
        session.0.state().windows.insert((call.member, call.id), Arc::clone(&window));
        PartSender { session, call, window }
    }

    /// Queues a part, and waits until the window has room for another.
    pub(crate) async fn send(&self, part: Content) -> Result<(), Error> {
        let Window { used_bytes, has_credit } = &*self.window;
        used_bytes.fetch_add(window_bytes(&part), Relaxed);
        let header = Header { kind: REPLY, flags: PART, value: 0, ..self.call };
        self.session.0.send_checked(header, part)?;
        // A stream that is always ready would otherwise delay its own parts, and other calls.
        tokio::task::yield_now().await;
        while used_bytes.load(Relaxed) >= WINDOW_BYTES {
            has_credit.notified().await;
        }
        Ok(())
    }
}

impl Drop for PartSender {
    fn drop(&mut self) {
        self.session.0.state().windows.remove(&(self.call.member, self.call.id));
    }
}
