//! Statistics of durable queues: listings, depth and tenant-wide totals, computed in SQL on request.

pub(crate) mod api;
pub(crate) mod sampler;
mod store;
