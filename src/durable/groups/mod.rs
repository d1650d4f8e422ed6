//! Consumer group administration: lists groups and their lag, moves their cursors (one position per
//! partition), and resets or deletes them.

pub mod api;
