//! Applies each operation to both a real core and the model, and compares the results.

use std::collections::VecDeque;
use std::sync::Arc;

use queen_channel::mesh;
use queen_ephemeral::registry::{QueueRegistry, RegistryConfig};
use queen_ephemeral::shard::{Shard, ShardSettings};
use queen_ephemeral::types::{
    Ack, AckItem, AckStatus, Command, Configure, Incarnation, ListQueues, MessageId, Pop, Popped,
    Push, Pushed, QueueOptions, Reply,
};
use queen_server::ShardCore;
use queen_types::{
    GroupName, MonoTime, PartitionName, QueueName, RequestError, RequestId, TenantId,
};

use super::model::{Config, Model, Waiter};
use super::replies::Consumer;
use super::settlement::AckTarget;
use crate::requests::{DeferredReply, into_reply, next_reply, submit};
use crate::shortage::OverheadShortage;
use crate::{effect_hash, ensure};
use queen_messaging::SharedMessaging;

/// A pop reply that has been neither delivered nor requeued yet.
#[derive(Debug)]
pub(crate) struct InFlight {
    pub(crate) queue_id: u64,
    pub(crate) popped: Popped,
}

/// A delivered message that a client may ack.
#[derive(Clone, Debug)]
pub(crate) struct Received {
    pub(crate) tenant: TenantId,
    pub(crate) queue: String,
    pub(crate) group: String,
    pub(crate) partition: String,
    pub(crate) sequence: u64,
}

#[derive(Clone, Debug)]
pub(crate) struct PopParams {
    pub(crate) tenant: TenantId,
    pub(crate) queue: String,
    pub(crate) partition: Option<String>,
    pub(crate) group: String,
    pub(crate) batch: u32,
    pub(crate) wait_ms: Option<u64>,
    pub(crate) auto_ack: bool,
}

type CheckResult = Result<(), String>;

#[derive(Debug)]
pub(crate) struct Simulation {
    pub(crate) config: Config,
    pub(crate) model: Model,
    pub(crate) now: MonoTime,
    pub(crate) in_flight: Vec<InFlight>,
    pub(crate) tenants: Vec<TenantId>,
    /// Whether to print every step.
    pub(crate) trace: bool,
    /// The latest request of the workload.
    pub(crate) last_client: Option<RequestId>,
    registry: Arc<QueueRegistry>,
    core: ShardCore,
    replies: VecDeque<DeferredReply>,
    clients: u32,
    /// Whether deadlines are overdue and will be processed by the next command.
    late: bool,
    /// Until this time after an oversized batch, a push waits for a full budget instead of failing.
    awaits_budget_until: MonoTime,
}

impl Simulation {
    pub(crate) fn new(config: Config, tenants: Vec<TenantId>) -> Simulation {
        effect_hash::start_run();
        let registry = Arc::new(QueueRegistry::new(RegistryConfig {
            broker_bytes: config.broker_bytes,
            queue_bytes: config.queue_bytes,
            queue_length: config.queue_length,
            lease_ms: config.lease_ms,
            retry_limit: config.retry_limit,
            rate: None,
            require_grant: false,
            tenants: 10,
            shards: 1,
            group_expires_ms: None,
            max_ttl_ms: None,
        }));
        let settings = ShardSettings {
            incarnation: Incarnation(config.incarnation),
            shard: 0,
            shards: 1,
            ttl_tick_ms: config.ttl_tick_ms,
            linger_ms: config.linger_ms,
            implicit_idle_ms: config.idle_ms,
        };
        let shard = Shard::new(settings, Arc::clone(&registry));
        Simulation {
            config,
            model: Model::new(config),
            now: MonoTime::ZERO,
            in_flight: Vec::new(),
            tenants,
            trace: false,
            last_client: None,
            core: ShardCore::new(
                mesh(1, 1, 1).remove(0),
                shard,
                SharedMessaging::new(&registry, 0),
            ),
            registry,
            replies: VecDeque::new(),
            clients: 0,
            late: false,
            awaits_budget_until: MonoTime::ZERO,
        }
    }

    fn log(&self, text: impl FnOnce() -> String) {
        if self.trace {
            eprintln!("{:>12} us  {}", self.now.as_us(), text());
        }
    }

