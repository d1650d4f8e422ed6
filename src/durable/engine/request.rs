//! The messages that the shard cores send to the engine.

use std::sync::Arc;
use std::time::Instant;

use super::InboxCharge;
use crate::types::{Cancellation, Command};
use queen_auth::Scope;
use queen_types::{RequestId, TenantId};

#[derive(Debug)]
pub struct EngineRequest {
    /// The reply address.
    pub request_id: RequestId,
    pub tenant: TenantId,
    pub command: Box<Command>,
    /// The scope of the client's token, against which the engine checks the ids in the command.
    pub scope: Option<Arc<Scope>>,
    /// Stops the searches of an ack or a dead-letter filter when the client leaves.
    pub cancellation: Option<Arc<Cancellation>>,
    /// Start of the queue timeout, which includes time spent in the channel.
    pub sent_at: Instant,
    /// With tenancy, the request's place in the inbox. Held until its first attempt.
    pub slot: Option<Box<InboxCharge>>,
    /// The memory of a large request's items.
    pub memory: Option<Box<InboxCharge>>,
}

impl EngineRequest {
    pub fn new(request_id: RequestId, tenant: TenantId, command: Command) -> EngineRequest {
        EngineRequest {
            request_id,
            tenant,
            command: Box::new(command),
            scope: None,
            cancellation: None,
            sent_at: Instant::now(),
            slot: None,
            memory: None,
        }
    }

    /// Returns hashes of the partitions that the request pushes to, so that it can be ordered after
    /// spooled pushes to them.
    pub(super) fn pushed_partitions(&self) -> Vec<u64> {
        self.command.pushed_partitions(self.tenant)
    }
}
