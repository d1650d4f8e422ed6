//! The services and topics of the queues whose home is one shard. This connects them to their queues: it
//! creates and removes them, follows moves, resets and deletions, and offers calls to HTTP pops.

use std::collections::BTreeSet;
use std::hash::BuildHasher;
use std::sync::Arc;

use hashbrown::{DefaultHashBuilder, HashTable};
use slab::Slab;

use super::message::{
    BroadcastPart, MemberAddress, Message, ToCaller, ToHome, ToLog, ToMember, ToTopic,
};
use super::publishes::Publishes;
use super::router::{Input, Router};
use super::service::{REPORT_INTERVAL_MS, Service};
use super::topic::Topic;
use super::unserved::Unserved;
use crate::api::members;
use crate::shard::{Effect, Shard};
use crate::types::{
    Body, Call, CallKind, CallPop, Destination, Member, MemberId, MemberPage, MemberRange, Outcome,
    PoppedCalls, QueueAddress, QueueEvent, Reply, Route,
};
use queen_metrics::TopicTraffic;
use queen_types::limits::DUE_STEP_MAX;
use queen_types::{Charge, MonoTime, RESPONSE_BUDGET_FULL, RequestError, RequestId, cores_of};

/// How long after a change a service publishes its counts and checks its waiting calls.
const TICK_MS: u64 = 100;

/// The estimated size of a member in a response, apart from its label and subject.
const MEMBER_ROW_BYTES: usize = 96;
/// The size of a page of members for a session.
const SESSION_PAGE_BYTES: usize = 128 * 1024;

const RESET: RequestError = RequestError::CallDropped { cause: "its queue was reset" };
const DELETED: RequestError = RequestError::CallDropped { cause: "its queue was deleted" };

/// What the services use while they handle one input.
pub(super) struct Context<'a> {
    pub(super) now: MonoTime,
    pub(super) router: &'a mut Router,
    pub(super) shard: &'a mut Shard,
    pub(super) effects: &'a mut Vec<Effect>,
}

#[derive(Debug, Default)]
pub(super) struct Services {
    entries: Slab<Entry>,
    /// The keys of `entries`, by tenant and queue name.
    index: HashTable<usize>,
    hasher: DefaultHashBuilder,
    /// The [`Entry::tick_at`] and key of each service that has one.
    ticks: BTreeSet<(MonoTime, usize)>,
    /// The broker is stopping, so it gives up all queues.
    is_stopped: bool,
    pub(super) totals: CallTotals,
    pub(super) publishes: Publishes,
    unserved: Unserved,
}

/// Running totals, which lag by up to [`TICK_MS`].
#[derive(Clone, Copy, Debug, Default)]
pub struct CallTotals {
    pub accepted: u64,
    /// The calls that have gone to a worker or a pop, and the deliveries to subscribers.
    pub started: u64,
}

#[derive(Debug)]
struct Entry {
    address: Arc<QueueAddress>,
    service: Service,
    /// Empty unless the service has a queue.
    topic: Topic,
    /// A subscriber or a caller has created the queue, and it has had no worker.
    is_temporary: bool,
    tick_at: MonoTime,
    /// The earliest time of the next report to the monitoring.
    report_at: MonoTime,
}

impl Entry {
    /// Gives the queue up, and ends its calls and members with `err`.
    fn detach(&mut self, router: &mut Router, now: MonoTime, err: &RequestError) {
        self.topic.end(router, err);
        self.service.detach(router, now, err);
    }
}

#[inline(always)]
fn hash(hasher: &DefaultHashBuilder, address: &QueueAddress) -> u64 {
    hasher.hash_one((address.tenant.as_u128(), address.name.as_bytes()))
}

impl Services {
    pub(super) fn len(&self) -> usize {
        self.entries.len() + self.publishes.len()
    }

    pub(super) fn has_calls(&self) -> bool {
        self.entries.iter().any(|(_, entry)| entry.service.has_calls())
    }

