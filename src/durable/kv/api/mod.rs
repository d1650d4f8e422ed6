//! The HTTP routes of the KV store.

pub(crate) mod browse;
pub mod request;
pub(in crate::durable) mod response;
pub(crate) mod schema;
