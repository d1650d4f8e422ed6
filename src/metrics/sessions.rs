//! The counters of WebSocket sessions.

use super::LocalCounter;

/// The sessions of one core.
#[derive(Debug, Default)]
pub struct SessionCounters {
    /// Currently open sessions.
    pub open: LocalCounter,
    /// Current subscriptions.
    pub subscriptions: LocalCounter,
    /// Frames received from clients.
    pub operations: LocalCounter,
    /// Failed operations and ended subscriptions, by HTTP status.
    pub errors: CodeCounters<400, 200>,
    /// Closed sessions, by WebSocket close code.
    pub closed: CodeCounters<1000, 16>,
}

/// One counter for each of the `COUNT` codes from `FIRST` on.
#[derive(Debug)]
pub struct CodeCounters<const FIRST: u16, const COUNT: usize>([LocalCounter; COUNT]);

impl<const FIRST: u16, const COUNT: usize> Default for CodeCounters<FIRST, COUNT> {
    fn default() -> Self {
        CodeCounters(std::array::from_fn(|_| LocalCounter::default()))
    }
}

impl<const FIRST: u16, const COUNT: usize> CodeCounters<FIRST, COUNT> {
    /// Ignores a code outside the range. Must only be called by the owning core.
    pub fn increment(&self, code: u16) {
        let index = usize::from(code.wrapping_sub(FIRST));
        if let Some(counter) = self.0.get(index) {
            counter.add(1);
        }
    }

    /// The codes that have occurred, and their counts.
    pub fn counts(&self) -> impl Iterator<Item = (u16, u64)> {
        let counts = (FIRST..).zip(self.0.iter().map(LocalCounter::get));
        counts.filter(|(_, count)| *count > 0)
    }
}
