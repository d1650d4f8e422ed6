//! The path of a request through one shard core.
//!
//! ```text
//! client -> handler ---------+-> execute -> core ... event_loop -> respond -> client or peer
//! session -> session_driver -+
//! peer -> forwarding --------+
//! ```
//!
//! `handler` routes and decodes a client's request, and passes it to `forwarding` if another broker
//! must run it. `execute` starts it on this broker. Its result, whether immediate or picked up later
//! by `event_loop`, leaves through `respond`. `session_driver` does the work of `handler` for the frames of a
//! WebSocket, and `calls` for calls over HTTP, with `event_stream` for streamed replies.
//! `links` carries the messages of calls between brokers, and `next_pop` adds a pop to a push or an ack.

mod activity;
mod audit;
mod busy_poll;
pub(crate) mod calls;
pub(super) mod event_loop;
mod event_stream;
mod execute;
pub(super) mod forwarding;
pub(super) mod handler;
mod links;
mod next_pop;
pub(super) mod offload;
pub(super) mod push_run;
mod respond;
pub(super) mod session_driver;
mod streamed;
mod verification;
