//! The HTTP routes of the KV store.

pub mod browse;
pub mod request;
pub mod response;
pub mod schema;
