//! The core queue operations: push, pop, ack, lease extension and configure.
//!
//! `api` has the HTTP codecs. The other modules *plan* requests: they compute a request's reply and
//! writes from the engine's cache, without I/O. Start with `planner`; most other modules add
//! methods to its type.

pub(super) mod ack;
mod ack_and_pop;
pub mod api;
pub(super) mod batch;
mod configure;
mod conflation;
mod crashes;
mod create;
mod deferred;
mod delivery_limit;
mod dispose;
mod expire;
mod lease;
mod overflow;
pub(super) mod planner;
pub(super) mod pop;
pub(super) mod push;
mod read;
mod reserved;
mod search;
mod search_state;
pub(super) mod settle;
pub(super) mod subscribe;
pub(super) mod task;
mod unblock;
mod warnings;
