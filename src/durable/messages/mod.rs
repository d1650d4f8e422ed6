//! Reading stored messages without consuming them: browsing, lookup by id and fetch by offset.

pub(crate) mod api;
mod store;
