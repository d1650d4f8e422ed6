//! One HTTP/1.1 connection to the target, which outlasts a cancelled call.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::time::Duration;

use http_body_util::Full;
use hyper::body::Bytes;
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use queen_rpc::SlotGuard;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::task::JoinHandle;
use tokio::time::timeout;

/// The longest that a cancelled request keeps its slot.
pub(super) const ABANDON_AFTER: Duration = Duration::from_secs(60);

/// The capacity that a request occupies.
pub(super) struct Slot {
    pub _at_target: OwnedSemaphorePermit,
    pub _at_broker: Option<SlotGuard>,
}

/// Dropping it closes the socket.
pub(super) struct Connection {
    pub sender: SendRequest<Full<Bytes>>,
    pub task: JoinHandle<()>,
    cancel: oneshot::Sender<Slot>,
}

impl Connection {
    /// Calls `on_closed` once the connection accepts no more requests.
    pub(super) async fn start(
        socket: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        on_closed: impl FnOnce() + Send + 'static,
    ) -> io::Result<Connection> {
        let handshake =
            http1::Builder::new().title_case_headers(true).handshake(TokioIo::new(socket));
        let (sender, mut driver) = handshake.await.map_err(io::Error::other)?;
        let (cancel, cancelled) = oneshot::channel();
        let task = tokio::spawn(async move {
            let slot = tokio::select! {
                // The driver would end as soon as it saw that the response is no longer awaited.
                // It cannot see that first, because the runtime has one thread.
                biased;
                slot = cancelled => slot.ok(),
                // An error also reaches the request that it affects.
                _ = &mut driver => None,
            };
            let socket = driver.into_parts().io.into_inner();
            on_closed();
            if slot.is_some() {
                let _ = timeout(ABANDON_AFTER, half_close_and_wait(socket)).await;
            }
        });
        Ok(Connection { sender, task, cancel })
    }

    /// Cancels the request in progress. Many servers keep working, so `slot` is held until the
    /// target sends more or closes.
    pub(super) fn cancel(self, slot: Slot) {
        let _ = self.cancel.send(slot);
    }
}

/// Does not read to the end, because some servers stop a stream only when a write fails.
async fn half_close_and_wait(mut socket: impl AsyncRead + AsyncWrite + Unpin) -> io::Result<()> {
    poll_fn(|context| {
        // With TLS, this stays pending while the target does not read.
        let _ = Pin::new(&mut socket).poll_shutdown(context);
        Pin::new(&mut socket).poll_read(context, &mut ReadBuf::new(&mut [0]))
    })
    .await
}
