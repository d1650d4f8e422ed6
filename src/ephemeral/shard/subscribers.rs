//! Records which subscriptions a queue has, whether or not they have credit.
//!
//! A session keeps one *registration* per subscription at the queue's home shard: a pop that takes
//! no messages and has no timeout (see `Pop::registration`). It is cancelled like any long poll, so
//! the record ends with its session or peer link. The shard replies only to end it, and the session
//! then registers again.

use std::collections::BTreeMap;
use std::sync::Arc;

use hashbrown::HashMap;

use super::event::Event;
use super::pop::GroupRequest;
use super::requests::CONSUMER_GRACE_MS;
use super::{LOOKUP_ATTEMPTS_MAX, Shard};
use crate::registry::{QueueRegistry, QueueRemoved, SharedGroup, SharedQueue};
use crate::types::{Member, MemberId, Reply};
use queen_types::{MonoTime, RequestError, RequestId, TenantId};

/// The memory of a subscriber's entries in both tables, and of its member without the label.
const SUBSCRIBER_BYTES: i64 = 240;

/// One subscription. It keeps its queue and group in use, but lets the queue hibernate.
#[derive(Debug)]
pub(super) struct Subscriber {
    queue: Arc<SharedQueue>,
    pub(super) group: Arc<SharedGroup>,
    pub(super) member: Arc<Member>,
}

fn memory_bytes(member: &Member) -> i64 {
    SUBSCRIBER_BYTES + member.label_bytes() as i64
}

/// The subscribers of the queues whose home is this shard.
#[derive(Debug, Default)]
pub(super) struct Subscribers {
    /// By queue generation, member and registration.
    by_queue: BTreeMap<(u64, MemberId, RequestId), Subscriber>,
    keys_by_request: HashMap<RequestId, (u64, MemberId)>,
}

impl Subscribers {
    fn insert(
        &mut self,
        request_id: RequestId,
        subscriber: Subscriber,
    ) -> Result<(), QueueRemoved> {
        subscriber.queue.set_subscribed()?;
        subscriber.group.begin_use();
        let generation = subscriber.queue.generation();
        let id = subscriber.member.id;
        let before = self.keys_by_request.insert(request_id, (generation, id));
        assert!(before.is_none(), "a subscription was registered twice");
        self.by_queue.insert((generation, id, request_id), subscriber);
        Ok(())
    }

    fn remove(&mut self, now: MonoTime, request_id: RequestId) -> Option<Subscriber> {
        let (generation, id) = self.keys_by_request.remove(&request_id)?;
        let subscriber = self.by_queue.remove(&(generation, id, request_id))?;
        subscriber.group.end_use(now);
        subscriber.queue.touch(now);
        subscriber.queue.expect_subscriber_until(now.after_ms(CONSUMER_GRACE_MS));
        if self.of_queue(generation).next().is_none() {
            subscriber.queue.clear_subscribed();
        }
        if self.keys_by_request.is_empty() {
            self.keys_by_request.shrink_to_fit();
        }
        Some(subscriber)
    }

    fn of_queue(&self, generation: u64) -> impl Iterator<Item = (RequestId, &Subscriber)> {
        self.starting_at(generation, MemberId::MIN)
    }

    /// Returns a queue's subscribers in the order of their member ids, from `id` on.
    pub(super) fn starting_at(
        &self,
        generation: u64,
        id: MemberId,
    ) -> impl Iterator<Item = (RequestId, &Subscriber)> {
        let first = RequestId { core: 0, connection: 0, request: 0, generation: 0 };
        let entries =
            self.by_queue.range((generation, id, first)..(generation + 1, MemberId::MIN, first));
        entries.map(|(&(_, _, request_id), subscriber)| (request_id, subscriber))
    }

