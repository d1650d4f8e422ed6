//! Connection read buffers and the per-core pool that recycles them.

use std::cell::RefCell;

use bytes::BytesMut;
use queen_types::MonoTime;

/// Default buffer size, and therefore the buffer memory of an idle connection.
pub(super) const READ_BYTES: usize = 4 * 1024;

/// Buffer size after a read has filled the default buffer.
const LARGE_READ_BYTES: usize = 64 * 1024;

/// A connection is busy from needing a large buffer twice within this time, until it needs none for
/// as long.
const BUSY_INTERVAL_MS: u64 = 100;

/// The consecutive small reads after which a busy connection gives up its large buffer.
const BUSY_SMALL_READS: u8 = 5;

const POOL_BUFFERS_MAX: usize = 256;

/// Unused read buffers of one core.
#[derive(Debug, Default)]
pub(super) struct BufferPool(RefCell<Vec<BytesMut>>);

impl BufferPool {
    /// An empty buffer of [`READ_BYTES`].
    pub(super) fn take(&self) -> BytesMut {
        let pooled = self.0.borrow_mut().pop();
        pooled.unwrap_or_else(|| BytesMut::with_capacity(READ_BYTES))
    }

    /// Returns a buffer to the pool, unless it was resized or the pool is full.
    pub(super) fn put(&self, mut buffer: BytesMut) {
        let mut buffers = self.0.borrow_mut();
        if buffer.capacity() == READ_BYTES && buffers.len() < POOL_BUFFERS_MAX {
            buffer.clear();
            buffers.push(buffer);
        }
    }
}

/// Decides when a connection reads into a buffer of [`LARGE_READ_BYTES`].
///
/// The end of a pipeline is often a small read, and so is a pop between large pushes. Shrinking
/// then would split the next large read again. Only a busy connection waits for several small
/// reads, because a buffer cannot shrink during a pending read: a client that falls silent keeps it
/// until its next request or the idle timeout.
#[derive(Debug, Default)]
struct BufferSizing {
    use_large: bool,
    is_busy: bool,
    small_reads: u8,
    /// [`BUSY_INTERVAL_MS`] after the last large read.
    quiet_at: MonoTime,
}

impl BufferSizing {
    fn on_large_read(&mut self, now: MonoTime) {
        let grows = !std::mem::replace(&mut self.use_large, true);
        self.is_busy = now < self.quiet_at && (grows || self.is_busy);
        self.small_reads = 0;
        self.quiet_at = now.after_ms(BUSY_INTERVAL_MS);
    }

    fn on_small_read(&mut self, now: MonoTime) {
        self.small_reads += 1;
        self.use_large = self.is_busy && now < self.quiet_at && self.small_reads < BUSY_SMALL_READS;
    }
}

/// The read buffer of one connection.
#[derive(Debug, Default)]
pub(super) struct Input {
    bytes: BytesMut,
    /// Offset of the first unconsumed byte.
    start: usize,
    sizing: BufferSizing,
}

impl Input {
    pub(super) fn unread(&self) -> &[u8] {
        &self.bytes[self.start..]
    }

    pub(super) fn is_empty(&self) -> bool {
        self.start == self.bytes.len()
    }

    pub(super) fn capacity(&self) -> usize {
        self.bytes.capacity()
    }

    pub(super) fn wants_large_buffer(&self) -> bool {
        self.sizing.use_large
    }

    /// Keeps the next read from using a large buffer, unless the unread input is in one.
    pub(super) fn avoid_large_buffer(&mut self) {
        self.sizing.use_large = false;
    }

    pub(super) fn consume(&mut self, count: usize) {
        self.start += count;
        assert!(self.start <= self.bytes.len());
        if self.is_empty() {
            self.bytes.clear();
            self.start = 0;
        }
    }

    /// Compacts the buffer and lends it for a read. Its capacity is at least `needed`, with at
    /// least one spare byte.
    pub(super) fn lend(&mut self, pool: &BufferPool, needed: usize) -> BytesMut {
        let mut bytes = std::mem::take(&mut self.bytes);
        if self.start > 0 {
            let unread = bytes.len() - self.start;
            bytes.copy_within(self.start.., 0);
            bytes.truncate(unread);
            self.start = 0;
        }
        if bytes.is_empty() {
            if self.sizing.use_large && bytes.capacity() < LARGE_READ_BYTES {
                pool.put(bytes);
                bytes = BytesMut::with_capacity(LARGE_READ_BYTES);
            } else if !self.sizing.use_large && bytes.capacity() != READ_BYTES {
                bytes = pool.take();
            }
        }
        let doubled = if bytes.len() == bytes.capacity() { bytes.len() * 2 } else { 0 };
        let needed = needed.max(doubled);
        if needed > bytes.capacity() {
            bytes.reserve(needed - bytes.len());
        }
        bytes
    }

