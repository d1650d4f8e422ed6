//! Statistics of durable queues: listings, depth and tenant-wide totals, computed in SQL on request,
//! or in the background for large queues.

pub mod api;
mod gauges;
pub mod large;
pub(crate) mod progress;
pub mod sampler;
pub(crate) mod sampling;
mod store;
mod sums;
mod tenant_sample;
