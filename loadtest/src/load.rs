//! Parameters shared by all scenarios: target, concurrency, rate and length of a run.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::interrupt::Interrupt;
use crate::schedule::RunLength;
use crate::{LoadError, control};

/// Messages per push when prefilling a queue.
pub const FILL_BATCH: u32 = 100;

const FILL_CONNECTIONS: usize = 8;

#[derive(Clone, Debug)]
pub struct Load {
    pub address: SocketAddr,
    /// Replaces `address` for the first connections, consumers first, to load several brokers.
    pub address_overrides: Vec<SocketAddr>,
    /// Connections that run scheduled operations. Consumer connections are additional.
    pub connections: usize,
    /// Operations in flight per connection; above 1, requests are pipelined.
    pub depth: usize,
    /// Number of queues to spread the connections over.
    pub queues: usize,
    /// At least [`crate::wire::PAYLOAD_BYTES_MIN`].
    pub payload_bytes: usize,
    /// Operations per second; 0 selects a closed loop.
    pub rate_per_s: f64,
    pub warmup: Duration,
    pub run_length: RunLength,
    /// How long to wait for outstanding operations after the schedule ends. For a closed loop with
    /// an operation count, this is measured from the latest response.
    pub drain: Duration,
    /// Busy-poll instead of sleeping. Requires a dedicated core.
    pub spin: bool,
    pub interrupt: Interrupt,
}

impl Load {
    /// Returns a busy-polling closed loop on one queue. The caller must set `run_length`.
    pub fn closed_loop(address: SocketAddr, connections: usize, payload_bytes: usize) -> Load {
        Load {
            address,
            address_overrides: Vec::new(),
            connections,
            depth: 1,
            queues: 1,
            payload_bytes,
            rate_per_s: 0.0,
            warmup: Duration::ZERO,
            run_length: RunLength::Operations(0),
            drain: Duration::from_secs(10),
            spin: true,
            interrupt: Interrupt::default(),
        }
    }

    #[must_use]
    pub fn unpipelined(&self) -> Load {
        Load { depth: 1, ..self.clone() }
    }

    /// Returns the load that consumes a prefilled queue. It has no warm-up, which would use up
    /// messages needed for the measurement.
    #[must_use]
    pub fn for_consuming(&self) -> Load {
        Load { warmup: Duration::ZERO, ..self.unpipelined() }
    }

    /// Returns the load that prefills the queue with `batch` messages per operation, rounded up to
    /// a multiple of [`FILL_BATCH`].
    ///
    /// # Errors
    ///
    /// Fails unless this load has an operation count and a single queue.
    pub fn for_prefill(&self, batch: u32) -> Result<Load, LoadError> {
        let RunLength::Operations(operations) = self.run_length else {
            return Err(LoadError::other("this scenario requires --requests"));
        };
        if self.queues != 1 {
            return Err(LoadError::other("this scenario requires --queues 1"));
        }
        let messages = operations * u64::from(batch);
        Ok(Load {
            connections: FILL_CONNECTIONS,
            rate_per_s: 0.0,
            run_length: RunLength::Operations(messages.div_ceil(u64::from(FILL_BATCH))),
            ..self.for_consuming()
        })
    }

    /// Declares uniquely named ephemeral queues, runs `work` and deletes them if it succeeds.
    pub fn with_queues<T>(
        &self,
        options: &str,
        work: impl FnOnce(&[String]) -> Result<T, LoadError>,
    ) -> Result<T, LoadError> {
        let run = unique_name();
        let queues: Vec<String> =
            (0..self.queues.max(1)).map(|index| format!("load-{run}-{index}")).collect();
        for queue in &queues {
            control::configure(self.address, queue, options)?;
        }
        let outcome = work(&queues)?;
        for queue in &queues {
            control::delete(self.address, queue)?;
        }
        Ok(outcome)
    }
}

/// Returns a unique name, so that messages left by earlier runs cannot affect the results.
pub fn unique_name() -> String {
    static RUNS: AtomicU64 = AtomicU64::new(0);
    let since_epoch = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
    let run = RUNS.fetch_add(1, Ordering::Relaxed);
    format!("{:x}-{:x}-{run}", std::process::id(), since_epoch.as_millis())
}
