//! Transactions: acks and pushes that commit together.

pub mod api;
mod plan;
