//! The dead-letter queue (DLQ): lists, deletes and replays dead letters. A dead letter is a stored
//! copy of a message that was rejected, ran out of attempts or expired.

pub mod api;
mod newest;
mod replay;
