//! Frees large collections incrementally, because dropping millions of messages at once would stall
//! the shard.

use queen_types::limits::EXPIRE_STEP_MAX;

/// Collections that are waiting to be freed. Advancing an iterator drops one entry.
#[derive(Default, derive_more::Debug)]
#[debug("Garbage({})", _0.len())]
pub(crate) struct Garbage(Vec<Box<dyn Iterator<Item = ()> + Send>>);

impl Garbage {
    /// Takes over `count` entries. A small number is freed at once.
    pub(crate) fn add(&mut self, count: usize, entries: impl Iterator + Send + 'static) {
        if count > EXPIRE_STEP_MAX {
            self.0.push(Box::new(entries.map(drop)));
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Frees up to `count` entries.
    #[inline]
    pub(crate) fn free(&mut self, count: usize) {
        if let Some(entries) = self.0.last_mut()
            && entries.take(count).count() < count
        {
            self.0.pop();
        }
    }
}
