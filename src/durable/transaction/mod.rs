//! Transactions: acks, pushes, KV operations and timer operations that commit together.

pub mod api;
mod plan;
