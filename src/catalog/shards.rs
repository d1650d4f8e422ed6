//! The interface through which the catalog thread applies changes and replies to clients. Shards
//! are the per-core threads that own the client connections and the ephemeral queues.

use std::sync::Arc;

use super::{GrantReply, PolicyChange, PolicyOutcome};
use queen_ephemeral::registry::QueueReservation;
use queen_ephemeral::types::{Configure, Declaration, Grant, QueueRef, Tier};
use queen_types::{PauseTarget, Policies, QueueName, RequestError, RequestId, TenantId};

/// Implemented by the server on top of the shard channels and the queue registry. Never blocks.
pub trait Shards {
    /// Parses stored options with the same rules as a client's request.
    fn read_declaration(
        &self,
        declaration: &Declaration,
    ) -> Result<Configure<'static>, RequestError>;

    /// The tier of a queue on the shards, or `None` if it does not exist there.
    fn tier(&self, tenant: TenantId, queue: &str) -> Option<Tier>;

    /// Reserves capacity for a new queue. Returns `None` if it exists, and an error at a limit.
    fn reserve(
        &self,
        tenant: TenantId,
        queue: &str,
    ) -> Result<Option<QueueReservation>, RequestError>;

    /// Applies a committed declaration and replies to `request_id`.
    fn declare(
        &mut self,
        request_id: RequestId,
        tenant: TenantId,
        configure: Configure<'static>,
        reservation: Option<QueueReservation>,
    );

    /// Applies a declaration read from the database, even if it exceeds the tenant's allowance.
    fn load(&mut self, declaration: Declaration, configure: Configure<'static>);

    /// Deletes a queue whose declaration was removed and replies to `request_id`.
    fn remove(&mut self, request_id: RequestId, tenant: TenantId, queue: QueueName<'static>);

    /// Takes the declared queues that the shards have deleted because they were unused.
    fn take_expired(&mut self) -> Vec<QueueRef>;

    /// Replaces the grants of all tenants.
    fn set_grants(&mut self, grants: Vec<(TenantId, Grant)>);

    /// Applies the policies, and the default options of grants, to existing and future queues.
    fn set_rules(&mut self, policies: &Arc<Policies>, default_options: &[(TenantId, String)]);

    /// Like [`Self::set_grants`], for one tenant.
    fn set_grant(&mut self, tenant: TenantId, grant: Option<Grant>);

    /// Like [`Self::set_rules`], if only the rules of `tenant` can have changed.
    fn set_tenant_rules(
        &mut self,
        tenant: TenantId,
        policies: &Arc<Policies>,
        default_options: Option<&str>,
    );

    fn reply_grants(&mut self, request_id: RequestId, reply: &GrantReply);

    fn reply_policy(
        &mut self,
        request_id: RequestId,
        change: &PolicyChange,
        outcome: PolicyOutcome,
    );

    /// Applies a pause switch on this broker.
    fn set_enabled(&mut self, target: PauseTarget, enabled: bool);

    /// Called when the whole catalog has been applied after connecting.
    fn on_loaded(&mut self);

    /// Replies to a request that set a pause switch.
    fn reply_enabled(&mut self, request_id: RequestId, target: PauseTarget, enabled: bool);

    fn reject(&mut self, request_id: RequestId, error: RequestError);

    /// Wakes the shards. Returns `true` if a full channel left messages unsent.
    fn flush(&mut self) -> bool;
}