    pub(super) fn next_tick(&self) -> MonoTime {
        self.ticks.first().map_or(MonoTime::NEVER, |&(at, _)| at).min(self.unserved.due_at())
    }

    /// Returns a page of a queue's members, which is shorter than its limit if it would exceed
    /// `bytes_max`, and its estimated size.
    fn members(
        &self,
        address: &QueueAddress,
        range: MemberRange,
        bytes_max: usize,
    ) -> (MemberPage, usize) {
        let first = range.after.map_or(MemberId::MIN, MemberId::successor);
        let count = range.limit as usize + 1;
        let mut members: Vec<&Arc<Member>> = Vec::new();
        if let Some(Entry { service, topic, .. }) = self.find(address).map(|key| &self.entries[key])
        {
            members
                .extend(service.members(first).take(count).chain(topic.members(first).take(count)));
        }
        members.sort_unstable_by_key(|member| member.id);
        let queue = Arc::clone(&address.name);
        let mut page = MemberPage { queue, rows: Vec::new(), next: None, charge: Charge::NONE };
        let mut bytes = 0;
        for member in members {
            let row_bytes = MEMBER_ROW_BYTES + member.text_bytes();
            let is_full = page.rows.len() >= range.limit as usize || bytes + row_bytes > bytes_max;
            if let Some(last) = page.rows.last().filter(|_| is_full) {
                page.next = Some(last.id);
                break;
            }
            bytes += row_bytes;
            page.rows.push(Arc::clone(member));
        }
        (page, bytes)
    }

    /// Responds to an HTTP request for a page of a queue's members.
    pub(super) fn on_members(
        &self,
        context: &mut Context<'_>,
        request_id: RequestId,
        address: &QueueAddress,
        range: MemberRange,
    ) {
        let budget = context.shard.responses().for_tenant(address.tenant);
        let (mut page, bytes) =
            self.members(address, range, budget.allowed_bytes_for(request_id.peer()));
        page.charge = budget.charge_for(request_id.peer(), bytes);
        context.effects.push(Effect::Reply { request_id, reply: Reply::Members(Box::new(page)) });
    }

    #[inline(always)]
    fn find(&self, address: &QueueAddress) -> Option<usize> {
        let is_same = |&key: &usize| {
            let known = &self.entries[key].address;
            known.tenant == address.tenant && known.name == address.name
        };
        self.index.find(hash(&self.hasher, address), is_same).copied()
    }

