//! The reading half of a WebSocket: receives messages within the request budget, and answers pings.

use std::io;
use std::time::Duration;

use bytes::BytesMut;
use tungstenite::protocol::frame::coding::Control;

use super::decoder::{Decoder, Event, Payload};
use super::end_user::PAUSE_INTERVAL;
use super::{CloseReason, WebSocket};
use crate::ConnectionCharge;
use crate::pace::Pace;
use queen_runtime as runtime;
use queen_types::limits::UNBUDGETED_BYTES;
use queen_types::{BufferCharge, UserAccount, UserCharge, UserResource};

/// The buffer of an idle session. It must hold a control frame.
const READ_BYTES_MIN: usize = 1024;
const READ_BYTES_MAX: usize = 64 * 1024;

/// Reads after which the task yields, because on epoll they need not suspend it.
const READS_PER_TURN: u32 = 64;

/// The input after which an anonymous client is closed. Its pings are not paced otherwise.
const ANONYMOUS_BYTES_MAX: usize = 2 * queen_types::limits::UNBUDGETED_BYTES;

/// The request budget is polled, because other cores can free space in it.
const BUDGET_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A complete message from the client.
#[derive(Debug)]
pub struct Message {
    pub payload: Payload,
    /// Counts the message against the request budget.
    pub charge: BufferCharge,
}

/// Why no further message will arrive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadEnd {
    /// The client has sent a close frame, and processes no more output.
    Closed,
    /// The connection has ended without that, or the broker is closing it.
    Left,
    /// The broker must close the WebSocket with this reason.
    Failed(CloseReason),
}

/// Reads the messages of one [`WebSocket`].
#[derive(Debug, Default)]
pub struct Reader {
    input: BytesMut,
    decoder: Decoder,
    charge: BufferCharge,
    /// Counts an end user's large message, until the next one is requested.
    user_charge: Option<Box<UserCharge>>,
    /// Set while reads use a buffer of [`READ_BYTES_MAX`].
    large_buffer: Option<ConnectionCharge>,
    /// Small reads since the last yield. A large one counts as several.
    reads: u32,
    received_bytes: usize,
}

impl Reader {
    /// Waits for the next message of up to `bytes_max`. Not cancel-safe.
    pub async fn next<D>(
        &mut self,
        socket: &WebSocket<D>,
        bytes_max: usize,
    ) -> Result<Message, ReadEnd> {
        self.user_charge = None;
        while !socket.is_closing() {
            match self.decoder.next(&mut self.input, bytes_max).map_err(ReadEnd::Failed)? {
                Event::NeedsInput
                    if !socket.limit_entry.is_admitted()
                        && self.received_bytes > ANONYMOUS_BYTES_MAX =>
                {
                    return Err(ReadEnd::Failed(CloseReason::ANONYMOUS_INPUT));
                }
                Event::NeedsInput => self.receive(socket).await?,
                Event::NeedsCapacity(bytes) => {
                    let final_bytes = self.decoder.final_bytes(bytes, bytes_max);
                    let final_bytes = final_bytes.min(bytes_max);
                    if bytes > UNBUDGETED_BYTES && socket.end_user().is_some() {
                        Box::pin(self.charge_user_buffer(socket, final_bytes)).await?;
                    }
                    let charge = &mut self.charge;
                    let mut grow = || socket.requests.borrow().try_grow(charge, bytes, final_bytes);
                    if !grow() {
                        Box::pin(wait_for_budget(socket, BUDGET_POLL_INTERVAL, grow)).await?;
                    }
                    self.decoder.reserve(bytes);
                }
                Event::Message(payload) => {
                    socket.read_pace.set(None);
                    return Ok(Message { payload, charge: std::mem::take(&mut self.charge) });
                }
                Event::Ping(payload) => socket.send_control(Control::Pong, &payload),
                Event::Pong => {}
                Event::Close => return Err(ReadEnd::Closed),
            }
        }
        Err(ReadEnd::Left)
    }

    /// Charges the final size at once, so that partial messages do not wait for each other.
    async fn charge_user_buffer<D>(
        &mut self,
        socket: &WebSocket<D>,
        bytes: usize,
    ) -> Result<(), ReadEnd> {
        let account = socket.end_user().expect("checked by the caller");
        let new = || Box::new(UserCharge::new(account, UserResource::Input));
        let charge = self.user_charge.get_or_insert_with(new);
        let missing_bytes = (bytes as u64).saturating_sub(charge.amount());
        let mut grow = || missing_bytes == 0 || charge.try_add(missing_bytes).is_ok();
        if grow() { Ok(()) } else { wait_for_budget(socket, PAUSE_INTERVAL, grow).await }
    }