    /// Takes the buffer back after a read of `count` bytes.
    pub(super) fn restore(&mut self, bytes: BytesMut, count: usize, now: impl Fn() -> MonoTime) {
        assert!(self.bytes.is_empty() && self.start == 0);
        if bytes.len() == bytes.capacity() || (self.sizing.use_large && count > READ_BYTES / 2) {
            self.sizing.on_large_read(now());
        } else if self.sizing.use_large {
            self.sizing.on_small_read(now());
        }
        self.bytes = bytes;
    }

    /// Returns the buffer to the pool if it is empty.
    pub(super) fn release(&mut self, pool: &BufferPool) {
        if self.is_empty() {
            pool.put(std::mem::take(&mut self.bytes));
            self.start = 0;
        }
    }

    pub(super) fn discard(&mut self) {
        self.bytes.clear();
        self.start = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn receive(input: &mut Input, pool: &BufferPool, needed: usize, data: &[u8]) -> usize {
        let mut bytes = input.lend(pool, needed);
        let count = data.len().min(bytes.capacity() - bytes.len());
        bytes.extend_from_slice(&data[..count]);
        input.restore(bytes, count, || MonoTime::ZERO);
        count
    }

    /// Receives and consumes pipelined requests of 380 bytes, and returns the number of reads.
    fn reads_for(input: &mut Input, at_ms: u64, requests: usize) -> usize {
        let (mut left, mut reads) = (requests * 380, 0);
        while left > 0 {
            let mut bytes = input.lend(&BufferPool::default(), 0);
            let count = left.min(bytes.capacity() - bytes.len());
            bytes.resize(bytes.len() + count, 0);
            input.restore(bytes, count, || MonoTime::ZERO.after_ms(at_ms));
            input.consume(input.unread().len() / 380 * 380);
            left -= count;
            reads += 1;
        }
        reads
    }

    #[test]
    fn busy_connection_reads_a_pipeline_at_once() {
        let mut input = Input::default();
        let reads = [16, 16, 16, 1, 1, 16].map(|requests| reads_for(&mut input, 0, requests));
        assert_eq!(reads, [2, 2, 1, 1, 1, 1]);
        for _ in 0..BUSY_SMALL_READS {
            reads_for(&mut input, 0, 1);
        }
        assert_eq!(input.lend(&BufferPool::default(), 0).capacity(), READ_BYTES);
    }

    #[test]
    fn small_read_after_a_pause_shrinks_the_buffer() {
        for after_pause in [&[1][..], &[16, 1]] {
            let mut input = Input::default();
            for _ in 0..3 {
                reads_for(&mut input, 0, 16);
            }
            for &requests in after_pause {
                reads_for(&mut input, 1_000, requests);
            }
            assert_eq!(input.lend(&BufferPool::default(), 0).capacity(), READ_BYTES);
        }
    }

    #[test]
    fn occasional_pipelines_leave_a_small_buffer() {
        let mut input = Input::default();
        for second in 0..3 {
            reads_for(&mut input, second * 1_000, 16);
            assert_eq!(input.lend(&BufferPool::default(), 0).capacity(), READ_BYTES);
        }
    }

    #[test]
    fn partial_request_is_compacted_and_grown() {
        let pool = BufferPool::default();
        let mut input = Input::default();
        assert_eq!(receive(&mut input, &pool, 0, &[7; READ_BYTES * 2]), READ_BYTES);
        input.consume(READ_BYTES - 1);
        assert_eq!(input.unread(), [7]);
        assert_eq!(
            receive(&mut input, &pool, READ_BYTES * 3, &[8; READ_BYTES * 2]),
            READ_BYTES * 2
        );
        assert_eq!(input.unread().len(), READ_BYTES * 2 + 1);
    }

    #[test]
    fn buffer_shrinks_after_small_reads() {
        let pool = BufferPool::default();
        let mut input = Input::default();
        receive(&mut input, &pool, 0, &[1; READ_BYTES]);
        input.consume(READ_BYTES);
        receive(&mut input, &pool, 0, b"x");
        assert_eq!(input.bytes.capacity(), LARGE_READ_BYTES);
        input.consume(1);
        receive(&mut input, &pool, 0, b"x");
        assert_eq!(input.bytes.capacity(), READ_BYTES);
        input.consume(1);
        input.release(&pool);
        assert_eq!(input.bytes.capacity(), 0);
        assert_eq!(pool.0.borrow().len(), 1);
    }
}
