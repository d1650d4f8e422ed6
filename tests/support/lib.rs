//! Fixtures shared by the integration suites: broker and PostgreSQL processes, HTTP and session clients
//! and polling with a deadline.

pub mod broker;
pub mod client;
pub mod cluster;
pub mod cores;
pub mod data_dir;
pub mod event_stream;
pub mod link;
pub mod parked;
pub mod pg_proxy;
pub mod poll;
mod propagation;
pub mod queue;
pub mod requests;
pub mod resolver;
pub mod restart;
pub mod server;
pub mod session;
pub mod setup;
mod socket;
mod syscalls;
mod threads;
pub mod tls;
pub mod token;

pub use broker::{Broker, BrokerBuilder, shared};
pub use client::{Client, Response, encode};
pub use cluster::Cluster;
pub use parked::ParkedPop;
pub use pg_proxy::PgProxy;
pub use poll::{eventually, eventually_within};
pub use propagation::{wait_for_propagation, wait_until_formed};
pub use queue::{Message, Queue, unique};
pub use server::{Database, Server};
pub use session::Session;
pub use setup::{Driver, Setup, each_builder, each_setup};
pub use socket::SocketPath;
pub use threads::Hold;

/// The directory of the running test's Cargo profile, such as `target/debug`.
fn profile_dir() -> std::path::PathBuf {
    let test = std::env::current_exe().expect("test binary path");
    test.ancestors()
        .nth(5)
        .expect("Cargo runs tests from PROFILE/build/PACKAGE/HASH/out")
        .to_owned()
}