    /// Charges the frames that the session never sees. A read that continues a frame is charged
    /// too, because it may yield only one byte.
    #[cold]
    fn charge_frames(&mut self, account: &UserAccount) {
        let is_continued = self.decoder.is_in_message() || !self.input.is_empty();
        let frames = u64::from(self.decoder.take_extra_frames());
        let kib = frames * UserAccount::FRAME_KIB + u64::from(is_continued);
        account.charge_input(runtime::now(), kib);
    }

    /// Discards input until the client closes the connection. Closing first would send a reset,
    /// which can destroy output that the client has not read.
    pub async fn finish<D>(self, socket: &WebSocket<D>) {
        drop(self);
        let mut reader = Reader::default();
        while reader.receive(socket).await.is_ok() {
            reader.input.clear();
            if let Some(account) = socket.end_user() {
                account.charge_frames(runtime::now(), 1);
            }
        }
        if socket.is_over_rate() {
            socket.wait_for_close().await;
        }
    }

    async fn receive<D>(&mut self, socket: &WebSocket<D>) -> Result<(), ReadEnd> {
        if let Some(account) = socket.end_user() {
            self.charge_frames(account);
            if socket.is_over_rate() && !Box::pin(socket.wait_for_rate()).await {
                return Err(ReadEnd::Left);
            }
        }
        while socket.has_unread_responses() {
            socket.progress.notified().await;
        }
        if self.reads >= READS_PER_TURN {
            self.reads = 0;
            runtime::yield_now().await;
        }
        if self.decoder.is_in_message() && socket.read_pace.get().is_none() {
            let grace_ms = socket.settings.head_timeout_ms;
            let rate = socket.settings.min_transfer_bytes_per_s;
            socket.read_pace.set(Some(Pace::start(runtime::now(), grace_ms, rate)));
        }
        let mut is_full = false;
        let result = if let Some((message, missing_bytes)) = self.decoder.lend(READ_BYTES_MAX / 2) {
            let (result, message) = socket.stream.read(message, missing_bytes).await;
            self.decoder.restore(message, *result.as_ref().unwrap_or(&0));
            result
        } else {
            let (result, buffer) = socket.stream.read(self.take_buffer(), usize::MAX).await;
            is_full = buffer.len() == buffer.capacity();
            self.input = buffer;
            result
        };
        let count = match result {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => 0,
            Ok(0) | Err(_) => return Err(ReadEnd::Left),
            Ok(count) => count,
        };
        self.received_bytes = self.received_bytes.saturating_add(count);
        self.reads += 1 + (count / READ_BYTES_MIN) as u32;
        if let Some(account) = socket.end_user() {
            // The first KiB is charged with the frame that it starts or continues. The buffer stays
            // small, which limits the frames of one read and leaves the connection budget to others.
            account.charge_input(runtime::now(), count.saturating_sub(1) as u64 / 1024);
            self.large_buffer = None;
        } else if is_full {
            let budget = &socket.connection_budget;
            if self.large_buffer.is_none() && budget.allows_large_buffers(socket.tenant.get()) {
                self.large_buffer = Some(budget.charge(socket.tenant.get(), READ_BYTES_MAX));
            }
        } else if count < READ_BYTES_MIN / 16 && socket.silent_ticks.get() > 0 {
            // A ping or pong is that small, so an idle session returns to the small buffer.
            self.large_buffer = None;
        }
        socket.silent_ticks.set(0);
        if let Some(mut pace) = socket.read_pace.get() {
            pace.record(runtime::now(), count);
            socket.read_pace.set(Some(pace));
        }
        Ok(())
    }

    /// Returns a buffer of the current read size that starts with the unconsumed input.
    fn take_buffer(&mut self) -> BytesMut {
        let size = if self.large_buffer.is_some() { READ_BYTES_MAX } else { READ_BYTES_MIN };
        let mut input = std::mem::take(&mut self.input);
        if input.try_reclaim(size - input.len()) && input.capacity() == size {
            return input;
        }
        let mut buffer = BytesMut::with_capacity(size);
        buffer.extend_from_slice(&input);
        buffer
    }
}

/// The socket is not read meanwhile, so TCP slows the client down.
async fn wait_for_budget<D>(
    socket: &WebSocket<D>,
    interval: Duration,
    mut grow: impl FnMut() -> bool,
) -> Result<(), ReadEnd> {
    let deadline = runtime::now().after_ms(socket.settings.head_timeout_ms);
    while runtime::now() < deadline && !socket.is_closing() {
        socket.excuse_silence();
        runtime::sleep(interval).await;
        if grow() {
            return Ok(());
        }
    }
    Err(ReadEnd::Failed(CloseReason::BUDGET_FULL))
}
