//! The broker's part of stream processing: queries, their state, and atomic cycles.
//!
//! A *query* is a named stream processor that reads one source queue; its operators and windows run
//! in the SDKs. A *runner*, the client that executes it, pops a batch, reads the partition's state,
//! and commits a *cycle*: state changes, pushes and the ack. A *claim* leases partitions without
//! unread messages, so that one runner can close their windows. The engine does not cache state.

pub mod api;
mod flush;
mod plan;
