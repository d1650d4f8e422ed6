//! Reading stored messages without consuming them: browsing, lookup by id and fetch by offset.

pub mod api;
mod store;