    /// Returns a service that has its queue, or `None` if the queue does not exist and `creates`
    /// is false.
    #[inline]
    fn attached(
        &mut self,
        context: &mut Context<'_>,
        address: &Arc<QueueAddress>,
        creates: impl FnOnce(&mut Context<'_>) -> bool,
    ) -> Result<Option<usize>, RequestError> {
        let known = self.find(address);
        if let Some(key) = known {
            self.check_removed(context, key);
            if self.entries[key].service.queue.is_some() {
                return Ok(known);
            }
        }
        let creates = creates(context);
        self.attach(context, address, known, creates)
    }

    #[cold]
    fn attach(
        &mut self,
        context: &mut Context<'_>,
        address: &Arc<QueueAddress>,
        known: Option<usize>,
        creates: bool,
    ) -> Result<Option<usize>, RequestError> {
        if self.is_stopped {
            return Err(RequestError::OwnerMoved);
        }
        let mut attach =
            |creates| context.shard.attach(context.now, address, creates, context.effects);
        let (shared, is_new) = match attach(false)? {
            Some(shared) => (shared, false),
            None if creates => (attach(true)?.expect("it was created"), true),
            None => return Ok(None),
        };
        let key = known.unwrap_or_else(|| {
            let address = Arc::clone(address);
            let entry = Entry {
                address,
                service: Service::default(),
                topic: Topic::default(),
                is_temporary: false,
                tick_at: MonoTime::NEVER,
                report_at: MonoTime::ZERO,
            };
            let key = self.entries.insert(entry);
            let hash_of = |&key: &usize| hash(&self.hasher, &self.entries[key].address);
            self.index.insert_unique(hash_of(&key), key, hash_of);
            key
        });
        let Entry { service, topic, is_temporary, .. } = &mut self.entries[key];
        *is_temporary = is_new && service.members(MemberId::MIN).next().is_none();
        topic.attach(&shared);
        topic.reset(context.router, &shared);
        service.attach(shared);
        Ok(Some(key))
    }

    /// Follows the removal of a service's queue. Unless it has moved, the members continue with a
    /// new queue of the same name.
    #[inline]
    fn check_removed(&mut self, context: &mut Context<'_>, key: usize) {
        let queue = self.entries[key].service.queue.as_ref();
        if queue.is_some_and(|queue| queue.shared.is_dead()) {
            self.replace_queue(context, key);
        }
    }

    #[cold]
    fn replace_queue(&mut self, context: &mut Context<'_>, key: usize) {
        let Entry { address, service, topic, .. } = &mut self.entries[key];
        let has_moved = service.queue.as_ref().is_some_and(|queue| queue.shared.has_moved());
        service.fail_waiting(
            context.router,
            context.now,
            &if has_moved { RequestError::OwnerMoved } else { DELETED },
        );
        service.queue = None;
        if service.members(MemberId::MIN).next().is_some() || !topic.is_empty() {
            let address = Arc::clone(address);
            if let Err(err) = self.attach(context, &address, Some(key), true) {
                self.entries[key].detach(context.router, context.now, &err);
            }
        }
        self.after_change(context, key);
    }

    #[inline]
    pub(super) fn on_call(&mut self, context: &mut Context<'_>, from: Route, call: Arc<Call>) {
        let may_wait = |context: &mut Context<'_>| {
            let is_early = context.router.registry.consumers_expected_until() > context.now;
            let is_broadcast = call.kind == CallKind::Broadcast;
            call.waits_for_responder
                || is_early
                || (is_broadcast && !context.router.has_all_workers(context.now, &call.queue))
        };
        let found = if context.router.registry.paused() {
            Err(RequestError::Paused)
        } else if call.kind.is_for_worker() {
            self.attached(context, &call.queue, may_wait)
        } else if self.is_stopped {
            Err(RequestError::OwnerMoved)
        } else {
            return self.on_request(context, from, &call);
        };
        let err = match found {
            Ok(Some(key)) => {
                self.entries[key].service.submit(context.router, context.now, from, call);
                return self.after_change(context, key);
            }
            Ok(None) => RequestError::NoResponders { queue: Arc::clone(&call.queue.name) },
            Err(err) => err,
        };
        if call.kind.is_for_worker() {
            self.unserved.count(context.now, &call.queue, &err);
        }
        context.router.reject(from, call.origin.shard, call.id, err);
    }

    /// Continues the part of a broadcast that was waiting at the queue's previous owner.
    #[cold]
    fn on_part(&mut self, context: &mut Context<'_>, from: Route, part: BroadcastPart) {
        let Call { id, origin, .. } = *part.call;
        let event = match self.attached(context, &part.call.queue, |_| true) {
            Ok(Some(key)) => {
                self.entries[key].service.continue_part(context.router, context.now, from, part);
                return self.after_change(context, key);
            }
            Ok(None) | Err(RequestError::OwnerMoved) => ToCaller::Moved(part),
            Err(err) => ToCaller::Part(part.part, Outcome::failure(err)),
        };
        context.router.tell_caller(from, origin.shard, id, event);
    }

