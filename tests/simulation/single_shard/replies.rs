//! Validates pop replies against the model and applies them to it.

use queen_ephemeral::types::{Delivered, Popped};

use super::model::{Lease, Message, Model, Phase, Queue, Ring, State, Waiter};
use crate::ensure;

/// The parameters against which a pop reply is validated.
#[derive(Clone, Debug)]
pub(crate) struct Consumer {
    pub(crate) queue: usize,
    pub(crate) partition: Option<String>,
    pub(crate) group: usize,
    pub(crate) batch: usize,
    pub(crate) auto_ack: bool,
    /// Partitions reserved by the open windows of older waiters.
    pub(crate) reserved: Vec<String>,
    /// Allows the reply to omit messages whose lease expired in the same step.
    pub(crate) lenient: bool,
}

/// The model changes implied by a valid reply.
#[derive(Debug, Default)]
pub(crate) struct Plan {
    chunks: Vec<Chunk>,
    /// Every other partition was empty.
    drained: bool,
}

#[derive(Debug)]
struct Chunk {
    ring: usize,
    /// Indexes of the delivered messages in `Ring::messages`.
    taken: Vec<usize>,
    /// Indexes of skipped messages, which must therefore be freed, consumed, or without room for a lease.
    absent: Vec<usize>,
}

/// Returns the indexes of the messages that a group may receive, in delivery order.
fn candidates(ring: &Ring, group: usize) -> Vec<usize> {
    let stored = |msg: &Message| matches!(msg.phase, Phase::Live | Phase::Consumed);
    let of = |predicate: fn(&State) -> bool| {
        let all = ring.messages.iter().enumerate();
        all.filter(move |(_, msg)| stored(msg) && predicate(&msg.states[group]))
            .map(|(position, _)| position)
    };
    let pending = of(|state| matches!(state, State::Pending { .. }));
    let forward = of(|state| matches!(state, State::Unread | State::Maybe));
    pending.chain(forward).collect()
}

fn is_certain(msg: &Message, group: usize) -> bool {
    msg.is_live() && msg.states[group] != State::Maybe
}

/// Matches a reply's messages against one ring's candidates. Returns the (taken, absent) indexes.
fn match_candidates(
    model: &Model,
    ring: &Ring,
    consumer: &Consumer,
    messages: &[Delivered],
    exhausted: bool,
) -> Result<(Vec<usize>, Vec<usize>), String> {
    let (mut taken, mut absent) = (Vec::new(), Vec::new());
    let mut lingering = None;
    let mut left = messages.iter().peekable();
    for position in candidates(ring, consumer.group) {
        let msg = &ring.messages[position];
        let state = msg.states[consumer.group];
        let next = left.peek();
        if next.is_none() && !exhausted {
            break;
        }
        if let Some(next) = next
            && next.payload == msg.payload
        {
            check_delivered(ring, msg, state, next)?;
            if msg.phase == Phase::Consumed {
                let is_recent = msg.pushed.after_ms(model.config.linger_ms) > model.now;
                ensure!(is_recent, "{msg:?} has lingered for too long");
                lingering = lingering.max(Some(msg.index));
            }
            taken.push(position);
            left.next();
            continue;
        }
        if let State::Pending { ended_in, .. } = state
            && consumer.lenient
            && ended_in == model.step
        {
            continue;
        }
        ensure!(
            !is_certain(msg, consumer.group),
            "{:?} was skipped in {} for {:?}",
            msg.payload,
            ring.partition,
            next.map(|next| &next.payload)
        );
        ensure!(
            msg.phase != Phase::Consumed
                || lingering.is_none_or(|older| older >= msg.index)
                || !consumer.auto_ack,
            "{:?} does not linger, but an older one does",
            msg.payload
        );
        absent.push(position);
    }
    if let Some(extra) = left.next() {
        return Err(format!(
            "{:?} of {} is not deliverable: {:?}",
            extra.payload,
            ring.partition,
            ring.messages.iter().find(|msg| msg.payload == extra.payload)
        ));
    }
    Ok((taken, absent))
}

fn check_delivered(
    ring: &Ring,
    msg: &Message,
    state: State,
    delivered: &Delivered,
) -> Result<(), String> {
    let attempts = match state {
        State::Pending { deliveries, .. } => deliveries + 1,
        _ => 1,
    };
    ensure!(
        delivered.attempts == attempts,
        "{msg:?} has attempts {}, expected {attempts}",
        delivered.attempts
    );
    ensure!(delivered.pushed.time() == msg.pushed, "{msg:?} changed its age");
    ensure!(
        delivered.delivery > msg.last_delivery,
        "{msg:?} has an old delivery number {}",
        delivered.delivery
    );
    match ring.base {
        Some(base) => ensure!(
            delivered.sequence == base + msg.index,
            "{msg:?} has number {}, expected {}",
            delivered.sequence,
            base + msg.index
        ),
        None => ensure!(
            delivered.sequence >= ring.floor + msg.index,
            "{msg:?} has number {}, which was used before: floor {}",
            delivered.sequence,
            ring.floor
        ),
    }
    Ok(())
}