    /// Fails if a member has a label that is not stored yet, and there is no memory for it.
    #[inline(never)]
    pub(super) fn check_label(
        &self,
        registry: &QueueRegistry,
        tenant: TenantId,
        queue: &str,
        member: &Member,
    ) -> Result<(), RequestError> {
        let is_stored = |queue: Arc<SharedQueue>| {
            let first = self.starting_at(queue.generation(), member.id).next();
            first.is_some_and(|(_, subscriber)| subscriber.member.id == member.id)
        };
        if member.label.is_none() || registry.peek(tenant, queue).is_some_and(is_stored) {
            return Ok(());
        }
        registry.overhead().check_storage(memory_bytes(member))
    }
}

impl Shard {
    /// Records a subscription, and creates its queue and group if they are missing.
    #[inline(never)]
    pub(super) fn add_subscriber(
        &mut self,
        event: &mut Event<'_>,
        request_id: RequestId,
        tenant: TenantId,
        queue: &str,
        group: GroupRequest<'_>,
        member: &Arc<Member>,
    ) -> Result<(), RequestError> {
        for _ in 0..LOOKUP_ATTEMPTS_MAX {
            if self.has_moved(tenant, queue) {
                return Err(RequestError::OwnerMoved);
            }
            let selector = self.resolve(event, tenant, queue, group, None)?;
            let local = &self.queues[selector.queue];
            let subscriber = Subscriber {
                queue: Arc::clone(&local.shared),
                group: Arc::clone(&local.groups[selector.group].shared),
                member: Arc::clone(member),
            };
            // A move since the first check may have missed the queue that `resolve` created.
            if !self.has_moved(tenant, queue)
                && self.subscribers.insert(request_id, subscriber).is_ok()
            {
                self.overhead.storage += memory_bytes(member);
                return Ok(());
            }
        }
        Err(Shard::REMOVED_REPEATEDLY)
    }

    /// Ends a registration without a reply, if there is one.
    pub(super) fn cancel_subscriber(&mut self, now: MonoTime, request_id: RequestId) {
        self.remove_subscriber(now, request_id);
        self.publish_overhead();
    }

    /// Moves the subscribers of a removed queue to a new one, unless that is on another broker.
    pub(super) fn move_subscribers(&mut self, event: &mut Event<'_>, removed: &SharedQueue) {
        let subscribers = self.subscribers.of_queue(removed.generation());
        for request_id in Vec::from_iter(subscribers.map(|(request_id, _)| request_id)) {
            let subscriber = self.remove_subscriber(event.now, request_id).expect("listed above");
            let tenant = removed.tenant().id();
            let group = &subscriber.group;
            let group = GroupRequest { name: group.name(), subscriber: group.subscriber() };
            let member = &subscriber.member;
            if let Err(err) =
                self.add_subscriber(event, request_id, tenant, removed.name(), group, member)
            {
                event.reply(request_id, Reply::Rejected(err));
            }
        }
    }

    pub(super) fn end_subscribers_of_deleted_groups(
        &mut self,
        event: &mut Event<'_>,
        generation: u64,
    ) {
        let subscribers = self.subscribers.of_queue(generation);
        let ended = subscribers.filter(|(_, subscriber)| subscriber.group.is_deleted());
        let ended = Vec::from_iter(ended.map(|(request_id, _)| request_id));
        self.end_subscribers(event, ended);
    }

    pub(super) fn end_all_subscribers(&mut self, event: &mut Event<'_>) {
        let keys = self.subscribers.by_queue.keys();
        let all = Vec::from_iter(keys.map(|&(_, _, request_id)| request_id));
        self.end_subscribers(event, all);
    }

    fn end_subscribers(&mut self, event: &mut Event<'_>, request_ids: Vec<RequestId>) {
        for request_id in request_ids {
            self.remove_subscriber(event.now, request_id);
            event.reply(request_id, Reply::Gone);
        }
    }

    fn remove_subscriber(&mut self, now: MonoTime, request_id: RequestId) -> Option<Subscriber> {
        let subscriber = self.subscribers.remove(now, request_id)?;
        self.overhead.storage -= memory_bytes(&subscriber.member);
        if subscriber.group.is_subscriber() && !subscriber.group.is_in_use() {
            subscriber.queue.delete_group(&subscriber.group);
            self.check_unused_by(now, subscriber.queue.generation());
        }
        Some(subscriber)
    }
}