    /// Runs a call that is for the queue itself.
    fn on_request(&mut self, context: &mut Context<'_>, from: Route, call: &Call) {
        let event = match call.kind {
            CallKind::Publish { ttl_ms } => {
                return self.publishes.start(context, from, call, ttl_ms);
            }
            CallKind::Members(range)
                if !context.router.registry.has_moved(call.queue.tenant, &call.queue.name) =>
            {
                let (page, _) = self.members(&call.queue, range, SESSION_PAGE_BYTES);
                context.router.steps += page.rows.len();
                ToCaller::Part(0, Outcome::Reply(Body::json(members::encode_page(&page))))
            }
            _ => ToCaller::Rejected(Box::new(RequestError::OwnerMoved.into())),
        };
        context.router.tell_caller(from, call.origin.shard, call.id, event);
    }

    #[inline(never)]
    fn on_topic_message(
        &mut self,
        context: &mut Context<'_>,
        address: &Arc<QueueAddress>,
        log: Destination,
        message: ToTopic,
    ) {
        let key = match message {
            ToTopic::Open(_) => self.attached(context, address, |_| true).unwrap_or_else(|err| {
                context.router.tell_log(log, ToLog::Ended(Box::new(err.into())));
                None
            }),
            _ => self.find(address),
        };
        let Some(key) = key else {
            return;
        };
        let Entry { service, topic, .. } = &mut self.entries[key];
        let Some(queue) = &mut service.queue else {
            return;
        };
        let Context { now, ref mut router, .. } = *context;
        match message {
            ToTopic::Open(stream) => topic.open(router, &queue.shared, log, stream),
            ToTopic::Join(members) => topic.join(router, &queue.shared, log, members),
            ToTopic::Leave(id) => topic.leave(router, &queue.shared, log, id),
            ToTopic::Report { deliveries, gaps, lost } => {
                queue.traffic.started += deliveries;
                let traffic = TopicTraffic { published: 0, delivered: deliveries, gaps, lost };
                queue.shared.add_topic_traffic(traffic);
            }
            ToTopic::Close => {
                topic.close(router, &queue.shared, log);
                queue.shared.touch(now);
                queue.shared.renew(now);
            }
        }
        self.after_change(context, key);
    }

    #[inline]
    pub(super) fn on_message(
        &mut self,
        context: &mut Context<'_>,
        from: Route,
        address: &Arc<QueueAddress>,
        message: ToHome,
    ) {
        if let ToHome::Part(part) = message {
            return self.on_part(context, from, part);
        }
        if let ToHome::Topic(log, message) = message {
            return self.on_topic_message(
                context,
                address,
                Destination { route: from, log },
                message,
            );
        }
        let key = match &message {
            ToHome::Register(register) => match self.attached(context, address, |_| true) {
                Ok(key) => key,
                Err(err) => return refuse(context.router, from, register.address, err),
            },
            _ => self.find(address),
        };
        let Some(key) = key else {
            return;
        };
        let Entry { service, is_temporary, .. } = &mut self.entries[key];
        let Context { now, ref mut router, .. } = *context;
        match message {
            ToHome::Finished { job, undelivered, result } => {
                service.finish(router, now, job, undelivered.map(|outcome| *outcome), result);
            }
            ToHome::Stream { call, part } => service.relay(router, call, part),
            ToHome::Credit { call, bytes } => service.relay_credit(router, call, bytes),
            ToHome::Cancel(call) => service.cancel(router, now, call),
            ToHome::Returned { call, part } => service.take_back(router, now, call, part),
            ToHome::Register(register) => {
                *is_temporary = false;
                let member = register.address;
                if let Err(err) = service.register(router, now, from, *register) {
                    refuse(router, from, member, err);
                }
            }
            ToHome::Unregister { registration, departure } => {
                service.unregister(router, now, registration, departure);
            }
            ToHome::Freed { registration, slots } => {
                service.free_slots(router, now, registration, slots);
            }
            ToHome::Part(_) | ToHome::Topic(..) => unreachable!("handled above"),
        }
        self.after_change(context, key);
    }

