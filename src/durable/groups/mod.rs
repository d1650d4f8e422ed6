//! Consumer group administration: lists groups and their lag, moves their cursors (one position per
//! partition), skips or retries a blocking message, and resets or deletes groups.

pub mod api;
