//! Statistics of durable queues: listings, depth and tenant-wide totals, computed in SQL on request,
//! or in the background for large queues.

pub mod api;
pub mod large;
pub(crate) mod progress;
pub mod sampler;
mod store;
mod sums;
mod tenant_sample;
