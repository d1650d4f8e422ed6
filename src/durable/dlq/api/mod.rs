//! HTTP handlers that list, delete and replay dead letters.

pub mod delete;
mod filter;
pub mod list;
pub mod replay;
