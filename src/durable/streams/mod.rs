//! The broker's part of stream processing: queries, their state, and atomic cycles.
//!
//! Operators and windows run in the SDKs. A *runner* pops a batch, reads the partition's state, and
//! commits a *cycle*: state changes, pushes and the ack. State is written without being read, so
//! the engine does not cache it.

pub mod api;
mod plan;
