//! No request can exhaust the broker, and no tenant can take all of a shared resource.

mod connections;
mod engine;
mod ephemeral;
mod groups;
mod queries;
mod sessions;
mod state;
