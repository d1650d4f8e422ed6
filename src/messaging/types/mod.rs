//! Calls, published messages and members, with their addresses.

mod call;
mod request;

pub use call::{Body, Call, CallId, CallKind, CallOrigin, CallerEvent, NewCall, Outcome};
pub use request::{Publish, QueueOperation, QueueRequest};
