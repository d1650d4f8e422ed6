//! The rules by which the broker, its command line and the Rust library connect to a server.

pub mod pem;
pub mod proxy_rules;
pub mod trust;
#[cfg(unix)]
pub mod unix;
