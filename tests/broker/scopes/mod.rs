//! Tokens that are limited to some queues and namespaces.

mod durable;
mod ephemeral;
mod queries;
