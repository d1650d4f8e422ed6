//! Coordinates the commands that affect all partitions of a queue, such as reset and depth.
//!
//! `admin` and `group_deletion` call [`Shard::broadcast_op`]. `Shard::on_message` passes the requests
//! and results of other shards here.
//!
//! The queue's home shard (see `routing`) runs the command locally, sends it to every other shard
//! that uses the queue, merges their results and replies after the last one. A shard with many
//! partitions reports its result only after a `sweep` has visited them.

use std::sync::Arc;

use hashbrown::HashMap;

use crate::registry::SharedQueue;
use crate::routing;
use crate::shard::event::Event;
use crate::shard::{Shard, lookup};
use crate::types::{
    Command, Depth, GroupDepth, QueueRef, Reply, ShardMessage, ShardOp, ShardOpResult,
};
use queen_types::{MonoTime, RequestError, RequestId, TenantId, cores_of, fits_fair_share};

const PENDING_COMMANDS_MAX: usize = 4_096;

pub(crate) const TOO_MANY_COMMANDS: RequestError = RequestError::Overloaded {
    text: "too many commands are waiting for all partitions of this queue; retry shortly",
};

const DEPTH_CANCELLED: RequestError = RequestError::Overloaded {
    text: "the depth report was cancelled; keep the connection open until the response arrives",
};

/// A command awaiting results from other shards.
#[derive(Debug)]
struct PendingCommand {
    request_id: RequestId,
    shared: Arc<SharedQueue>,
    op: ShardOp,
    /// Number of shards that have not replied yet.
    remaining: u32,
    /// The results merged so far.
    reply: Reply,
}

/// In-flight commands by token.
#[derive(Debug, Default)]
pub(crate) struct PendingCommands {
    waiting: HashMap<u64, PendingCommand>,
    last_token: u64,
}

impl PendingCommands {
    /// Makes all shards stop measuring at `at`, if the request is a depth report. Other commands
    /// change the queue, so they always finish.
    pub(crate) fn cancel(&self, request_id: RequestId, at: MonoTime) {
        let pending = self.waiting.values().find(|pending| pending.request_id == request_id);
        if let Some(ShardOp::Depth { cancel_at, .. }) = pending.map(|pending| &pending.op) {
            cancel_at.get_or_init(|| at);
        }
    }
}

impl Shard {
    /// Sends `op` to the queue's other shards. Returns `reply` immediately if there are none, and
    /// the local share needs no sweep.
    pub(super) fn broadcast_op(
        &mut self,
        event: &mut Event<'_>,
        request_id: RequestId,
        shared: &Arc<SharedQueue>,
        op: &ShardOp,
        reply: Reply,
    ) -> Option<Reply> {
        let others = shared.shards() & !(1 << self.store.settings.shard);
        self.pending_commands.last_token += 1;
        let token = self.pending_commands.last_token;
        let is_deferred =
            self.store.sweeps.defer(shared.generation(), op, self.store.settings.shard, token);
        if others == 0 && !is_deferred {
            return Some(self.store.responses.fit_depth(
                shared.tenant().id(),
                request_id.peer(),
                reply,
            ));
        }
        let queue = shared.queue_ref();
        let pending = PendingCommand {
            request_id,
            shared: Arc::clone(shared),
            op: op.clone(),
            remaining: others.count_ones() + u32::from(is_deferred),
            reply,
        };
        self.pending_commands.waiting.insert(token, pending);
        for shard in cores_of(others) {
            let message = ShardMessage::Op { queue: queue.clone(), token, op: op.clone() };
            event.send(shard, message);
        }
        None
    }

    /// Runs this shard's share of a whole-queue command.
    pub(crate) fn run_op(
        &mut self,
        event: &mut Event<'_>,
        queue: &QueueRef,
        op: &ShardOp,
    ) -> ShardOpResult {
        // The lookup itself applies new options or a deletion.
        let known = lookup::find_local_queue(&mut self.store, event, queue.tenant, &queue.name);
        let same_generation =
            known.filter(|&key| self.store.queues[key].shared.generation() == queue.generation);
        let Some(key) = same_generation else {
            return ShardOpResult::Done;
        };
        match op {
            ShardOp::Configure | ShardOp::Delete => ShardOpResult::Done,
            ShardOp::Reset => ShardOpResult::Dropped(self.store.reset_rings(event.now, key)),
            ShardOp::Depth { group, .. } => {
                ShardOpResult::Depth(Box::new(self.local_depth(event, key, group.as_deref())))
            }
        }
    }

