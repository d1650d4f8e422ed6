//! Consumer group administration.

pub mod api;
