//! Assembles the broker: starts its threads and connects the network layer to the ephemeral and
//! durable queues.
//!
//! A shard core is a thread with its own connections and a shard, which is its share of the
//! ephemeral partitions. Each runs `core_thread`. A request passes from `handler` through `router`,
//! which consults the table in `routes`, to `core`. From there it runs on the local shard, another
//! shard, or a worker thread (engine, catalog or query pool). Workers reply through `worker_sink`.

mod admin_calls;
pub mod core;
mod core_thread;
mod dashboard;
mod delivery;
#[cfg(test)]
mod durable_routes_test;
mod engine_handle;
mod engine_thread;
pub mod fatal;
mod forwarding;
mod grants;
mod handler;
mod members;
mod monitoring;
mod notifiers;
mod offload;
mod openapi;
mod pinning;
mod probes;
pub(crate) mod router;
mod routes;
pub mod shutdown;
pub mod startup;
mod status;
mod streamed;
mod system;
#[doc(hidden)]
pub mod testing;
mod verification;
mod worker_sink;

pub use core::durable::DurableOutcome;
pub use core::exchange::ExchangeOutcome;
pub use core::{Completion, Outcome, ShardCore};
pub use core_thread::{CoreError, CoreParts, run};
pub use delivery::UnsentDelivery;
pub use engine_handle::EngineHandle;
pub use engine_thread::{EngineParts, EngineThread, StartupState};
pub use handler::{HandlerParts, RequestHandler};
pub use notifiers::CoreNotifiers;
pub use pinning::usable_cpus;
pub use status::{Database, State, Status, Totals};