    pub(super) fn on_reset(&mut self, context: &mut Context<'_>, address: &QueueAddress) {
        if let Some(key) = self.find(address) {
            let Entry { service, topic, .. } = &mut self.entries[key];
            service.fail_waiting(context.router, context.now, &RESET);
            service.queue.iter().for_each(|queue| topic.reset(context.router, &queue.shared));
            self.after_change(context, key);
        }
    }

    pub(super) fn on_removed(&mut self, context: &mut Context<'_>, address: &QueueAddress) {
        if let Some(key) = self.find(address) {
            self.check_removed(context, key);
        }
    }

    /// Offers the waiting calls to the parked pops.
    pub(super) fn on_parked(&mut self, context: &mut Context<'_>, address: &QueueAddress) {
        if let Some(key) = self.find(address) {
            self.after_change(context, key);
        }
    }

    /// Responds to an HTTP pop with waiting calls. It is empty if others have taken them meanwhile.
    pub(super) fn on_pop(&mut self, context: &mut Context<'_>, pop: CallPop) {
        let key = self.find(&pop.queue);
        self.respond(context, key, pop);
        if let Some(key) = key {
            self.after_change(context, key);
        }
    }

    fn respond(
        &mut self,
        context: &mut Context<'_>,
        key: Option<usize>,
        CallPop { request_id, queue, batch }: CallPop,
    ) {
        let budget = context.shard.responses().for_tenant(queue.tenant);
        let bytes_max = budget.allowed_bytes_for(request_id.peer());
        let calls = key.map_or(Some(Vec::new()), |key| {
            let service = &mut self.entries[key].service;
            let calls = service.pop(context.router, context.now, batch as usize, bytes_max);
            // Not earlier, or one end user could fill the batch.
            service.resume_deferred(context.router, context.now);
            calls
        });
        let reply = calls.map_or(Reply::Rejected(RESPONSE_BUDGET_FULL), |calls| {
            let bytes = calls.iter().map(|(call, _)| call.envelope_bytes()).sum();
            let charge = budget.charge_for(request_id.peer(), bytes);
            Reply::PoppedCalls(Box::new(PoppedCalls { queue, calls, charge }))
        });
        context.effects.push(Effect::Reply { request_id, reply });
    }

    /// Applies `change` to every service.
    fn for_each(&mut self, context: &mut Context<'_>, change: impl Fn(&mut Entry, &mut Router)) {
        for key in Vec::from_iter(self.entries.iter().map(|(key, _)| key)) {
            change(&mut self.entries[key], context.router);
            self.after_change(context, key);
        }
    }

    pub(super) fn on_link_closed(&mut self, context: &mut Context<'_>, route: Route) {
        let now = context.now;
        self.for_each(context, |Entry { service, topic, .. }, router| {
            if let Some(queue) = &service.queue {
                topic.on_link_closed(router, &queue.shared, route);
                queue.shared.touch(now);
            }
            service.on_link_closed(router, now, route);
        });
    }

    pub(super) fn on_paused(&mut self, context: &mut Context<'_>) {
        let now = context.now;
        self.for_each(context, |entry, router| {
            entry.service.fail_waiting(router, now, &RequestError::Paused)
        });
    }

    pub(super) fn stop(&mut self, context: &mut Context<'_>) {
        self.is_stopped = true;
        let now = context.now;
        self.for_each(context, |entry, router| {
            entry.detach(router, now, &RequestError::OwnerMoved)
        });
    }

    /// Announces workers, offers waiting calls to HTTP pops, and schedules the service's next tick.
    #[inline]
    fn after_change(&mut self, context: &mut Context<'_>, key: usize) {
        let entry = &mut self.entries[key];
        entry.service.resume_deferred(context.router, context.now);
        if !entry.service.member_changes.is_empty() {
            let changes = std::mem::take(&mut entry.service.member_changes);
            if let Some(queue) = &entry.service.queue {
                entry.topic.announce(context.router, &queue.shared, &changes);
            }
        }
        let has_calls = entry.service.has_calls_to_pop();
        // The flag is set before the waiters are read, and a pop parks before it reads the flag.
        if entry.service.queue.as_mut().is_some_and(|queue| queue.set_has_calls(has_calls)) {
            self.offer_calls(context, key);
        }
        let due_at = self.entries[key].service.timer.due_at().min(context.now.after_ms(TICK_MS));
        if self.entries[key].tick_at > due_at {
            self.schedule(key, due_at);
        }
    }

