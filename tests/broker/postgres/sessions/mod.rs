//! Client sessions against a real server: connecting, TLS, timeouts, schema, catalog and durable
//! storage.

mod certificates;
mod changes;
mod connect;
mod errors;
mod passwords;
mod pooler;
mod schema;
pub(crate) mod server;
mod storage;
mod store;
mod timeouts;
mod tls;
mod tls_defaults;
