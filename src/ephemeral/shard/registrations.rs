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
use super::{LOOKUP_ATTEMPTS_MAX, Shard};
use crate::registry::{QueueRegistry, QueueRemoved, SharedGroup, SharedQueue};
use crate::types::{Member, MemberId, Reply};
use queen_types::{MonoTime, RequestError, RequestId, TenantId};

/// The memory of a registration's entries in both tables, and of its member without the label.
const REGISTRATION_BYTES: i64 = 240;

/// One subscription. It keeps its queue and group in use, but lets the queue hibernate.
#[derive(Debug)]
pub(super) struct Registration {
    queue: Arc<SharedQueue>,
    group: Arc<SharedGroup>,
    pub(super) member: Arc<Member>,
}

fn memory_bytes(member: &Member) -> i64 {
    REGISTRATION_BYTES + member.label_bytes() as i64
}

/// The registrations of the queues whose home is this shard.
#[derive(Debug, Default)]
pub(super) struct Registrations {
    /// By queue generation, member and registration.
    by_queue: BTreeMap<(u64, MemberId, RequestId), Registration>,
    keys_by_request: HashMap<RequestId, (u64, MemberId)>,
}

impl Registrations {
    fn insert(
        &mut self,
        request_id: RequestId,
        registration: Registration,
    ) -> Result<(), QueueRemoved> {
        registration.queue.set_subscribed()?;
        registration.queue.add_subscription();
        registration.group.begin_use();
        let generation = registration.queue.generation();
        let id = registration.member.id;
        let before = self.keys_by_request.insert(request_id, (generation, id));
        assert!(before.is_none(), "a subscription was registered twice");
        self.by_queue.insert((generation, id, request_id), registration);
        Ok(())
    }

    fn remove(&mut self, now: MonoTime, request_id: RequestId) -> Option<Registration> {
        let (generation, id) = self.keys_by_request.remove(&request_id)?;
        let registration = self.by_queue.remove(&(generation, id, request_id))?;
        registration.group.end_use(now);
        registration.queue.remove_subscription();
        registration.queue.touch(now);
        if self.of_queue(generation).next().is_none() {
            registration.queue.clear_subscribed();
        }
        if self.keys_by_request.is_empty() {
            self.keys_by_request.shrink_to_fit();
        }
        Some(registration)
    }

    fn of_queue(&self, generation: u64) -> impl Iterator<Item = (RequestId, &Registration)> {
        self.starting_at(generation, MemberId::MIN)
    }

    /// Returns a queue's registrations in the order of their member ids, from `id` on.
    pub(super) fn starting_at(
        &self,
        generation: u64,
        id: MemberId,
    ) -> impl Iterator<Item = (RequestId, &Registration)> {
        let first = RequestId { core: 0, connection: 0, request: 0, generation: 0 };
        let entries =
            self.by_queue.range((generation, id, first)..(generation + 1, MemberId::MIN, first));
        entries.map(|(&(_, _, request_id), registration)| (request_id, registration))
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
            first.is_some_and(|(_, registration)| registration.member.id == member.id)
        };
        if member.label.is_none() || registry.peek(tenant, queue).is_some_and(is_stored) {
            return Ok(());
        }
        registry.tenant(tenant)?.overhead().check_storage(memory_bytes(member))
    }
}

impl Shard {
    /// Records a subscription, and creates its queue and group if they are missing.
    #[inline(never)]
    pub(super) fn add_registration(
        &mut self,
        event: &mut Event<'_>,
        request_id: RequestId,
        tenant: TenantId,
        queue: &str,
        group: GroupRequest<'_>,
        member: &Arc<Member>,
    ) -> Result<(), RequestError> {
        for _ in 0..LOOKUP_ATTEMPTS_MAX {
            if self.registry.has_moved(tenant, queue) {
                return Err(RequestError::OwnerMoved);
            }
            let selector = self.resolve(event, tenant, queue, group, None)?;
            let local = &self.queues[selector.queue];
            let registration = Registration {
                queue: Arc::clone(&local.shared),
                group: Arc::clone(&local.groups[selector.group].shared),
                member: Arc::clone(member),
            };
            // A move since the first check may have missed the queue that `resolve` created.
            if !self.registry.has_moved(tenant, queue)
                && self.registrations.insert(request_id, registration).is_ok()
            {
                self.overhead.add_storage(&local.shared, memory_bytes(member));
                return Ok(());
            }
        }
        Err(Shard::REMOVED_REPEATEDLY)
    }

    /// Ends a registration without a reply, if there is one.
    pub(super) fn cancel_registration(&mut self, now: MonoTime, request_id: RequestId) {
        self.remove_registration(now, request_id);
        self.publish_overhead();
    }

    /// Moves the registrations of a removed queue to a new one, unless that is on another broker.
    pub(super) fn move_registrations(&mut self, event: &mut Event<'_>, removed: &SharedQueue) {
        let registrations = self.registrations.of_queue(removed.generation());
        for request_id in Vec::from_iter(registrations.map(|(request_id, _)| request_id)) {
            let registration =
                self.remove_registration(event.now, request_id).expect("listed above");
            let tenant = removed.tenant().id();
            let group = &registration.group;
            let group = GroupRequest { name: group.name(), subscriber: group.subscriber() };
            let member = &registration.member;
            if let Err(err) =
                self.add_registration(event, request_id, tenant, removed.name(), group, member)
            {
                event.reply(request_id, Reply::Rejected(err));
            }
        }
    }

    pub(super) fn end_registrations_of_deleted_groups(
        &mut self,
        event: &mut Event<'_>,
        generation: u64,
    ) {
        let registrations = self.registrations.of_queue(generation);
        let ended = registrations.filter(|(_, registration)| registration.group.is_deleted());
        let ended = Vec::from_iter(ended.map(|(request_id, _)| request_id));
        self.end_registrations(event, ended);
    }

    pub(super) fn end_all_registrations(&mut self, event: &mut Event<'_>) {
        let keys = self.registrations.by_queue.keys();
        let all = Vec::from_iter(keys.map(|&(_, _, request_id)| request_id));
        self.end_registrations(event, all);
    }

    fn end_registrations(&mut self, event: &mut Event<'_>, request_ids: Vec<RequestId>) {
        for request_id in request_ids {
            self.remove_registration(event.now, request_id);
            event.reply(request_id, Reply::Gone);
        }
    }

    fn remove_registration(
        &mut self,
        now: MonoTime,
        request_id: RequestId,
    ) -> Option<Registration> {
        let registration = self.registrations.remove(now, request_id)?;
        self.overhead.add_storage(&registration.queue, -memory_bytes(&registration.member));
        if registration.group.is_subscriber() && !registration.group.is_in_use() {
            registration.queue.delete_group(&registration.group);
            self.check_unused_by(now, registration.queue.generation());
        }
        Some(registration)
    }
}
