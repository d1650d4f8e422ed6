//! Message traces: events that clients attach to a message and later search by message or by name.

pub mod api;
