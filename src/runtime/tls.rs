//! TLS on top of a plain [`Stream`]. rustls does no I/O itself, so this works on every driver.

use std::cell::{Cell, RefCell};
use std::io::{self, BufRead, ErrorKind, Read, Write};
use std::mem;
use std::net::TcpStream;
use std::rc::Rc;

use bytes::{Buf, BufMut, BytesMut};
use rustls::{ClientConnection, Connection};
use socket2::SockRef;

use super::{Stream, TurnQueue};
use queen_types::limits::TLS_LARGE_BUFFERS_BYTES;

/// Size of a read or write without a [`BulkCharge`], and therefore the input buffer of an idle
/// connection.
const READ_BYTES: usize = 4 * 1024;

/// Size of a write, and of reads during a large transfer.
const BULK_BYTES: usize = 64 * 1024;

/// Limits on the [`BulkCharge`]s of a thread. Idle connections can keep those for reads.
const WRITE_CHARGES_MAX: usize = TLS_LARGE_BUFFERS_BYTES / BULK_BYTES;
const READ_CHARGES_MAX: usize = WRITE_CHARGES_MAX / 3 * 2;

/// The most ciphertext that may complete neither the handshake nor any plaintext. It exceeds the
/// largest record. rustls alone would buffer handshake messages of 64 KiB, at any time.
const UNDECRYPTED_BYTES_MAX: usize = 20 * 1024;

/// The first byte of a TLS connection (RFC 8446 section 5.1).
const HANDSHAKE_RECORD: u8 = 22;

/// Identifies a TLS session. It differs between the two sides of a man in the middle (RFC 9266).
pub type ChannelBinding = [u8; 32];

const BINDING_LABEL: &[u8] = b"EXPORTER-Channel-Binding";

thread_local! {
    static BULK_CHARGES: Cell<usize> = const { Cell::new(0) };
}

/// Allows one buffer of [`BULK_BYTES`]. Without it, a transfer continues in smaller steps.
#[derive(Debug)]
struct BulkCharge;

impl BulkCharge {
    /// Returns a charge if `bytes` need one and fewer than `charges_max` are in use.
    fn acquire(bytes: usize, charges_max: usize) -> Option<BulkCharge> {
        if bytes < READ_BYTES || BULK_CHARGES.get() >= charges_max {
            return None;
        }
        BULK_CHARGES.set(BULK_CHARGES.get() + 1);
        Some(BulkCharge)
    }

    fn buffer_bytes(charge: Option<&BulkCharge>) -> usize {
        if charge.is_some() { BULK_BYTES } else { READ_BYTES }
    }
}

impl Drop for BulkCharge {
    fn drop(&mut self) {
        BULK_CHARGES.set(BULK_CHARGES.get() - 1);
    }
}

/// Why [`TlsStream::accept`] failed.
#[derive(Debug, thiserror::Error)]
pub enum AcceptError {
    #[error("the client does not use TLS")]
    Plaintext,
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// The TLS layer of a [`Stream`]. After the handshake, reads never write to the socket, so one
/// clone can read while another writes.
#[derive(Debug)]
pub struct TlsStream {
    plain: Stream,
    session: Rc<RefCell<TlsState>>,
}

#[derive(Debug)]
struct TlsState {
    connection: Connection,
    /// Ciphertext, of which rustls has taken the first `consumed` bytes.
    input: BytesMut,
    consumed: usize,
    input_charge: Option<BulkCharge>,
    /// The ciphertext that rustls has taken since the handshake ended or it last had plaintext.
    undecrypted_bytes: usize,
}

impl TlsStream {
    pub(super) fn new(plain: Stream, connection: Connection) -> TlsStream {
        let session = TlsState {
            connection,
            input: BytesMut::new(),
            consumed: 0,
            input_charge: None,
            undecrypted_bytes: 0,
        };
        TlsStream { plain, session: Rc::new(RefCell::new(session)) }
    }

    pub(super) fn try_clone(&self) -> io::Result<TlsStream> {
        Ok(TlsStream { plain: self.plain.try_clone()?, session: Rc::clone(&self.session) })
    }

    /// The underlying socket.
    pub fn plain(&self) -> &Stream {
        &self.plain
    }

    /// Runs the server's side of the handshake. Each step waits for a turn, so that a burst of
    /// handshakes does not delay established connections. Not cancel-safe.
    pub async fn accept(&self, turns: &TurnQueue) -> Result<(), AcceptError> {
        let mut is_first_read = true;
        while self.session.borrow().connection.is_handshaking() {
            if self.receive().await? == 0 {
                return Err(AcceptError::Io(ErrorKind::UnexpectedEof.into()));
            }
            if mem::take(&mut is_first_read) && self.session.borrow().input[0] != HANDSHAKE_RECORD {
                return Err(AcceptError::Plaintext);
            }
            turns.take_turn().await;
            let result = self.session.borrow_mut().decrypt();
            // After an error, this sends the alert.
            self.flush(0).await?;
            result?;
        }
        self.session.borrow_mut().undecrypted_bytes = 0;
        Ok(())
    }

