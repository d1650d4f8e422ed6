//! Calls, from a caller to a worker and back.
//!
//! | Role | Modules |
//! |---|---|
//! | Caller's shard | `callers`, `stop_gate` |
//! | Home shard | `service`, `pool`, `error_history`, `key_ranking`, `key_failures`, `oldest_calls`, `capacity`, `unserved` |
//! | Worker's shard | `workers`, `census_reporter` |
//! | Several | `census`, `window` |

pub(super) mod callers;
mod capacity;
pub(super) mod census;
pub(super) mod census_reporter;
mod error_history;
mod key_failures;
mod key_ranking;
mod latency_history;
mod oldest_calls;
mod pool;
mod publish_window;
pub(super) mod service;
pub(super) mod stop_gate;
pub(super) mod unserved;
mod window;
pub(super) mod workers;
