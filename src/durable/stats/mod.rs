//! Statistics of durable queues: listings, depth and tenant-wide totals, computed in SQL on request.

pub mod api;
pub(crate) mod progress;
pub mod sampler;
mod store;
