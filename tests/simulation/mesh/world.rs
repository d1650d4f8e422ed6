//! Simulated clients on several cores: sends requests, validates replies and records the history.

use std::collections::BTreeMap;

use queen_ephemeral::types::{
    AckOutcome, AckStatus, Command, Depth, EffectiveOptions, Popped, Pushed, Reply, ShardMessage,
};
use queen_server::Submission;
use queen_server::core::frame::{Frame, ShardRequest};
use queen_types::{MonoTime, RequestError, RequestId, TenantId};

use super::cores::{Mesh, MeshConfig};
use super::generations::{QueueHistory, QueueTracker};
use super::history::{History, PartitionKey, PopOrigin};
use crate::ensure;
use crate::requests::{DeferredReply, into_popped, next_reply, submit};

type CheckResult = Result<(), String>;

#[derive(Clone, Debug)]
pub(crate) struct PopParams {
    pub(crate) partition: Option<&'static str>,
    pub(crate) group: usize,
    pub(crate) batch: usize,
    pub(crate) wait_ms: Option<u64>,
    pub(crate) auto_ack: bool,
}

/// One item of an ack request.
#[derive(Clone, Copy, Debug)]
pub(crate) enum AckTarget {
    Message(usize, AckStatus),
    /// An id from another broker process.
    Foreign,
    /// A malformed id.
    Malformed,
}

#[derive(Clone, Debug)]
pub(crate) enum Kind {
    Push(usize),
    Pop(PopParams),
    Ack {
        group: usize,
        acks: Vec<AckTarget>,
    },
    Configure(EffectiveOptions),
    Reset,
    Delete,
    /// Names a group that no pop uses, because the history does not model new cursors.
    DeleteGroup,
    Depth,
}

impl Kind {
    pub(crate) fn pop(&self) -> Option<&PopParams> {
        match self {
            Kind::Pop(pop) => Some(pop),
            _ => None,
        }
    }

    /// The (message, group) pairs that this request acknowledges.
    pub(crate) fn acked(&self) -> Vec<(usize, usize)> {
        let Kind::Ack { group, acks } = self else {
            return Vec::new();
        };
        let pairs = acks.iter().filter_map(|target| match target {
            AckTarget::Message(message, _) => Some((*message, *group)),
            AckTarget::Foreign | AckTarget::Malformed => None,
        });
        pairs.collect()
    }

    fn cancellation_label(&self) -> &'static str {
        match self {
            Kind::Push(_) => "cancelled push",
            Kind::Pop(_) => "cancelled pop",
            Kind::Ack { .. } => "cancelled ack",
            Kind::Configure(_) => "cancelled configure",
            Kind::Reset => "cancelled reset",
            Kind::Delete => "cancelled delete",
            Kind::DeleteGroup => "cancelled group deletion",
            Kind::Depth => "cancelled depth",
        }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Request {
    pub(crate) tenant: TenantId,
    pub(crate) queue: &'static str,
    pub(crate) kind: Kind,
    pub(crate) core: usize,
    pub(crate) issued: MonoTime,
    pub(crate) issued_step: u64,
    /// Whether the request was sent to another core.
    forwarded: bool,
    pub(crate) half_closed: bool,
    /// Time of the first quiescent point after the request was sent.
    pub(crate) quiesced_at: Option<MonoTime>,
}

/// A pop reply that has been neither delivered nor requeued yet.
#[derive(Debug)]
pub(crate) struct InFlight {
    pub(crate) core: usize,
    pub(crate) group: usize,
    pub(crate) queue: &'static str,
    pub(crate) popped: Popped,
}

/// A delivered message that a client may acknowledge.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Received {
    pub(crate) tenant: TenantId,
    pub(crate) queue: &'static str,
    pub(crate) group: usize,
    pub(crate) message: usize,
}

/// The cores, their clients and the recorded history.
#[derive(Debug)]
pub(crate) struct World {
    pub(crate) mesh: Mesh,
    pub(crate) history: History,
    pub(crate) queues: QueueTracker,
    /// Requests awaiting a reply.
    pub(crate) open: BTreeMap<RequestId, Request>,
    /// Requests whose client disconnected before the reply.
    disconnected: BTreeMap<RequestId, Request>,
    pub(crate) in_flight: Vec<InFlight>,
    /// The most recent depth reply.
    pub(crate) depth: Option<Depth>,
    pub(crate) coverage: BTreeMap<&'static str, u64>,
    /// Hash of all replies in order. Runs with the same seed must agree.
    pub(crate) fingerprint: u64,
    pub(crate) trace: bool,
    pub(crate) stopping: bool,
    step: u64,
    clients: u32,
}

