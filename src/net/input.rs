//! Connection read buffers and the per-core pool that recycles them.

use std::cell::RefCell;

use bytes::BytesMut;

/// Default buffer size, and therefore the buffer memory of an idle connection.
pub(super) const READ_BYTES: usize = 4 * 1024;

/// Buffer size after a read has filled the default buffer.
const LARGE_READ_BYTES: usize = 64 * 1024;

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

/// The read buffer of one connection.
#[derive(Debug, Default)]
pub(super) struct Input {
    bytes: BytesMut,
    /// Offset of the first unconsumed byte.
    start: usize,
    /// Recent reads were large enough to justify [`LARGE_READ_BYTES`].
    use_large: bool,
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
        self.use_large
    }

    /// Keeps the next read from using a large buffer, unless the unread input is in one.
    pub(super) fn avoid_large_buffer(&mut self) {
        self.use_large = false;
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
            if self.use_large && bytes.capacity() < LARGE_READ_BYTES {
                pool.put(bytes);
                bytes = BytesMut::with_capacity(LARGE_READ_BYTES);
            } else if !self.use_large && bytes.capacity() != READ_BYTES {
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
    pub(super) fn restore(&mut self, bytes: BytesMut, count: usize) {
        assert!(self.bytes.is_empty() && self.start == 0);
        self.use_large =
            bytes.len() == bytes.capacity() || (self.use_large && count > READ_BYTES / 2);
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
        input.restore(bytes, count);
        count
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
