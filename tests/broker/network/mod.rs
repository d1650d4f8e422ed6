//! Tests `queen_net` over real sockets on every I/O driver, using the stub service in
//! `service.rs`.

mod client;
mod disconnects;
mod forwarding;
mod framing;
mod holding;
mod limits;
mod listening;
mod order;
mod server;
mod service;
mod timeouts;