    /// Advances the clock, ticking at every deadline. If `late`, deadlines are left overdue
    /// instead.
    pub(crate) fn sleep(&mut self, us: u64, late: bool) -> CheckResult {
        let target = MonoTime::from_us(self.now.as_us() + us);
        if late && !self.may_collect_at(target) {
            self.now = target;
            self.late = self.core.next_deadline().is_some_and(|next| next <= target);
            if !self.late {
                self.model.now = target;
            }
            return Ok(());
        }
        let mut ticks = 0;
        while let Some(next) = self.core.next_deadline().filter(|next| *next <= target) {
            self.now = self.now.max(next);
            self.tick()?;
            ticks += 1;
            ensure!(ticks < 100_000, "deadline livelock at {next:?}");
        }
        self.now = target;
        self.model.now = target;
        Ok(())
    }

    /// Lets the broker notice a shortage of overhead, and collect what it may.
    pub(crate) fn run_short_of_overhead(&mut self, tenant: TenantId) -> CheckResult {
        self.run_overdue()?;
        self.log(|| "overhead is short".to_owned());
        let shortage = OverheadShortage::start(&self.registry);
        self.model.is_short = true;
        let command =
            Command::Depth { queue: QueueName::new("unused").expect("a name"), group: None };
        self.command(tenant, command)?;
        // Otherwise the commands with which the model asks what is left could collect more.
        drop(shortage);
        self.adopt()?;
        self.model.is_short = false;
        self.finish()
    }

    fn may_collect_at(&mut self, target: MonoTime) -> bool {
        let now = std::mem::replace(&mut self.model.now, target);
        // Non-empty queues count too, since expiry may empty them in the meantime.
        let idle = |since: MonoTime| since.after_ms(self.config.idle_ms) <= target;
        let may = self.config.idle_ms > 0
            && self.model.queues.iter().any(|queue| {
                idle(queue.touched) || queue.rings.iter().any(|ring| idle(ring.touched))
            });
        self.model.now = now;
        may
    }

    pub(crate) fn tick(&mut self) -> CheckResult {
        self.late = false;
        self.log(|| "tick".to_owned());
        let late = self.core.next_deadline().is_some_and(|next| next < self.now);
        self.core.tick(self.now);
        effect_hash::record_state(&self.core);
        self.model.advance(self.now);
        if late {
            self.model.reset_windows();
        }
        self.model.update_windows();
        self.collect_replies();
        self.accept_all(true)?;
        self.adopt()?;
        self.model.check_after_tick()?;
        self.check()
    }

    fn collect_replies(&mut self) {
        while let Some(deferred) = next_reply(&mut self.core) {
            self.replies.push_back(deferred);
        }
    }

    /// Mirrors the broker's idle collection in the model.
    fn adopt(&mut self) -> CheckResult {
        for queue_id in self.model.adopt_collected(&self.registry)? {
            let at = self.model.find_by_id(queue_id).expect("found above");
            let queue = &self.model.queues[at];
            let (tenant, name) = (queue.tenant, queue.name.clone());
            let depth = self.query_depth(tenant, &name, None)?;
            self.model.adopt_partitions(queue_id, &depth)?;
        }
        Ok(())
    }

    fn query_depth(
        &mut self,
        tenant: TenantId,
        name: &str,
        group: Option<&str>,
    ) -> Result<queen_ephemeral::types::Depth, String> {
        let command = Command::Depth {
            queue: QueueName::new(name).expect("a name"),
            group: group.map(|group| GroupName::new(group).expect("a name")),
        };
        let request_id = self.request_id();
        let reply =
            self.core.command(self.now, request_id, tenant, command).ready().map(into_reply);
        self.collect_replies();
        match reply {
            Some(Reply::Depth(depth)) => Ok(*depth),
            other => Err(format!("{other:?} is no depth of {name}")),
        }
    }

    fn request_id(&mut self) -> RequestId {
        self.clients += 1;
        RequestId { core: 0, connection: self.clients, request: 0, followers: 0, generation: 0 }
    }

