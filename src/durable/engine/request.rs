//! The messages that the shard cores send to the engine.

use std::time::Instant;

use crate::durable::types::Command;
use crate::types::{RequestId, TenantId};

#[derive(Debug)]
pub struct EngineRequest {
    /// The reply address.
    pub client: RequestId,
    pub tenant: TenantId,
    pub command: Box<Command>,
    /// Start of the queue timeout, which includes time spent in the channel.
    pub sent_at: Instant,
}

impl EngineRequest {
    pub fn new(client: RequestId, tenant: TenantId, command: Command) -> EngineRequest {
        EngineRequest {
            client,
            tenant,
            command: Box::new(command),
            sent_at: Instant::now(),
        }
    }

    /// The partitions in which the request must not overtake this broker's spool. A forwarded
    /// request is ordered by its sender.
    pub(super) fn local_partitions(&self) -> Vec<u64> {
        match self.client.is_forwarded() {
            true => Vec::new(),
            false => self.command.pushed_partitions(self.tenant),
        }
    }
}
