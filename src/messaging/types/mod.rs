//! Calls, published messages and members, with their addresses.

mod call;

pub use call::{Body, Call, CallId, CallKind, CallOrigin, CallerEvent, NewCall, Outcome};
