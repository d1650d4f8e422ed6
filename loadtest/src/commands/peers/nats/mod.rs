//! NATS workloads: core NATS for delivery and request/reply, JetStream for stored messages.

mod delivery;
mod handshake;
mod jetstream;
mod request_reply;
pub(crate) mod wire;

pub(crate) use delivery::delivery;
pub(crate) use jetstream::{pop, push, push_to_file};
pub(crate) use request_reply::request_reply;