impl World {
    pub(crate) fn new(config: MeshConfig, trace: bool) -> World {
        World {
            mesh: Mesh::new(config),
            history: History::default(),
            queues: QueueTracker::default(),
            open: BTreeMap::new(),
            disconnected: BTreeMap::new(),
            in_flight: Vec::new(),
            depth: None,
            coverage: BTreeMap::new(),
            fingerprint: 0,
            trace,
            stopping: false,
            step: 0,
            clients: 0,
        }
    }

    pub(crate) fn log(&self, text: impl FnOnce() -> String) {
        if self.trace {
            eprintln!("{:>12} us  {}", self.mesh.now.as_us(), text());
        }
    }

    pub(crate) fn cover(&mut self, label: &'static str) {
        *self.coverage.entry(label).or_default() += 1;
    }

    pub(crate) fn step(&self) -> u64 {
        self.step
    }

    fn update_fingerprint(&mut self, text: &str) {
        for byte in text.bytes() {
            let mixed = (self.fingerprint ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3);
            self.fingerprint = mixed.rotate_left(5);
        }
    }

    pub(crate) fn queue_history(
        &mut self,
        tenant: TenantId,
        queue: &'static str,
    ) -> &mut QueueHistory {
        let config = self.mesh.config;
        let queue_history = self.queues.names.entry((tenant, queue));
        queue_history.or_insert_with(|| QueueHistory {
            generations: Vec::new(),
            reset: 0,
            length_max: config.queue_length,
            lease_ms: config.lease_ms,
            expires: false,
            offers: false,
            resets: false,
            deletes: false,
            evicts: false,
            unseen: 0,
            abandoned_reset_step: 0,
        })
    }

