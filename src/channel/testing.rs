//! Models of `rtrb` and of the atomics for `loom`, which sees only its own types.
//!
//! The ring buffer loads and stores the shared positions when `rtrb` 0.4.1 does, and with the
//! same orderings. An additional load or a stronger ordering could hide a bug in the caller, so
//! compare the two after an upgrade. Unlike in `rtrb`, positions do not wrap around.

use std::cell::Cell;
use std::sync::Arc;

use loom::sync::atomic::{AtomicUsize, Ordering};

pub(crate) use rtrb::{PopError, PushError};

#[derive(Debug)]
pub(crate) struct RingBuffer<T> {
    head: AtomicUsize,
    tail: AtomicUsize,
    /// The locks only avoid `unsafe`. `loom` does not see them, so they order nothing.
    slots: Vec<std::sync::Mutex<Option<T>>>,
}

impl<T> RingBuffer<T> {
    #[expect(clippy::new_ret_no_self, reason = "the signature is that of rtrb")]
    pub(crate) fn new(capacity: usize) -> (Producer<T>, Consumer<T>) {
        let buffer = Arc::new(RingBuffer {
            head: AtomicUsize::new(0),
            tail: AtomicUsize::new(0),
            slots: (0..capacity).map(|_| Default::default()).collect(),
        });
        let producer = Producer { buffer: Arc::clone(&buffer), cached_head: Cell::new(0), tail: 0 };
        (producer, Consumer { buffer, head: 0, cached_tail: Cell::new(0) })
    }

    pub(crate) fn capacity(&self) -> usize {
        self.slots.len()
    }

    fn replace(&self, position: usize, value: Option<T>) -> Option<T> {
        let mut slot = self.slots[position % self.capacity()].lock().unwrap();
        std::mem::replace(&mut slot, value)
    }
}

#[derive(Debug)]
pub(crate) struct Producer<T> {
    buffer: Arc<RingBuffer<T>>,
    cached_head: Cell<usize>,
    tail: usize,
}

impl<T> Producer<T> {
    pub(crate) fn push(&mut self, value: T) -> Result<(), PushError<T>> {
        if self.is_full() {
            return Err(PushError::Full(value));
        }
        self.buffer.replace(self.tail, Some(value));
        self.tail += 1;
        self.buffer.tail.store(self.tail, Ordering::Release);
        Ok(())
    }

    pub(crate) fn slots(&self) -> usize {
        self.cached_head.set(self.buffer.head.load(Ordering::Acquire));
        self.cached_slots()
    }

    pub(crate) fn cached_slots(&self) -> usize {
        self.buffer.capacity() - (self.tail - self.cached_head.get())
    }

    pub(crate) fn is_full(&self) -> bool {
        self.cached_slots() == 0 && self.slots() == 0
    }

    pub(crate) fn buffer(&self) -> &RingBuffer<T> {
        &self.buffer
    }
}

#[derive(Debug)]
pub(crate) struct Consumer<T> {
    buffer: Arc<RingBuffer<T>>,
    head: usize,
    cached_tail: Cell<usize>,
}

impl<T> Consumer<T> {
    pub(crate) fn pop(&mut self) -> Result<T, PopError> {
        if self.head == self.cached_tail.get() && self.slots() == 0 {
            return Err(PopError::Empty);
        }
        let value = self.buffer.replace(self.head, None).expect("the slot is filled");
        self.head += 1;
        self.buffer.head.store(self.head, Ordering::Release);
        Ok(value)
    }

    pub(crate) fn slots(&self) -> usize {
        self.cached_tail.set(self.buffer.tail.load(Ordering::Acquire));
        self.cached_tail.get() - self.head
    }
}

pub(crate) mod atomic {
    pub(crate) use loom::sync::atomic::{AtomicU64, Ordering, fence};

    #[derive(Debug, Default)]
    pub(crate) struct AtomicBool(loom::sync::atomic::AtomicBool);

    impl AtomicBool {
        pub(crate) fn load(&self, ordering: Ordering) -> bool {
            self.0.load(ordering)
        }

        /// `loom` lets a plain store take effect between the read and the write of another thread's
        /// `swap`, which the memory model forbids. It would report that the `swap` in `claim_wakeups`
        /// erases a later `mark_sleeping`. It orders two swaps correctly.
        pub(crate) fn store(&self, value: bool, ordering: Ordering) {
            self.0.swap(value, ordering);
        }

        pub(crate) fn swap(&self, value: bool, ordering: Ordering) -> bool {
            self.0.swap(value, ordering)
        }
    }
}
