//! Timers: messages that are appended later unless they are cancelled. See `docs/guides/transactions.md#timers`.

pub mod api;
mod fire;
pub(super) mod plan;