    /// Runs a command. The reply is `None` if it parked.
    fn command(
        &mut self,
        tenant: TenantId,
        command: Command<'_>,
    ) -> Result<(RequestId, Option<Reply>), String> {
        let late = std::mem::take(&mut self.late);
        let request_id = self.request_id();
        self.log(|| format!("{tenant} {request_id:?} late {late}: {command:?}"));
        self.last_client = Some(request_id);
        let reply = submit(&mut self.core, self.now, request_id, tenant, command).ready();
        self.collect_replies();
        // An oversized push is answered by its eviction, within the same event.
        let reply = reply.or_else(|| {
            let at = self.replies.iter().position(|it| matches!(it.reply, Reply::Pushed(_)))?;
            self.replies.remove(at).map(|deferred| deferred.reply)
        });
        self.log(|| format!("    {reply:?}"));
        self.model.advance(self.now);
        self.model.update_windows();
        if late {
            self.model.reset_windows();
            self.accept_some(true)?;
        }
        Ok((request_id, reply))
    }

    /// Applies deferred replies in order, stopping at the first that the model does not allow yet.
    fn accept_some(&mut self, lenient: bool) -> CheckResult {
        while let Some(completion) = self.replies.front() {
            let Reply::Popped(popped) = &completion.reply else {
                return Err(format!("{completion:?} to a parked pop"));
            };
            let request_id = completion.request_id;
            let Ok(queue_id) = self.model.check_parked_reply(request_id, popped, lenient) else {
                return Ok(());
            };
            self.log(|| format!("    to {request_id:?}: {popped:?}"));
            self.settle_front(queue_id);
            self.model.update_windows();
        }
        Ok(())
    }

    fn settle_front(&mut self, queue_id: u64) {
        if let Some(DeferredReply { reply: Reply::Popped(popped), .. }) = self.replies.pop_front() {
            self.in_flight.push(InFlight { queue_id, popped });
        }
    }

    /// Applies all deferred replies, and fails if the model does not allow one.
    fn accept_all(&mut self, lenient: bool) -> CheckResult {
        self.model.update_windows();
        self.accept_some(lenient)?;
        if let Some(completion) = self.replies.front()
            && let Reply::Popped(popped) = &completion.reply
        {
            let err = self.model.check_parked_reply(completion.request_id, popped, lenient);
            return Err(format!("{}: {completion:?}", err.expect_err("not allowed")));
        }
        Ok(())
    }

    /// Compares the broker with the model. Runs after every step.
    pub(crate) fn check(&mut self) -> CheckResult {
        for (tenant, name, group) in self.model.undecided() {
            let depth = self.query_depth(tenant, &name, Some(&group))?;
            self.model.decide((tenant, &name), &group, &depth)?;
        }
        self.model.update_busy();
        self.model.check_registry(&self.registry)?;
        for &tenant in &self.tenants {
            let shared = self.registry.tenant(tenant).expect("few tenants");
            self.model.check_tenant(tenant, shared.budget().used())?;
        }
        self.model.check_totals(self.core.statistics(), self.core.parked())?;
        self.model.update_windows();
        self.model.update_ready();
        self.model.check_waiters()?;
        self.model.check_deadline(self.core.next_deadline())?;
        self.model.expire_lingering();
        self.model.prune();
        Ok(())
    }

    pub(crate) fn check_invariants(&self) {
        self.core.shard().check();
        assert!(
            self.core.in_flight_count() <= self.core.parked(),
            "a finished request is still tracked"
        );
    }

