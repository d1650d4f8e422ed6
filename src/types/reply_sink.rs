//! The interface through which worker threads reply, without depending on the server's channels.

use super::{RequestError, RequestId};

/// Delivers replies of type `T` to the cores that own the requests' connections. Never waits for
/// the receiver.
pub trait ReplySink<T>: Send + 'static {
    /// Queues a reply. Replies to [`RequestId::NONE`] are discarded.
    fn send(&mut self, request_id: RequestId, result: Result<T, RequestError>);

    /// Wakes the receivers. Returns `true` if a full channel left replies unsent, in which case the
    /// caller must flush again soon.
    fn flush(&mut self) -> bool;
}
