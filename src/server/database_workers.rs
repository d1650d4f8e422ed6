//! Starts and stops the query pool and connects it to the shard cores.

use std::io;
use std::sync::Arc;
use std::thread;

use super::core::frame::Frame;
use super::notifiers::CoreNotifiers;
use super::pinning;
use super::worker_sink::WorkerSink;
use crate::channel::MeshEndpoint;
use crate::durable::query::{QueryConfig, QueryHandle, QueryPool};

use crate::types::ShutdownToken;

#[derive(Debug)]
pub struct DatabaseWorkersConfig {
    pub query: QueryConfig,

    /// The CPUs that the threads may run on, or empty for any.
    pub cpus: Vec<usize>,
    pub mesh: MeshEndpoint<Frame>,
    pub notifiers: CoreNotifiers,
}

/// The threads that do slow database work outside the engine.
#[derive(Debug)]
pub struct DatabaseWorkers {
    pool: QueryPool,

    shutdown: Arc<ShutdownToken>,
}

impl DatabaseWorkers {
    /// Spawns the threads. Each connects to PostgreSQL when it first has work.
    ///
    /// # Errors
    /// The operating system cannot create a thread.
    pub fn start(config: DatabaseWorkersConfig) -> io::Result<DatabaseWorkers> {
        let spawn = |name: String, run: Box<dyn FnOnce() + Send>| {
            let cpus = config.cpus.clone();
            thread::Builder::new().name(name.clone()).spawn(move || {
                pinning::pin_or_warn(&cpus, &name);
                run();
            })
        };
        let sink = WorkerSink::new(config.mesh, config.notifiers);
        let pool = QueryPool::start(&config.query, sink, spawn)?;

        let shutdown = config.query.shutdown;
        Ok(DatabaseWorkers { pool, shutdown })
    }

    pub fn query_handle(&self) -> QueryHandle {
        self.pool.handle()
    }

    /// Rejects new queries and ends long polls. Responses are still delivered.
    pub fn begin_shutdown(&self) {
        self.shutdown.cancel();
    }

    /// Stops the threads. Call it after the shard cores have drained.
    pub fn join(self) {
        self.begin_shutdown();

        self.pool.join();
    }
}