impl Model {
    /// Checks that `popped` is a valid reply and returns the changes to apply.
    pub(crate) fn plan(&self, consumer: &Consumer, popped: &Popped) -> Result<Plan, String> {
        let queue = &self.queues[consumer.queue];
        ensure!(
            *popped.queue == *queue.name && popped.tenant == queue.tenant,
            "reply for the wrong queue: {popped:?}"
        );
        ensure!(
            popped.auto_ack == consumer.auto_ack && popped.group.index() == consumer.group,
            "reply for the wrong pop: {popped:?}"
        );
        ensure!(
            Some(popped.generation) == queue.generation || queue.generation.is_none(),
            "reply for the wrong generation"
        );
        ensure!(popped.incarnation.0 == self.config.incarnation, "a stale id");
        let total = popped.messages.len();
        ensure!(total <= consumer.batch, "{total} messages for {consumer:?}");
        // A batch of leases ends at a lingering message that does not fit.
        let may_end_early = total > 0
            && !consumer.auto_ack
            && queue.rings.iter().flat_map(|ring| &ring.messages).any(|msg| {
                msg.phase == Phase::Consumed && msg.states[consumer.group] == State::Unread
            });
        let short = total < consumer.batch && !may_end_early;
        let mut plan = Plan::default();
        let messages = Vec::from_iter(popped.messages.iter());
        let mut rest = messages.as_slice();
        while let Some(first) = rest.first() {
            let same = |msg: &&Delivered| msg.partition == first.partition;
            let (chunk, others) = rest.split_at(rest.iter().take_while(same).count());
            rest = others;
            let at = queue.rings.iter().position(|ring| ring.partition == *first.partition);
            let Some(at) = at else {
                return Err(format!("{} does not exist", first.partition));
            };
            ensure!(
                plan.chunks.iter().all(|chunk| chunk.ring != at),
                "{} appears twice in one reply",
                first.partition
            );
            let exhausted = short || !rest.is_empty();
            let (taken, absent) =
                match_candidates(self, &queue.rings[at], consumer, chunk, exhausted)?;
            plan.chunks.push(Chunk { ring: at, taken, absent });
        }
        let taken = plan.chunks.iter().flat_map(|chunk| {
            chunk.taken.iter().map(|&position| &queue.rings[chunk.ring].messages[position])
        });
        let revived = taken.filter(|msg| msg.phase == Phase::Consumed && !consumer.auto_ack);
        let sizes = Vec::from_iter(revived.map(|msg| msg.payload.len() as u64));
        ensure!(
            sizes.is_empty()
                || self.has_room(consumer.queue, sizes.len() as u64, sizes.iter().sum()),
            "lingering messages were leased without room: {popped:?}"
        );
        if short {
            plan.drained = true;
            self.plan_drained(consumer, &mut plan)?;
        }
        let requested = |partition: &str| match &consumer.partition {
            Some(requested) => requested == partition,
            None => true,
        };
        let mut partitions = popped.messages.iter().map(|msg| msg.partition);
        ensure!(
            partitions.all(|partition| requested(&partition)),
            "messages of a partition that was not asked for"
        );
        if consumer.partition.is_none() {
            self.check_round_robin(consumer, &plan)?;
        }
        Ok(plan)
    }

    /// A partial batch must have drained every eligible partition.
    fn plan_drained(&self, consumer: &Consumer, plan: &mut Plan) -> Result<(), String> {
        let queue = &self.queues[consumer.queue];
        for (at, ring) in queue.rings.iter().enumerate() {
            let requested = consumer.partition.as_ref().is_none_or(|p| *p == ring.partition);
            let reserved = consumer.reserved.contains(&ring.partition);
            if !requested || reserved || plan.chunks.iter().any(|chunk| chunk.ring == at) {
                continue;
            }
            let (taken, absent) = match_candidates(self, ring, consumer, &[], true)?;
            plan.chunks.push(Chunk { ring: at, taken, absent });
        }
        Ok(())
    }

    fn is_ready(&self, ring: &Ring, group: usize) -> bool {
        candidates(ring, group).iter().any(|&position| is_certain(&ring.messages[position], group))
    }

    /// Fairness: wildcard pops may not serve one partition twice while skipping another ready one.
    fn check_round_robin(&self, consumer: &Consumer, plan: &Plan) -> Result<(), String> {
        let queue = &self.queues[consumer.queue];
        for (at, ring) in queue.rings.iter().enumerate() {
            let served = |chunk: &Chunk| chunk.ring == at && !chunk.taken.is_empty();
            let ready = self.is_ready(ring, consumer.group);
            let reserved = consumer.reserved.contains(&ring.partition);
            if !ready || reserved || plan.chunks.iter().any(served) {
                continue;
            }
            for chunk in plan.chunks.iter().filter(|chunk| !chunk.taken.is_empty()) {
                let other = &queue.rings[chunk.ring].partition;
                let skips = ring.skipped_for[consumer.group].iter();
                let times =
                    skips.filter(|(name, _)| name == other).map(|(_, times)| *times).sum::<u32>();
                ensure!(
                    times == 0 || consumer.lenient,
                    "{} was skipped twice for {other}",
                    ring.partition
                );
            }
        }
        Ok(())
    }

