//! The path of a request through one shard core.

mod admin_calls;
mod delivery;
pub(super) mod forwarding;
pub(super) mod handler;
pub(super) mod offload;
pub(super) mod streamed;
mod verification;
