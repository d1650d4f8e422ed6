//! The HTTP routes of the KV store.

pub mod browse;
pub mod request;
pub(crate) mod response;
pub(crate) mod schema;