    /// Passes this shard's result to the `shard` that coordinates the command.
    pub(crate) fn report_op(
        &mut self,
        event: &mut Event<'_>,
        shard: u16,
        token: u64,
        result: ShardOpResult,
    ) {
        if shard == self.store.settings.shard {
            self.on_op_done(event, token, result);
            return;
        }
        let message = ShardMessage::OpDone { token, result };
        event.send(shard, message);
    }

    /// Whether to reject `command` because of `PENDING_COMMANDS_MAX`.
    #[inline]
    pub(crate) fn has_too_many_commands(&self, tenant: TenantId, command: &Command<'_>) -> bool {
        // Every tenant is within its fair share until half of the limit is used.
        self.pending_commands.waiting.len() >= PENDING_COMMANDS_MAX / 2
            && self.exceeds_command_limit(tenant, command)
    }

    /// With tenancy, a tenant may have its fair share of the pending commands, and at least one.
    /// Otherwise the limit applies only to a queue with several partitions that already has one.
    /// A stored declaration and a deletion are exempt, because they may already be committed in
    /// PostgreSQL.
    #[cold]
    fn exceeds_command_limit(&self, tenant: TenantId, command: &Command<'_>) -> bool {
        let is_exempt = match command {
            Command::Configure(configure) => configure.stored,
            command => matches!(command, Command::Delete(_)),
        };
        let Some(name) = routing::whole_queue(command).filter(|_| !is_exempt) else {
            return false;
        };
        let total = self.pending_commands.waiting.len();
        let queues = self.pending_commands.waiting.values().map(|pending| &pending.shared);
        let mut own = queues.filter(|queue| queue.tenant().id() == tenant);
        if self.store.registry.has_tenancy() {
            let held = own.count() as u64;
            return held > 0
                && !fits_fair_share(held, 1, total as u64, PENDING_COMMANDS_MAX as u64);
        }
        total >= PENDING_COMMANDS_MAX
            && self.store.registry.peek(tenant, name).is_some_and(|queue| queue.partitions() > 1)
            && own.any(|queue| &**queue.name() == name)
    }

    /// Merges one shard's result, and replies if it was the last.
    pub(crate) fn on_op_done(&mut self, event: &mut Event<'_>, token: u64, result: ShardOpResult) {
        let pending = self.pending_commands.waiting.get_mut(&token);
        let pending = pending.expect("token belongs to a pending command");
        match (&mut pending.reply, result) {
            (Reply::Reset { dropped }, ShardOpResult::Dropped(more)) => *dropped += more,
            (Reply::Depth(depth), ShardOpResult::Depth(other)) => depth.merge(*other),
            (reply, ShardOpResult::Cancelled) => *reply = Reply::Rejected(DEPTH_CANCELLED),
            (_, ShardOpResult::Done) | (Reply::Rejected(_), ShardOpResult::Depth(_)) => {}
            _ => panic!("a shard's result does not match the command"),
        }
        pending.remaining -= 1;
        if pending.remaining == 0 {
            let mut pending = self.pending_commands.waiting.remove(&token).expect("checked above");
            if let Reply::Depth(depth) = &mut pending.reply {
                // Other shards may have expired messages while measuring their depth.
                depth.refresh_counters(&pending.shared);
            }
            event.reply(
                pending.request_id,
                self.store.responses.fit_depth(
                    pending.shared.tenant().id(),
                    pending.request_id.peer(),
                    pending.reply,
                ),
            );
        }
    }
}

impl Depth {
    fn refresh_counters(&mut self, shared: &SharedQueue) {
        self.bytes = shared.bytes();
        self.drops = shared.drops();
        self.waiting = shared.waiters();
    }

    /// Adds another shard's backlog, keeping the groups sorted by name.
    fn merge(&mut self, other: Depth) {
        self.pending += other.pending;
        self.partitions_pending += other.partitions_pending;
        self.partitions.extend(other.partitions);

        for group in other.groups {
            match self.groups.binary_search_by(|known| known.group.cmp(&group.group)) {
                Ok(at) => {
                    let known: &mut GroupDepth = &mut self.groups[at];
                    known.pending += group.pending;
                    // Each shard reports the total that it saw.
                    known.skipped = known.skipped.max(group.skipped);
                }
                Err(at) => self.groups.insert(at, group),
            }
        }
    }
}