    pub(crate) fn push(
        &mut self,
        tenant: TenantId,
        (queue, partition): (&str, &str),
        payloads: &[bytes::Bytes],
    ) -> CheckResult {
        let bytes: u64 = payloads.iter().map(|payload| payload.len() as u64).sum();
        // The model has no blocked pushes. `mesh` covers them.
        if self.now < self.awaits_budget_until
            && self.model.broker_bytes() + bytes > self.config.broker_bytes
        {
            self.sleep(self.awaits_budget_until.as_us() - self.now.as_us(), false)?;
        }
        let command = Command::Push(Push {
            queue: QueueName::new(queue).expect("a name"),
            partition: PartitionName::new(partition).expect("a name"),
            payloads: payloads.to_vec().into(),
            ttls_ms: Vec::new(),
        });
        let (_, reply) = self.command(tenant, command)?;
        let count = payloads.len() as u64;
        if count == 0 {
            ensure!(
                matches!(reply, Some(Reply::Pushed(Pushed { count: 0, .. }))),
                "an empty push: {reply:?}"
            );
            return self.finish();
        }
        match (self.model.validate_push(tenant, queue, payloads), reply) {
            (Ok(()), Some(Reply::Pushed(Pushed { count: reported, .. })))
                if u64::from(reported) == count =>
            {
                let is_oversized = self.model.push(tenant, queue, partition, payloads);
                if is_oversized {
                    self.model.update_windows();
                    self.accept_some(true)?;
                    self.model.evict_excess(tenant, queue);
                    self.awaits_budget_until = self.now.after_ms(20);
                }
            }
            (Err(rejected), Some(Reply::Rejected(err))) if rejected.matches(&err) => {
                if let Some(queue) = self.model.find(tenant, queue) {
                    self.model.queues[queue].touched = self.now;
                }
            }
            (expected, reply) => {
                return Err(format!("a push: {reply:?}, expected {expected:?}"));
            }
        }
        self.finish()
    }

    fn finish(&mut self) -> CheckResult {
        self.accept_all(true)?;
        self.check()
    }

    pub(crate) fn pop(&mut self, params: &PopParams) -> CheckResult {
        let command = Command::Pop(Pop {
            queue: QueueName::new(params.queue.as_str()).expect("a name"),
            partition: params
                .partition
                .as_deref()
                .map(|partition| PartitionName::new(partition).expect("a name")),
            group: GroupName::new(params.group.as_str()).expect("a name"),
            batch: params.batch,
            wait_ms: params.wait_ms,
            since: None,
            gaps: false,
            transient: false,
            auto_ack: params.auto_ack,
        });
        let (request_id, reply) = self.command(params.tenant, command)?;
        let queue = self.model.find_or_create(params.tenant, &params.queue);
        let group =
            self.model.register(queue, &params.group, params.partition.as_deref(), params.auto_ack);
        let now = self.now;
        if let Some(partition) = &params.partition {
            let ring = self.model.find_or_create_ring(queue, partition);
            self.model.queues[queue].rings[ring].touched = now;
        }
        self.model.queues[queue].touched = now;
        self.model.queues[queue].last_use = now;
        let window = self.model.queues[queue].has_window() && params.wait_ms.is_some();
        let queue_id = self.model.queues[queue].queue_id;
        if window || reply.is_none() {
            self.model.park(Waiter {
                request_id,
                queue_id,
                partition: params.partition.clone(),
                group,
                batch: params.batch as usize,
                auto_ack: params.auto_ack,
                parked: now,
                deadline: now.after_ms(params.wait_ms.unwrap_or(0)),
                first_seen: None,
                opened: None,
            });
        }
        match reply {
            None => {
                ensure!(params.wait_ms.is_some(), "a pop parked that must not wait");
                self.finish()
            }
            Some(Reply::Popped(popped)) => {
                // Older waiters were served first.
                self.accept_all(true)?;
                if window {
                    self.model.check_parked_reply(request_id, &popped, false)?;
                } else {
                    self.check_immediate_pop(params, queue, group, &popped)?;
                }
                self.in_flight.push(InFlight { queue_id, popped });
                self.finish()
            }
            other => Err(format!("a pop: {other:?}")),
        }
    }

    fn check_immediate_pop(
        &mut self,
        params: &PopParams,
        queue: usize,
        group: usize,
        popped: &Popped,
    ) -> CheckResult {
        let waits = params.wait_ms.is_some_and(|wait_ms| wait_ms > 0);
        ensure!(!waits || !popped.messages.is_empty(), "a waiting pop was completed empty");
        let consumer = Consumer {
            queue,
            partition: params.partition.clone(),
            group,
            batch: params.batch as usize,
            auto_ack: params.auto_ack,
            reserved: Vec::new(),
            lenient: false,
        };
        let plan = self.model.plan(&consumer, popped)?;
        self.model.take(&consumer, popped, &plan);
        Ok(())
    }