    /// # Errors
    /// The handshake is incomplete.
    pub fn channel_binding(&self) -> io::Result<ChannelBinding> {
        let connection = &self.session.borrow().connection;
        connection.export_keying_material([0; _], BINDING_LABEL, None).map_err(io::Error::other)
    }

    /// Sends `close_notify` if that is possible without waiting. No write may be in flight.
    pub fn notify_close(&self) {
        let mut session = self.session.borrow_mut();
        session.connection.send_close_notify();
        if let Ok(output) = session.take_output(0) {
            let flags = libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL;
            let _ = SockRef::from(&self.plain).send_with_flags(&output, flags);
        }
    }

    /// Appends plaintext to `buffer`, up to a length of `end`. Reads the socket at most once.
    pub(super) async fn read(&self, buffer: &mut BytesMut, end: usize) -> io::Result<usize> {
        // A missing `close_notify` is harmless, because requests and frames carry their length.
        let is_ready = self.session.borrow_mut().decrypt()?;
        if !is_ready && self.receive().await? == 0 {
            return Ok(0);
        }
        self.session.borrow_mut().read(buffer, end)
    }

    /// Encrypts a prefix of `bytes`, and returns its length once the kernel has accepted all of it.
    pub(super) async fn write(&self, bytes: &[u8]) -> io::Result<usize> {
        let (count, _charge) = self.encrypt(bytes)?;
        self.flush(count).await?;
        Ok(count)
    }

    /// Like [`Self::write`], but a read may be in flight.
    pub(super) async fn send(&self, bytes: &[u8]) -> io::Result<usize> {
        let (count, _charge) = self.encrypt(bytes)?;
        let mut output = self.session.borrow_mut().take_output(count)?;
        while !output.is_empty() {
            let sent = self.plain.send_plain(&output).await?;
            output.advance(sent);
        }
        Ok(count)
    }

    /// Encrypts a prefix of `bytes`, and returns its length. The charge must be held until the
    /// ciphertext is sent.
    fn encrypt(&self, bytes: &[u8]) -> io::Result<(usize, Option<BulkCharge>)> {
        let charge = BulkCharge::acquire(bytes.len(), WRITE_CHARGES_MAX);
        let end = bytes.len().min(BulkCharge::buffer_bytes(charge.as_ref()));
        let count = self.session.borrow_mut().connection.writer().write(&bytes[..end])?;
        Ok((count, charge))
    }

    pub(super) async fn readable(&self) -> io::Result<()> {
        if self.session.borrow_mut().decrypt()? {
            return Ok(());
        }
        // A long poll needs no input buffer.
        self.session.borrow_mut().take_input();
        self.plain.readable().await
    }

    /// Replaces the consumed ciphertext with one read from the socket.
    async fn receive(&self) -> io::Result<usize> {
        let mut input = self.session.borrow_mut().take_input();
        let charge = BulkCharge::acquire(input.len(), READ_CHARGES_MAX);
        let capacity = BulkCharge::buffer_bytes(charge.as_ref());
        input.clear();
        if input.capacity() != capacity {
            input = BytesMut::with_capacity(capacity);
        }
        let (result, input) = self.plain.read(input, capacity).await;
        let mut session = self.session.borrow_mut();
        session.input = input;
        session.input_charge = charge;
        // A clone of this stream may have received and consumed input meanwhile.
        session.consumed = 0;
        result
    }

    async fn flush(&self, plaintext_bytes: usize) -> io::Result<()> {
        let output = self.session.borrow_mut().take_output(plaintext_bytes)?;
        self.plain.write_all(output).await.0
    }
}

impl TlsState {
    /// Processes ciphertext until plaintext or `close_notify` is available. Returns `false` if the
    /// input runs out first.
    fn decrypt(&mut self) -> io::Result<bool> {
        loop {
            let state = self.connection.process_new_packets().map_err(io::Error::other)?;
            if state.plaintext_bytes_to_read() > 0 || state.peer_has_closed() {
                self.undecrypted_bytes = 0;
                return Ok(true);
            }
            if self.undecrypted_bytes > UNDECRYPTED_BYTES_MAX {
                return Err(io::Error::other("a TLS handshake message is too large"));
            }
            if self.consumed == self.input.len() {
                return Ok(false);
            }
            let count = self.connection.read_tls(&mut &self.input[self.consumed..])?;
            self.consumed += count;
            self.undecrypted_bytes += count;
        }
    }

