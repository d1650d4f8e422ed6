//! Staged close (RFC 9112 section 9.6). Closing a socket with unread data sends RST, which can make
//! the peer discard our last response. Many clients read it only after sending their whole body.

use bytes::BytesMut;

use queen_runtime::{self as runtime, Stream};

/// Input discarded before the task yields.
const STEP_BYTES: usize = 64 * 1024;

/// Sends FIN, then discards input until EOF or `timed_out`. The caller must shut
/// the socket down at the timeout to interrupt a blocked read.
pub(super) async fn close_in_stages(
    mut stream: &Stream,
    mut buffer: BytesMut,
    timed_out: impl Fn() -> bool,
) -> BytesMut {
    if let Some(tls) = stream.tls() {
        tls.notify_close();
        stream = tls.plain();
    }
    stream.shutdown_write();
    let mut discarded = 0;
    loop {
        buffer.clear();
        let (result, returned) = stream.read(buffer, usize::MAX).await;
        buffer = returned;
        match result {
            Ok(count) if count > 0 => discarded += count,
            _ => return buffer,
        }
        if timed_out() {
            return buffer;
        }
        if discarded >= STEP_BYTES {
            discarded = 0;
            runtime::yield_now().await;
        }
    }
}