    #[cold]
    fn offer_calls(&mut self, context: &mut Context<'_>, key: usize) {
        let address = Arc::clone(&self.entries[key].address);
        while self.entries[key].service.has_calls_to_pop()
            && let Some(pop) =
                context.shard.release_consumer(context.now, &address, context.effects)
        {
            self.respond(context, Some(key), pop);
        }
        let service = &mut self.entries[key].service;
        let has_calls = service.has_calls_to_pop();
        if let Some(queue) = &mut service.queue
            && queue.set_has_calls(has_calls)
        {
            // The pops that are left name partitions of other shards.
            for core in cores_of(queue.shared.shards() & !(1 << context.router.core)) {
                let event = QueueEvent::HasCalls(Arc::clone(&address));
                context.router.post(core, Input::Queue(Box::new(event)));
            }
        }
    }

    fn schedule(&mut self, key: usize, at: MonoTime) {
        let before = std::mem::replace(&mut self.entries[key].tick_at, at);
        self.ticks.remove(&(before, key));
        if at != MonoTime::NEVER {
            self.ticks.insert((at, key));
        }
    }

    /// Publishes counts, fails overdue calls and removes the services that are no longer needed.
    pub(super) fn tick(&mut self, context: &mut Context<'_>) {
        self.unserved.tick(context.now, &context.router.registry);
        for _ in 0..DUE_STEP_MAX {
            let Some(&(_, key)) = self.ticks.first().filter(|&&(at, _)| at <= context.now) else {
                return;
            };
            let Entry { address, service, topic, report_at, .. } = &mut self.entries[key];
            service.fail_overdue(context.router, context.now);
            service.resume_deferred(context.router, context.now);
            let mut next = service.timer.due_at();
            let has_calls = service.has_calls_to_pop();
            if let Some(queue) = &mut service.queue {
                queue.set_has_calls(has_calls);
                self.totals.accepted += queue.traffic.accepted;
                self.totals.started += queue.traffic.started;
                queue.publish_traffic(context.now);
            }
            let is_unused = service.is_empty() && topic.is_empty();
            let is_reporting = is_unused || *report_at <= context.now;
            if is_reporting && let Some(report) = service.report(context.now, address) {
                context.router.registry.report_service(report);
                *report_at = context.now.after_ms(REPORT_INTERVAL_MS);
            }
            if !is_reporting || service.has_jobs() {
                next = next.min(*report_at);
            }
            if is_unused {
                self.remove(context, key);
            } else {
                service.shrink();
                self.schedule(key, next.max(context.now.after_ms(1)));
            }
        }
    }

    fn remove(&mut self, context: &mut Context<'_>, key: usize) {
        self.schedule(key, MonoTime::NEVER);
        let entry = self.entries.remove(key);
        let found =
            self.index.find_entry(hash(&self.hasher, &entry.address), |&known| known == key);
        found.expect("every service is indexed").remove();
        // The queue cannot be collected while its service exists.
        drop(entry.service);
        if entry.is_temporary {
            context.shard.collect_if_untouched(context.now, &entry.address, context.effects);
        }
        if self.entries.is_empty() {
            self.entries = Slab::new();
            self.index = HashTable::new();
        }
    }
}

fn refuse(router: &mut Router, route: Route, member: MemberAddress, err: RequestError) {
    router.send(route, Message::Member(member, ToMember::Ended(Some(Box::new(err.into())))));
}
