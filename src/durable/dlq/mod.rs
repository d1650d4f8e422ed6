//! The dead-letter queue.

pub mod api;
mod replay;
