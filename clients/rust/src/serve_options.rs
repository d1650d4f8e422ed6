//! The settings of a worker.

use std::time::Duration;

use serde_json::Value;

/// The settings of a service. A `usize` converts into one with that concurrency, which has no
/// default: `ServeOptions { broadcast: true, ..ServeOptions::from(4) }`.
#[derive(Clone, Debug)]
pub struct ServeOptions {
    /// The number of handlers that can really run at once, such as the size of a database pool, up
    /// to 65,536. Further calls wait at the broker, where they can be shed.
    pub concurrency: usize,
    /// Receives the calls of [`request_many`](crate::Client::request_many) instead of those of
    /// [`request`](crate::Client::request).
    pub broadcast: bool,
    /// Shown by [`members`](crate::Client::members). At most 1,024 bytes.
    pub label: Value,
    /// A [blocking handler](crate::Client::serve_blocking) that is still running this long after its
    /// cancellation is logged, and its slot is freed. Default: 60 s.
    pub abandon_after: Duration,
    /// Determines which [routing keys](crate::RequestOptions::routing_key()) prefer this worker. Set it
    /// to keep them when a service is closed and served again. It has 1 to 255 bytes, and must differ
    /// between workers. Default: a random one, which the worker keeps when it reconnects.
    pub instance: Option<String>,
}

impl From<usize> for ServeOptions {
    fn from(concurrency: usize) -> ServeOptions {
        let abandon_after = Duration::from_secs(60);
        ServeOptions {
            concurrency,
            broadcast: false,
            label: Value::Null,
            abandon_after,
            instance: None,
        }
    }
}
