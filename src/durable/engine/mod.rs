//! The durable engine: one blocking thread that owns the cache and commits requests in batches.
//!
//! Tenants are divided among *log groups*, and every broker runs one engine per log group. Only the
//! group's elected leader writes. Its period of leadership is a *term*, whose number PostgreSQL
//! checks in every commit as a fencing token. Without a term the engine saves pushes in the
//! *spool*, a log on local disk that is replayed later, and rejects other requests.
//!
//! [`Engine::run`] is the event loop. Requests wait in `request_queue` until `serve` passes them to
//! the `scheduler`, which *plans* them: it validates them and applies them to the cache, without
//! I/O. `leader` commits the resulting batches and sends cache misses to the `workers`. `responder`
//! replies or spools, and `connect` manages the connection and the term. The engine knows nothing
//! about HTTP or ephemeral queues.

mod announcer;
mod batch_policy;
mod budget;
mod config;
mod connect;
mod disk;
mod dispatch;
mod event_loop;
mod job_queue;
mod key_guard;
mod leader;
mod leadership;
mod pacer;
mod request;
mod request_queue;
mod responder;
mod run_queue;
mod scheduler;
mod serve;
mod spool_replay;
mod step_size;
#[cfg(test)]
mod tests;
mod ticker;
mod waiters;
mod workers;

pub use self::budget::InboxBudget;
pub(crate) use self::budget::InboxCharge;
pub use self::config::{DatabaseMode, EngineChannels, EngineConfig, SendToLeader, StartupEvent};
pub use self::event_loop::Engine;
pub use self::key_guard::KeyGuard;
pub use self::leadership::Leadership;
pub use self::request::EngineRequest;
pub use crate::cache::CacheLimits;
pub use crate::queue::planner::DurableSettings;