    pub(crate) fn ack(
        &mut self,
        (tenant, queue, group): (TenantId, &str, &str),
        acks: &[(AckTarget, AckStatus)],
    ) -> CheckResult {
        let items = acks.iter().map(|(target, status)| AckItem {
            id: self.id_of(target).into(),
            status: *status,
            attempts: None,
        });
        let command = Command::Ack(Ack {
            queue: QueueName::new(queue).expect("a name"),
            group: GroupName::new(group).expect("a name"),
            acks: items.collect(),
        });
        let (_, reply) = self.command(tenant, command)?;
        let Some(Reply::Acked(outcomes)) = reply else {
            return Err(format!("an ack: {reply:?}"));
        };
        ensure!(outcomes.len() == acks.len(), "not one outcome per ack");
        for ((target, status), outcome) in acks.iter().zip(outcomes) {
            self.model.ack((tenant, queue, group), target, *status, outcome)?;
            self.model.update_windows();
            self.accept_some(true)?;
        }
        self.finish()
    }

    fn id_of(&self, target: &AckTarget) -> String {
        let (incarnation, partition, sequence) = match target {
            AckTarget::Malformed => return "e:zz:not:an:id".to_owned(),
            AckTarget::Foreign => (self.config.incarnation ^ 1, "Default", 1),
            AckTarget::Ours { partition, sequence } => {
                (self.config.incarnation, partition.as_str(), *sequence)
            }
        };
        let id = MessageId { incarnation: Incarnation(incarnation), partition, sequence };
        id.to_string()
    }

    pub(crate) fn configure(
        &mut self,
        tenant: TenantId,
        queue: &str,
        options: QueueOptions,
    ) -> CheckResult {
        // Otherwise it would be ambiguous whether a reply used the old or the new options.
        self.run_overdue()?;
        let command = Command::Configure(Box::new(Configure {
            queue: QueueName::new(queue).expect("a name"),
            options,
            options_as_sent: "{}".into(),
            must_exist: false,
            stored: false,
        }));
        let (_, reply) = self.command(tenant, command)?;
        let expected = self.model.configure(tenant, queue, &options);
        // A shorter TTL applies immediately.
        self.model.advance(self.now);
        ensure!(
            matches!(&reply, Some(Reply::Configured { effective, durable: false }) if *effective == expected),
            "configure: {reply:?}, expected {expected:?}"
        );
        self.finish()
    }

    pub(crate) fn reset(&mut self, tenant: TenantId, queue: &str) -> CheckResult {
        // The outcome of overdue leases cannot be observed after the reset.
        self.run_overdue()?;
        let command = Command::Reset(QueueName::new(queue).expect("a name"));
        let (_, reply) = self.command(tenant, command)?;
        let expected = self.model.reset(tenant, queue);
        ensure!(
            matches!(reply, Some(Reply::Reset { dropped }) if dropped == expected),
            "reset: {reply:?}, expected {expected:?}"
        );
        self.finish()
    }

    pub(crate) fn delete(&mut self, tenant: TenantId, queue: &str) -> CheckResult {
        // The outcome of overdue leases cannot be observed after the delete.
        self.run_overdue()?;
        let command = Command::Delete(QueueName::new(queue).expect("a name"));
        let (_, reply) = self.command(tenant, command)?;
        let expected = self.model.delete(tenant, queue);
        ensure!(
            matches!(reply, Some(Reply::Deleted { deleted, declared }) if (deleted, declared) == expected),
            "delete: {reply:?}, expected {expected:?}"
        );
        self.finish()
    }

    /// Deletes a group that no pop uses, because the model has no group deletion.
    pub(crate) fn delete_unused_group(&mut self, tenant: TenantId, queue: &str) -> CheckResult {
        let command = Command::DeleteGroup {
            queue: QueueName::new(queue).expect("a name"),
            group: GroupName::new("unused").expect("a name"),
        };
        let (_, reply) = self.command(tenant, command)?;
        ensure!(
            matches!(reply, Some(Reply::GroupDeleted { deleted: false })),
            "group deletion: {reply:?}"
        );
        self.finish()
    }

