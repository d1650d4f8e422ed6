//! The ephemeral queue API, over raw HTTP. Tests that share a broker use unique queue names so that
//! they can run in parallel.

mod accepted_input;
mod backpressure;
mod capacity;
mod concurrency;
mod delivery;
mod disconnect;
mod errors;
mod expiry;
mod gaps;
mod groups;
mod idle_collection;
mod ids;
mod inboxes;
mod lifecycle;
mod listing;
mod long_poll;
mod memory;
mod names;
mod next_pop;
mod options;
mod oversized_batches;
mod partitions;
mod pause;
mod payloads;
mod pipelined_pushes;
mod presence;
mod request_reply;
mod slow_crossings;
mod tenancy;
mod ttl;
mod unsupported_input;
mod window;

/// Query of a long poll that outlasts the client's read timeout, so only a wake-up can complete it.
pub(crate) const UNTIL_WOKEN: &str = "wait=true&timeout=300000";