    /// Records skipped partitions. The record is cleared when a partition is served or not ready.
    fn record_skips(&mut self, consumer: &Consumer, plan: &Plan) {
        let ready: Vec<bool> = self.queues[consumer.queue]
            .rings
            .iter()
            .map(|ring| self.is_ready(ring, consumer.group))
            .collect();
        let queue = &mut self.queues[consumer.queue];
        let served: Vec<(usize, String)> = plan
            .chunks
            .iter()
            .filter(|chunk| !chunk.taken.is_empty())
            .map(|chunk| (chunk.ring, queue.rings[chunk.ring].partition.clone()))
            .collect();
        for (at, ring) in queue.rings.iter_mut().enumerate() {
            let skips = &mut ring.skipped_for[consumer.group];
            let reserved = consumer.reserved.contains(&ring.partition);
            if !ready[at] || reserved || served.iter().any(|(ring, _)| *ring == at) {
                skips.clear();
            } else if consumer.partition.is_none() && !consumer.lenient {
                skips.extend(served.iter().map(|(_, name)| (name.clone(), 1)));
            }
        }
    }

    /// Clears the skip records of partitions that are no longer ready.
    pub(crate) fn update_ready(&mut self) {
        for queue in 0..self.queues.len() {
            for at in 0..self.queues[queue].rings.len() {
                for group in 0..self.queues[queue].groups.len() {
                    if !self.is_ready(&self.queues[queue].rings[at], group) {
                        self.queues[queue].rings[at].skipped_for[group].clear();
                    }
                }
            }
        }
    }

    /// Applies a validated reply.
    pub(crate) fn take(&mut self, consumer: &Consumer, popped: &Popped, plan: &Plan) {
        self.record_skips(consumer, plan);
        let (now, lingers) = (self.now, self.lingers());
        let queue = &mut self.queues[consumer.queue];
        let deadline = now.after_ms(queue.options.lease_ms);
        queue.last_use = now;
        let mut delivered = popped.messages.iter();
        for chunk in &plan.chunks {
            let ring = &mut queue.rings[chunk.ring];
            for (&position, msg) in chunk.taken.iter().zip(&mut delivered) {
                if ring.base.is_none() {
                    let base = msg.sequence - ring.messages[position].index;
                    ring.base = Some(base);
                    self.highest = self.highest.max(base + ring.count);
                }
                let message = &mut ring.messages[position];
                self.coverage.lingering_read_late += u64::from(message.phase == Phase::Consumed);
                if message.phase == Phase::Consumed && !consumer.auto_ack {
                    self.coverage.lingering_leased += 1;
                    message.revive();
                }
                message.last_delivery = msg.delivery;
                message.pins += u32::from(consumer.auto_ack);
                message.states[consumer.group] = if consumer.auto_ack {
                    State::Done
                } else {
                    State::Leased(Lease {
                        deadline,
                        delivery: msg.delivery,
                        attempts: msg.attempts,
                    })
                };
            }
            if !chunk.taken.is_empty() {
                ring.touched = now;
            }
            let may_skip = queue.groups[consumer.group].uses_acks;
            let gone = absent_index(ring, chunk, consumer.group, may_skip);
            if let Some(index) = gone {
                ring.free_lingering_through(index);
            }
        }
        queue.retire(lingers);
        self.totals.popped += popped.messages.len() as u64;
    }

    /// Returns the lower and upper bound on the number of messages available to a waiter.
    pub(crate) fn available(&self, waiter: &Waiter) -> (usize, usize) {
        let queue = &self.queues[self.find_by_id(waiter.queue_id).expect("its queue")];
        let (mut certain, mut max) = (0, 0);
        for ring in &queue.rings {
            if waiter.partition.as_ref().is_none_or(|p| *p == ring.partition) {
                let positions = candidates(ring, waiter.group);
                let certain_at =
                    |position: &&usize| is_certain(&ring.messages[**position], waiter.group);
                certain += positions.iter().filter(certain_at).count();
                max += positions.len();
            }
        }
        (certain, max)
    }

    pub(crate) fn queue_of(&self, waiter: &Waiter) -> &Queue {
        &self.queues[self.find_by_id(waiter.queue_id).expect("its queue")]
    }
}

/// Resolves skipped `Maybe` states, and returns the newest message that can no longer be lingering.
/// That is unknown if the group `may_skip` messages for lack of room.
fn absent_index(ring: &mut Ring, chunk: &Chunk, group: usize, may_skip: bool) -> Option<u64> {
    let mut newest = None;
    for &position in &chunk.absent {
        let msg = &mut ring.messages[position];
        if msg.states[group] == State::Maybe || may_skip {
            msg.states[group] = State::Done;
        } else {
            newest = newest.max(Some(msg.index));
        }
    }
    newest
}
