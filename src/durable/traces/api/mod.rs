//! Records and searches events that clients attach to messages, under `/api/v1/traces`.

pub mod record;
pub mod search;
