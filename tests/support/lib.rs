//! Fixtures shared by the integration suites: broker and PostgreSQL processes, an HTTP client and
//! polling helpers. Each suite includes this module with `#[path]` and uses a subset.
#![allow(dead_code, unused_imports)]

pub(crate) mod broker;
pub(crate) mod client;
pub(crate) mod cores;
pub(crate) mod data_dir;
pub(crate) mod link;
pub(crate) mod parked;
pub(crate) mod pg_proxy;
pub(crate) mod poll;
pub(crate) mod queue;
pub(crate) mod requests;
pub(crate) mod restart;
pub(crate) mod server;
pub(crate) mod setup;
pub(crate) mod tls;
pub(crate) mod token;

pub(crate) use broker::{Broker, BrokerBuilder, shared};
pub(crate) use client::{Client, Response, encode};
pub(crate) use parked::ParkedPop;
pub(crate) use pg_proxy::PgProxy;
pub(crate) use poll::{eventually, eventually_within};
pub(crate) use queue::{Message, Queue, unique};
pub(crate) use server::{Database, Server};
pub(crate) use setup::{Driver, Setup, each_builder, each_setup};