    fn read(&mut self, buffer: &mut BytesMut, end: usize) -> io::Result<usize> {
        let start = buffer.len();
        while self.decrypt()? {
            let mut reader = self.connection.reader();
            let plaintext = reader.fill_buf()?;
            let count = plaintext.len().min(end - buffer.len());
            if count == 0 {
                return Ok(buffer.len() - start);
            }
            buffer.extend_from_slice(&plaintext[..count]);
            reader.consume(count);
        }
        match buffer.len() - start {
            0 => Err(ErrorKind::Interrupted.into()),
            count => Ok(count),
        }
    }

    fn take_input(&mut self) -> BytesMut {
        self.consumed = 0;
        self.input_charge = None;
        mem::take(&mut self.input)
    }

    fn take_output(&mut self, plaintext_bytes: usize) -> io::Result<BytesMut> {
        /// Enough for the record headers and tags of one write.
        const OVERHEAD_BYTES: usize = 128;
        let mut output = BytesMut::with_capacity(plaintext_bytes + OVERHEAD_BYTES).writer();
        while self.connection.wants_write() {
            self.connection.write_tls(&mut output)?;
        }
        Ok(output.into_inner())
    }
}

/// A blocking outgoing connection, with optional TLS, for threads without a runtime. The first read
/// or write runs the handshake.
#[derive(Debug)]
pub struct BlockingStream {
    pub socket: TcpStream,
    pub tls: Option<ClientConnection>,
}

impl BlockingStream {
    /// Like [`TlsStream::channel_binding`]. Returns `None` without TLS.
    pub fn channel_binding(&self) -> io::Result<Option<ChannelBinding>> {
        let export =
            |tls: &ClientConnection| tls.export_keying_material([0; _], BINDING_LABEL, None);
        self.tls.as_ref().map(export).transpose().map_err(io::Error::other)
    }

    /// Registers the connection with this thread's runtime.
    pub fn into_stream(self) -> io::Result<Stream> {
        let stream = Stream::from_std(self.socket)?;
        Ok(match self.tls {
            Some(tls) => stream.with_tls(tls.into()),
            None => stream,
        })
    }
}

impl Read for BlockingStream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match &mut self.tls {
            Some(tls) => rustls::Stream::new(tls, &mut self.socket).read(buffer),
            None => self.socket.read(buffer),
        }
    }
}

impl Write for BlockingStream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let Some(tls) = &mut self.tls else {
            return self.socket.write(bytes);
        };
        let mut stream = rustls::Stream::new(tls, &mut self.socket);
        let count = stream.write(bytes)?;
        stream.flush().map(|()| count)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, TcpListener};

    use super::*;
    use crate::{self as runtime, IoChoice, Notify};

    #[test]
    fn large_buffers_are_limited_per_thread() {
        let acquire_all =
            |limit| Vec::from_iter(std::iter::from_fn(|| BulkCharge::acquire(BULK_BYTES, limit)));
        let reads = acquire_all(READ_CHARGES_MAX);
        let writes = acquire_all(WRITE_CHARGES_MAX);
        assert!(!writes.is_empty());
        assert_eq!((reads.len() + writes.len()) * BULK_BYTES, TLS_LARGE_BUFFERS_BYTES);
        drop((reads, writes));
        assert_eq!(BULK_CHARGES.get(), 0);
    }

    /// A peer link that is requested behind an unfinished request shares its session with the HTTP
    /// connection, and both read.
    #[test]
    fn clones_can_read_concurrently() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let socket = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (mut remote, _) = listener.accept().unwrap();
        let test = async {
            let session = queen_tls::unverified_session(Ipv4Addr::LOCALHOST.into()).unwrap();
            let stream = Stream::from_std(socket).unwrap().with_tls(session.into());
            let has_read = Rc::new(Notify::new());
            for clone in [stream.try_clone().unwrap(), stream] {
                let has_read = Rc::clone(&has_read);
                runtime::spawn(async move {
                    let (result, _) = clone.read(BytesMut::with_capacity(1), 1).await;
                    assert_eq!(result.unwrap_err().kind(), ErrorKind::Interrupted);
                    has_read.notify();
                });
            }
            runtime::yield_now().await;

            // The start of a record, in two parts of which the second is shorter.
            for part in [&[HANDSHAKE_RECORD, 3, 3, 0, 100][..], &[0]] {
                remote.write_all(part).unwrap();
                has_read.notified().await;
            }
        };
        runtime::run(IoChoice::Epoll, |_| test).unwrap();
    }
}