    /// Submits a request on `core` and returns its id.
    pub(crate) fn submit(
        &mut self,
        core: usize,
        name: (TenantId, &'static str),
        kind: Kind,
        command: Command<'_>,
    ) -> Result<RequestId, String> {
        self.submit_joined(core, name, &[kind], command)
    }

    /// Submits one command for the requests of `kinds`, and returns the id of the first.
    pub(crate) fn submit_joined(
        &mut self,
        core: usize,
        (tenant, queue): (TenantId, &'static str),
        kinds: &[Kind],
        command: Command<'_>,
    ) -> Result<RequestId, String> {
        let kind = &kinds[0];
        let queue_history = self.queue_history(tenant, queue);
        queue_history.resets |= matches!(kind, Kind::Reset);
        queue_history.deletes |= matches!(kind, Kind::Delete);
        self.queues.deleting = matches!(kind, Kind::Delete).then_some((tenant, queue));
        for pair in kind.acked() {
            self.history.record_ack_sent(pair);
        }
        self.step += 1;
        self.clients += 1;
        let request_id = RequestId {
            core: core as u16,
            connection: self.clients,
            request: 0,
            followers: (kinds.len() - 1) as u8,
            generation: 0,
        };
        self.log(|| format!("{} at {core}: {command:?}", self.clients));
        let now = self.mesh.now_of(core);
        let outcome = submit(&mut self.mesh.cores[core], now, request_id, tenant, command);
        for (index, kind) in kinds.iter().enumerate() {
            let pending = Request {
                tenant,
                queue,
                kind: kind.clone(),
                core,
                issued: self.mesh.now,
                issued_step: self.step,
                forwarded: matches!(outcome, Submission::Pending | Submission::Brief),
                half_closed: false,
                quiesced_at: None,
            };
            self.open.insert(request_id.nth(index), pending);
        }
        if let Submission::Ready(reply) = outcome {
            for DeferredReply { request_id, reply } in (DeferredReply { request_id, reply }).split()
            {
                let pending = self.open.remove(&request_id).expect("inserted above");
                self.check_reply(core, &pending, reply, true)?;
            }
        }
        self.end_iteration(core)?;
        Ok(request_id.nth(0))
    }

    /// Collects a core's replies, delivers its wake-ups and polls the registry.
    fn end_iteration(&mut self, core: usize) -> CheckResult {
        while let Some(deferred) = next_reply(&mut self.mesh.cores[core]) {
            match (deferred.request_id.followers, &deferred.reply) {
                (0, _) if deferred.request_id.request > 0 => self.cover("joined push ran alone"),
                (0, _) => {}
                (_, Reply::Pushed(_)) => self.cover("joined pushes stored"),
                _ => self.cover("joined pushes rejected"),
            }
            for deferred in deferred.split() {
                self.on_deferred_reply(core, deferred)?;
            }
        }
        if self.mesh.cores[core].mesh().overflow_len() > 0 {
            self.cover("channel overflow");
        }
        self.mesh.end_iteration(core);
        let cores = self.mesh.cores.iter();
        let stored = cores.map(|core| core.statistics().pushed).sum();
        self.queues.poll(&self.mesh.registry, (self.step, stored))?;
        let is_early = self.mesh.now < MonoTime::ZERO.after_ms(self.mesh.config.idle_ms);
        if std::mem::take(&mut self.queues.has_collected_partition) && is_early {
            self.cover("partition collected early");
        }
        Ok(())
    }

    fn on_deferred_reply(&mut self, core: usize, deferred: DeferredReply) -> CheckResult {
        let DeferredReply { request_id, reply } = deferred;
        ensure!(usize::from(request_id.core) == core, "{request_id:?} is not of core {core}");
        let Some(pending) = self.open.remove(&request_id) else {
            return self.discard_reply(request_id, reply);
        };
        if !matches!(reply, Reply::Gone) {
            return self.check_reply(core, &pending, reply, false);
        }
        ensure!(
            pending.half_closed && pending.kind.pop().is_some(),
            "unexpected Gone for {pending:?}"
        );
        self.cover("half-close without messages");
        Ok(())
    }

    /// Requeues the messages of a reply that has no client. The history ignores such replies,
    /// because a core may discard them itself.
    fn discard_reply(&mut self, request_id: RequestId, reply: Reply) -> CheckResult {
        ensure!(
            self.disconnected.contains_key(&request_id),
            "{request_id:?} is completed twice: {reply:?}"
        );
        self.log(|| format!("    discarded for {request_id:?}: {reply:?}"));
        if let Some(popped) = into_popped(reply) {
            let core = usize::from(request_id.core);
            let now = self.mesh.now_of(core);
            self.mesh.cores[core].requeue(now, popped);
        }
        Ok(())
    }

    /// Validates a reply and records it.
    fn check_reply(
        &mut self,
        core: usize,
        pending: &Request,
        reply: Reply,
        immediate: bool,
    ) -> CheckResult {
        self.log(|| format!("    core {core}, {:?}: {reply:?}", pending.kind));
        self.update_fingerprint(&format!("{core} {reply:?}"));
        if let Reply::Rejected(err) = &reply {
            return self.check_rejection(pending, err, immediate);
        }
        let step = self.step;
        match (&pending.kind, reply) {
            (Kind::Push(push), Reply::Pushed(Pushed { count, .. })) => {
                let expected = self.history.pushes[*push].count;
                ensure!(count as usize == expected, "{pending:?}: {count} are stored");
                self.history.pushed(*push, step, true);
                if u64::from(count) > self.queue_history(pending.tenant, pending.queue).length_max {
                    self.cover("batch over maxLength admitted");
                }
            }
            (Kind::Pop(pop), Reply::Popped(popped)) => {
                let pop = pop.clone();
                self.popped(core, pending, &pop, popped)?;
            }
            (Kind::Ack { group, acks }, Reply::Acked(outcomes)) => {
                ensure!(outcomes.len() == acks.len(), "not one outcome per ack");
                for (target, outcome) in acks.iter().zip(outcomes) {
                    match target {
                        AckTarget::Message(message, status) => {
                            let unknown = outcome == AckOutcome::Unknown;
                            ensure!(
                                !unknown
                                    || *status == AckStatus::Retry
                                    || !self.must_be_leased(pending, *message, *group),
                                "no lease of message {message}: {pending:?}"
                            );
                            self.history.acked((*message, *group), *status, outcome, step)?;
                        }
                        AckTarget::Foreign => ensure!(outcome == AckOutcome::Stale, "{pending:?}"),
                        AckTarget::Malformed => {
                            ensure!(outcome == AckOutcome::Unknown, "{pending:?}")
                        }
                    }
                }
            }
            (Kind::Configure(expected), Reply::Configured { effective, .. }) => {
                ensure!(effective == *expected, "{effective:?}, expected {expected:?}");
            }
            (Kind::Reset, Reply::Reset { dropped }) => {
                self.queue_history(pending.tenant, pending.queue).reset += dropped;
            }
            (Kind::Delete, Reply::Deleted { .. })
            | (Kind::DeleteGroup, Reply::GroupDeleted { deleted: false }) => {}
            (Kind::Depth, Reply::Depth(depth)) => {
                self.depth = Some(*depth);
            }
            (_, reply) => return Err(format!("{pending:?}: {reply:?}")),
        }
        Ok(())
    }

    /// Whether a `completed` ack must find a lease. A nack need not, as a lingering message may be
    /// gone.
    fn must_be_leased(&self, pending: &Request, message: usize, group: usize) -> bool {
        let queue_history = &self.queues.names[&(pending.tenant, pending.queue)];
        // An empty queue can be collected while a late group has a lease on a lingering message.
        let collects = self.mesh.config.idle_ms > 0;
        let ends = queue_history.resets || queue_history.deletes || collects;
        let lease_is_stable = !ends && !queue_history.expires && !queue_history.evicts;
        let at = (self.mesh.now, pending.issued_step);
        lease_is_stable && self.history.must_be_leased((message, group), at, queue_history.lease_ms)
    }

    fn check_rejection(
        &mut self,
        pending: &Request,
        err: &RequestError,
        immediate: bool,
    ) -> CheckResult {
        match err {
            RequestError::Overloaded { .. } => self.cover("overload rejection"),
            RequestError::Paused => ensure!(!immediate, "paused at once: {pending:?}"),
            RequestError::QueueFull { .. }
            | RequestError::PushTooLarge { .. }
            | RequestError::Unavailable { .. } => {
                ensure!(matches!(pending.kind, Kind::Push(_)), "{pending:?} {err:?}");
            }
            RequestError::QueueNotFound { .. } => {
                ensure!(matches!(pending.kind, Kind::Depth), "{pending:?} {err:?}");
            }
            other => return Err(format!("{pending:?}: {other:?}")),
        }
        match &pending.kind {
            Kind::Push(push) => self.history.pushed(*push, self.step, false),
            // Some shards may have applied their share of the ack.
            Kind::Ack { .. } if !immediate => self.record_unknown_ack(pending),
            _ => {}
        }
        Ok(())
    }

    fn record_unknown_ack(&mut self, pending: &Request) {
        for pair in pending.kind.acked() {
            self.history.record_unknown_ack(pair);
        }
    }

    fn popped(
        &mut self,
        core: usize,
        pending: &Request,
        pop: &PopParams,
        popped: Popped,
    ) -> CheckResult {
        let (now, step) = (self.mesh.now, self.step);
        // Otherwise the hold may end with its partition.
        if pop.partition.is_some() && self.mesh.config.idle_ms == 0 && !self.stopping {
            let generations = &mut self.queue_history(pending.tenant, pending.queue).generations;
            for lifetime in
                generations.iter_mut().filter(|it| it.shared.generation() == popped.generation)
            {
                // An empty reply may not come from a queue, and then has generation 0.
                if popped.generation > 0 || !popped.messages.is_empty() {
                    lifetime.holds.entry((pop.group, pop.partition)).or_insert(step);
                }
            }
        }
        if popped.messages.is_empty() {
            let timed_out = pending.issued.after_ms(pop.wait_ms.unwrap_or(0)) <= now;
            ensure!(timed_out || self.stopping, "{pending:?} was completed empty too early");
            return Ok(());
        }
        let partition_matches = popped
            .messages
            .iter()
            .all(|msg| pop.partition.is_none_or(|pending| pending == &*msg.partition));
        ensure!(
            partition_matches
                && popped.messages.len() <= pop.batch
                && popped.auto_ack == pop.auto_ack,
            "{popped:?} does not match {pending:?}"
        );
        let origin = PopOrigin {
            group: pop.group,
            issued: pending.issued,
            issued_step: pending.issued_step,
        };
        self.history.take(origin, &popped, (now, self.step))?;
        self.in_flight.push(InFlight { core, group: pop.group, queue: pending.queue, popped });
        Ok(())
    }

    /// Delivers one frame. Returns `false` if there was none.
    pub(crate) fn receive(&mut self, core: usize, from: usize) -> Result<bool, String> {
        let Some(frame) = self.mesh.take_frame(core, from) else {
            return Ok(false);
        };
        self.step += 1;
        self.log(|| format!("core {core} from {from}: {frame:?}"));
        self.cover(coverage_label(&frame));
        if let Frame::Request(request) = &frame {
            self.on_request(request);
        }
        let before = self.mesh.cores[core].statistics();
        let now = self.mesh.now_of(core);
        let is_eviction = coverage_label(&frame) == "eviction request";
        self.mesh.cores[core].receive(now, from as u16, frame);
        let after = self.mesh.cores[core].statistics();
        if is_eviction && after.dropped.bounds > before.dropped.bounds {
            self.cover("remote eviction");
        }
        self.end_iteration(core)?;
        Ok(true)
    }

    fn on_request(&mut self, request: &ShardRequest) {
        match &request.command {
            Command::Delete(_) => {
                let pending = self.open.get(&request.request_id);
                let pending = pending.or_else(|| self.disconnected.get(&request.request_id));
                self.queues.deleting = pending.map(|pending| (pending.tenant, pending.queue));
            }
            Command::Pop(pop) if pop.since.is_some() => {
                // The remaining timeout of a resubmitted pop starts when it arrives.
                if let Some(pending) = self.open.get_mut(&request.request_id) {
                    pending.quiesced_at = None;
                }
            }
            _ => {}
        }
    }

    pub(crate) fn tick(&mut self, core: usize) -> CheckResult {
        self.step += 1;
        let now = self.mesh.now_of(core);
        self.mesh.cores[core].tick(now);
        self.end_iteration(core)
    }

    /// Cancels a request. The handler may do so after the core has replied, if the response has not
    /// been encoded yet.
    pub(crate) fn disconnect(&mut self, request_id: RequestId) -> CheckResult {
        if self.disconnected.contains_key(&request_id) {
            return Ok(());
        }
        self.step += 1;
        self.log(|| format!("{} disconnects", request_id.connection));
        match self.open.remove(&request_id) {
            Some(pending) => {
                self.record_unknown_outcome(&pending);
                self.disconnected.insert(request_id, pending);
            }
            None => self.cover("cancel after the reply"),
        }
        let core = usize::from(request_id.core);
        let now = self.mesh.now_of(core);
        self.mesh.cores[core].cancel(now, request_id);
        self.end_iteration(core)
    }

    /// A push needs no record: its outcome is unknown until a reply says otherwise.
    fn record_unknown_outcome(&mut self, pending: &Request) {
        self.cover(pending.kind.cancellation_label());
        self.record_unknown_ack(pending);
        if let Some(pop) = pending.kind.pop() {
            let name = (pending.tenant, pending.queue);
            let abandoned = &mut self.history.abandoned;
            abandoned.add(name, pop.clone(), pending.issued);
        }
        if matches!(pending.kind, Kind::Reset) {
            let queue_history = self.queue_history(pending.tenant, pending.queue);
            queue_history.abandoned_reset_step = u64::MAX;
        }
    }

    pub(crate) fn half_close(&mut self, request_id: RequestId) -> CheckResult {
        let Some(pending) = self.open.get_mut(&request_id) else {
            return Ok(());
        };
        if !pending.forwarded {
            return self.disconnect(request_id);
        }
        pending.half_closed = true;
        let (core, now) = (pending.core, self.mesh.now_of(pending.core));
        self.step += 1;
        self.log(|| format!("{} half-closes", request_id.connection));
        self.mesh.cores[core].on_half_close(now, request_id);
        self.end_iteration(core)
    }

    /// Simulates a failure to write an in-flight reply.
    pub(crate) fn requeue(&mut self, at: usize) -> CheckResult {
        self.step += 1;
        let core = self.in_flight[at].core;
        self.requeue_in_flight(at);
        self.end_iteration(core)
    }

    fn requeue_in_flight(&mut self, at: usize) {
        let InFlight { core, group, popped, .. } = self.in_flight.swap_remove(at);
        self.log(|| format!("core {core} requeues {popped:?}"));
        self.history.requeue(group, &popped);
        let now = self.mesh.now_of(core);
        self.mesh.cores[core].requeue(now, popped);
    }

    /// Completes an in-flight reply and returns its messages.
    pub(crate) fn deliver(&mut self, at: usize) -> Vec<Received> {
        let InFlight { group, queue, popped, .. } = self.in_flight.swap_remove(at);
        let received = popped.messages.iter().filter_map(|msg| {
            let text = std::str::from_utf8(&msg.payload).ok()?;
            Some(Received {
                tenant: popped.tenant,
                queue,
                group,
                message: text.trim_end().parse().ok()?,
            })
        });
        received.collect()
    }

    pub(crate) fn pause(&mut self, core: usize) -> CheckResult {
        self.step += 1;
        self.log(|| format!("paused at {core}"));
        self.mesh.registry.set_paused(self.mesh.now, true);
        let now = self.mesh.now_of(core);
        self.mesh.cores[core].reject_all_waiters(now);
        self.end_iteration(core)
    }

    pub(crate) fn stop(&mut self, core: usize) -> CheckResult {
        self.stopping = true;
        self.step += 1;
        let now = self.mesh.now_of(core);
        self.mesh.cores[core].stop(now);
        self.end_iteration(core)
    }

    /// Runs until no frame is in flight and no deadline is due.
    pub(crate) fn run_until_idle(&mut self) -> CheckResult {
        self.mesh.end_stalls();
        for _ in 0..100_000 {
            let mut idle = true;
            for core in 0..self.mesh.len() {
                idle &= !self.poll_channels(core)?;
            }
            if let Some((core, _)) = self.mesh.next_due(self.mesh.now) {
                self.tick(core)?;
                idle = false;
            }
            if idle {
                let left = self.mesh.frames_in_flight();
                ensure!(left == 0, "lost wake-up with {left} frames in flight");
                return Ok(());
            }
        }
        Err("no quiescence".to_owned())
    }

    /// Processes a core's incoming frames and lets it sleep. Returns whether it made progress.
    fn poll_channels(&mut self, core: usize) -> Result<bool, String> {
        if self.mesh.is_asleep(core) {
            return Ok(false);
        }
        let mut served = false;
        for from in 0..self.mesh.len() {
            while self.receive(core, from)? {
                served = true;
            }
        }
        let waiting = self.mesh.cores[core].mesh().overflow_len();
        self.end_iteration(core)?;
        served |= self.mesh.cores[core].mesh().overflow_len() < waiting;
        if self.mesh.config.sleeps {
            return Ok(!self.mesh.try_sleep(core) || served);
        }
        Ok(served)
    }

    /// Advances the clock, running the deadlines of all cores that are not stalled.
    pub(crate) fn sleep_ms(&mut self, ms: u64) -> CheckResult {
        let until = self.mesh.now.after_ms(ms);
        let mut ticks = 0;
        while let Some((core, at)) = self.mesh.next_due(until) {
            self.mesh.now = self.mesh.now.max(at);
            self.tick(core)?;
            ticks += 1;
            ensure!(ticks < 100_000, "deadline livelock at {at:?}");
        }
        self.mesh.now = until;
        Ok(())
    }

    pub(crate) fn partition_of(&self, message: usize) -> PartitionKey {
        self.history.pushes[self.history.messages[message].push].location
    }
}

fn coverage_label(frame: &Frame) -> &'static str {
    match frame {
        Frame::Request(_) => "forwarded command",
        Frame::Cancel(_) => "remote cancel",
        Frame::HalfClose(_) => "remote half-close",
        Frame::Requeue(_) => "remote requeue",
        Frame::Returned(_) => "returned command",
        Frame::Reply(completion) => match completion.reply {
            Reply::Missed => "cross-shard pop miss",
            _ => "remote reply",
        },
        Frame::Shard(message) => match **message {
            ShardMessage::Pop(_) => "cross-shard pop",
            ShardMessage::Ready { .. } => "ready notification",
            ShardMessage::Evict(_) => "eviction request",
            ShardMessage::Expire(_) => "expiry request",
            ShardMessage::ExpireDone { .. } => "expiry reply",
            ShardMessage::Op { .. } => "shard op",
            ShardMessage::OpDone { .. } => "shard op result",
            ShardMessage::Offer(_) | ShardMessage::OfferDone { .. } => "offer",
            ShardMessage::Reclaim => "reclaim",
            ShardMessage::Refresh(_) | ShardMessage::Reload(_) => "queue refresh",
        },
        Frame::WorkerReply(_) => unreachable!("this simulation has no workers"),
        Frame::Batch(_) => unreachable!("this simulation has no calls"),
        Frame::Pause => "remote pause",
    }
}