    pub(crate) fn depth(
        &mut self,
        tenant: TenantId,
        queue: &str,
        group: Option<&str>,
    ) -> CheckResult {
        let command = Command::Depth {
            queue: QueueName::new(queue).expect("a name"),
            group: group.map(|group| GroupName::new(group).expect("a name")),
        };
        let (_, reply) = self.command(tenant, command)?;
        match reply {
            Some(Reply::Depth(depth)) => self.model.check_depth((tenant, queue), group, &depth)?,
            Some(Reply::Rejected(RequestError::QueueNotFound { .. })) => {
                ensure!(self.model.find(tenant, queue).is_none(), "{queue} was not found")
            }
            other => return Err(format!("depth: {other:?}")),
        }
        self.finish()
    }

    pub(crate) fn list(
        &mut self,
        tenant: TenantId,
        (after, prefix, limit): (Option<&str>, &str, u32),
    ) -> CheckResult {
        self.run_overdue()?;
        let list = ListQueues { after: after.map(Into::into), prefix: prefix.into(), limit };
        let page = self.registry.listing_page(tenant, &list);
        self.model.check_list(tenant, (after, prefix, limit as usize), &page)?;
        self.finish()
    }

    fn run_overdue(&mut self) -> CheckResult {
        self.late = false;
        if self.core.next_deadline().is_some_and(|next| next <= self.now) {
            self.tick()?;
        }
        Ok(())
    }

    /// Cancels a request. This must change nothing unless it is a parked pop.
    pub(crate) fn disconnect(&mut self, request_id: RequestId) -> CheckResult {
        self.run_overdue()?;
        self.last_client.take_if(|last| *last == request_id);
        self.log(|| format!("{request_id:?} disconnects"));
        self.core.cancel(self.now, request_id);
        self.collect_replies();
        if let Some(at) = self.model.waiter(request_id) {
            self.model.step += 1;
            self.model.unpark(at);
        }
        self.finish()
    }

    /// Simulates a failure to write an in-flight reply.
    pub(crate) fn requeue(&mut self, at: usize) -> CheckResult {
        self.run_overdue()?;
        let InFlight { queue_id, popped } = self.in_flight.swap_remove(at);
        self.log(|| format!("requeue {popped:?}"));
        let copy = Popped {
            charge: Default::default(),
            queue: Arc::clone(&popped.queue),
            messages: Default::default(),
            gap_partition: None,
            ..popped
        };
        let messages = Vec::from_iter(popped.messages.iter());
        self.core.requeue(self.now, popped);
        self.collect_replies();
        self.model.step += 1;
        for message in messages {
            self.model.requeue(queue_id, &copy, &message);
            self.model.update_windows();
            self.accept_some(true)?;
        }
        self.finish()?;
        // The requeue may have made a deadline due immediately.
        self.run_overdue()
    }

    /// Completes an in-flight reply and returns its messages.
    pub(crate) fn deliver(&mut self, at: usize) -> Vec<Received> {
        let InFlight { queue_id, popped } = self.in_flight.swap_remove(at);
        self.model.delivered(queue_id, &popped);
        let group = self
            .model
            .find_by_id(queue_id)
            .map(|queue| self.model.queues[queue].groups[popped.group.index()].name.clone());
        let Some(group) = group else {
            return Vec::new();
        };
        let received = popped.messages.iter().map(|msg| Received {
            tenant: popped.tenant,
            queue: popped.queue.to_string(),
            group: group.clone(),
            partition: msg.partition.to_string(),
            sequence: msg.sequence,
        });
        received.collect()
    }

    /// Stops the core or pauses the class. Either must complete all waiters, oldest first.
    pub(crate) fn release_parked(&mut self, stops: bool) -> CheckResult {
        self.run_overdue()?;
        self.log(|| "releasing all waiters".to_owned());
        if stops {
            self.core.stop(self.now);
        } else {
            self.core.reject_all_waiters(self.now);
        }
        self.model.step += 1;
        while let Some(completion) = next_reply(&mut self.core) {
            let fits = match &completion.reply {
                Reply::Popped(popped) => stops && popped.messages.is_empty(),
                Reply::Rejected(RequestError::Paused) => !stops,
                _ => false,
            };
            let oldest = self.model.waiters.first().map(|waiter| waiter.request_id);
            ensure!(fits && oldest == Some(completion.request_id), "{completion:?} to {oldest:?}");
            self.model.unpark(0);
        }
        ensure!(self.model.waiters.is_empty(), "a pop is still parked");
        self.finish()
    }
}
