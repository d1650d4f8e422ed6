//! Records every push, delivery and ack that clients observed, and checks the properties that must
//! hold under any interleaving: ordering, exclusive leases and attempt counts.

use std::collections::BTreeMap;

use bytes::Bytes;
use queen_ephemeral::shard::Statistics;
use queen_ephemeral::types::{AckOutcome, AckStatus, GroupId, Popped};
use queen_types::{MonoTime, TenantId};

use super::abandoned::{AbandonedPops, UnseenDeliveries};
use crate::ensure;

type CheckResult = Result<(), String>;

/// Consumer groups, referred to by index.
pub(crate) const GROUPS: [&str; 4] = ["__QUEUE_MODE__", "widget", "audit", "late"];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PartitionKey {
    pub(crate) tenant: TenantId,
    pub(crate) queue: &'static str,
    pub(crate) partition: &'static str,
}

#[derive(Debug)]
pub(crate) struct PushRecord {
    pub(crate) location: PartitionKey,
    /// The core that received the request.
    pub(crate) core: usize,
    pub(crate) issued_step: u64,
    pub(crate) replied_step: Option<u64>,
    /// Whether the push was accepted; `None` until its reply arrives.
    pub(crate) stored: Option<bool>,
    /// Index of its first message in `History::messages`.
    pub(crate) first: usize,
    pub(crate) count: usize,
}

/// One delivery of a message to a group.
#[derive(Clone, Debug)]
pub(crate) struct Delivery {
    /// The ring's delivery counter.
    number: u64,
    attempts: u32,
    auto_ack: bool,
    issued: MonoTime,
    issued_step: u64,
    arrived: MonoTime,
    arrived_step: u64,
    requeued: bool,
}

/// One group's history of one message.
#[derive(Clone, Debug, Default)]
pub(crate) struct GroupHistory {
    deliveries: Vec<Delivery>,
    /// Number of nacks that caused a redelivery.
    redelivered: usize,
    /// The step of the final ack, and whether its status was `completed`.
    ended: Option<(u64, bool)>,
    /// Whether the outcome of some ack is unknown.
    unknown_acks: bool,
    acks_sent: u32,
}

#[derive(Debug)]
pub(crate) struct Message {
    pub(crate) push: usize,
    pub(crate) payload: Bytes,
    /// (queue generation, sequence number), known after the first delivery.
    pub(crate) id: Option<(u64, u64)>,
    pub(crate) seen: [GroupHistory; GROUPS.len()],
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct PopOrigin {
    pub(crate) group: usize,
    pub(crate) issued: MonoTime,
    pub(crate) issued_step: u64,
}

#[derive(Debug, Default)]
pub(crate) struct History {
    pub(crate) pushes: Vec<PushRecord>,
    pub(crate) messages: Vec<Message>,
    pub(crate) abandoned: AbandonedPops,
    /// Whether any queue has had `QueueHistory::offers`, so that an ack can find the lease of an offer.
    pub(crate) has_offers: bool,
    by_id: BTreeMap<(PartitionKey, u64), usize>,
    /// Maps (generation, the broker's group index and serial) to an index into [`GROUPS`].
    positions: BTreeMap<(u64, GroupId, u32), usize>,
    unknown_acks: u64,
}

impl GroupHistory {
    /// Whether the group has, or may have, consumed the message.
    pub(crate) fn is_settled(&self) -> bool {
        let last_is_auto =
            self.deliveries.last().is_some_and(|last| last.auto_ack && !last.requeued);
        self.unknown_acks || last_is_auto || matches!(self.ended, Some((_, true)))
    }

    pub(crate) fn has_unknown_ack(&self) -> bool {
        self.unknown_acks
    }

    /// Whether the last delivery used `autoAck` and was requeued.
    pub(crate) fn was_requeued(&self) -> bool {
        self.deliveries.last().is_some_and(|last| last.auto_ack && last.requeued)
    }

    /// Whether the last delivery was a lease without a final ack.
    pub(crate) fn is_leased(&self) -> bool {
        self.ended.is_none() && self.deliveries.last().is_some_and(|last| !last.auto_ack)
    }

    pub(crate) fn is_delivered(&self) -> bool {
        !self.deliveries.is_empty()
    }
}

impl History {
    /// Records a push. Returns its index and payloads, each of which encodes its message's index.
    pub(crate) fn push(
        &mut self,
        (location, core): (PartitionKey, usize),
        step: u64,
        widths: &[usize],
    ) -> (usize, Vec<Bytes>) {
        let push = self.pushes.len();
        let first = self.messages.len();
        for (index, width) in widths.iter().enumerate() {
            self.messages.push(Message {
                push,
                payload: Bytes::from(format!("{:<width$}", first + index)),
                id: None,
                seen: Default::default(),
            });
        }
        self.pushes.push(PushRecord {
            location,
            core,
            issued_step: step,
            replied_step: None,
            stored: None,
            first,
            count: widths.len(),
        });
        let payloads = self.messages[first..].iter();
        (push, payloads.map(|msg| msg.payload.clone()).collect())
    }

    /// Records the result of a push.
    pub(crate) fn pushed(&mut self, push: usize, step: u64, stored: bool) {
        let record = &mut self.pushes[push];
        record.replied_step = Some(step);
        record.stored = Some(stored);
    }

    /// Validates and records the deliveries in a pop reply.
    pub(crate) fn take(
        &mut self,
        origin: PopOrigin,
        popped: &Popped,
        (now, step): (MonoTime, u64),
    ) -> CheckResult {
        let key = (popped.generation, popped.group, popped.group_serial);
        let known = *self.positions.entry(key).or_insert(origin.group);
        ensure!(known == origin.group, "{popped:?} for group {origin:?}");
        for msg in popped.messages.iter() {
            let text = std::str::from_utf8(&msg.payload).unwrap_or_default();
            let number: usize = text.trim_end().parse().unwrap_or(usize::MAX);
            ensure!(number < self.messages.len(), "unknown message: {msg:?}");
            let message = &self.messages[number];
            let push = &self.pushes[message.push];
            let location = push.location;
            ensure!(
                message.payload == msg.payload
                    && (location.tenant, location.queue) == (popped.tenant, &*popped.queue)
                    && location.partition == &*msg.partition
                    && push.stored != Some(false),
                "{msg:?} of {popped:?} is not as it was pushed: {push:?}"
            );
            let id = (popped.generation, msg.sequence);
            ensure!(
                message.id.is_none_or(|known| known == id),
                "message {number} was {:?} and is {id:?}",
                message.id
            );
            let before = self.by_id.insert((location, msg.sequence), number);
            ensure!(
                before.is_none_or(|before| before == number),
                "{location:?} {} names {before:?} and {number}",
                msg.sequence
            );
            let message = &mut self.messages[number];
            message.id = Some(id);
            let seen = &mut message.seen[origin.group];
            seen.deliveries.push(Delivery {
                number: msg.delivery,
                attempts: msg.attempts,
                auto_ack: popped.auto_ack,
                issued: origin.issued,
                issued_step: origin.issued_step,
                arrived: now,
                arrived_step: step,
                requeued: false,
            });
            seen.deliveries.sort_by_key(|delivery| delivery.number);
        }
        Ok(())
    }

    pub(crate) fn requeue(&mut self, group: usize, popped: &Popped) {
        for msg in popped.messages.iter() {
            let text = std::str::from_utf8(&msg.payload).unwrap_or_default();
            let number: usize = text.trim_end().parse().expect("payload is an index");
            for delivery in &mut self.messages[number].seen[group].deliveries {
                delivery.requeued |= delivery.number == msg.delivery;
            }
        }
    }

    /// Validates and records the outcome of an ack.
    pub(crate) fn acked(
        &mut self,
        (message, group): (usize, usize),
        status: AckStatus,
        outcome: AckOutcome,
        step: u64,
    ) -> CheckResult {
        let seen = &mut self.messages[message].seen[group];
        match outcome {
            AckOutcome::Stale => Err(format!("message {message} is stale")),
            AckOutcome::Unknown => Ok(()),
            AckOutcome::Redelivered => {
                ensure!(status == AckStatus::Retry, "an ack that redelivers");
                seen.redelivered += 1;
                Ok(())
            }
            AckOutcome::Acked => {
                ensure!(
                    seen.ended.is_none(),
                    "message {message} ended twice for group {group}: {seen:?}"
                );
                seen.ended = Some((step, status == AckStatus::Completed));
                Ok(())
            }
        }
    }

    pub(crate) fn record_ack_sent(&mut self, (message, group): (usize, usize)) {
        self.messages[message].seen[group].acks_sent += 1;
    }

    /// Whether an ack sent at `step` must have found a lease, assuming that only an ack can end a
    /// lease before `lease_ms`.
    pub(crate) fn must_be_leased(
        &self,
        (message, group): (usize, usize),
        (now, step): (MonoTime, u64),
        lease_ms: u64,
    ) -> bool {
        let seen = &self.messages[message].seen[group];
        let [only] = &seen.deliveries[..] else {
            return false;
        };
        let leased = !only.auto_ack && !only.requeued && only.arrived_step < step;
        leased && only.issued.after_ms(lease_ms) > now && seen.acks_sent == 1 && !seen.unknown_acks
    }

    pub(crate) fn record_unknown_ack(&mut self, (message, group): (usize, usize)) {
        self.messages[message].seen[group].unknown_acks = true;
        self.unknown_acks += 1;
    }

    pub(crate) fn unknown_acks(&self) -> u64 {
        self.unknown_acks
    }

    /// Number of messages in pushes that have no reply.
    pub(crate) fn unknown_pushes(&self) -> u64 {
        let unknown = self.pushes.iter().filter(|push| push.stored.is_none());
        unknown.map(|push| push.count as u64).sum()
    }

    pub(crate) fn unseen_deliveries(
        &self,
        message: usize,
        group: usize,
        lease_ms: u64,
    ) -> UnseenDeliveries {
        let location = self.pushes[self.messages[message].push].location;
        let name = (location.tenant, location.queue);
        self.abandoned.unseen_by(name, group, lease_ms)
    }

    /// The totals observed by clients.
    pub(crate) fn statistics(&self) -> Statistics {
        let mut sums = Statistics::default();
        for push in &self.pushes {
            if push.stored == Some(true) {
                sums.pushed += push.count as u64;
            }
        }
        for seen in self.messages.iter().flat_map(|message| &message.seen) {
            sums.popped += seen.deliveries.len() as u64;
            sums.acked += u64::from(matches!(seen.ended, Some((_, true))));
        }
        sums
    }

    /// Checks that each redelivery follows a nack, a requeue or at least `lease_ms` of waiting.
    fn audit_deliveries(&self, number: usize, group: usize, lease_ms: u64) -> CheckResult {
        let seen = &self.messages[number].seen[group];
        let violation =
            |text: &str| Err(format!("message {number}, group {group}: {text}: {seen:?}"));
        let unseen = self.unseen_deliveries(number, group, lease_ms);
        // An abandoned pop costs an attempt only if its lease ends before the requeue.
        let may_skip_attempts = unseen.expired || (unseen.leased && seen.acks_sent > 0);
        let was_leased = unseen.leased || seen.deliveries.iter().any(|delivery| !delivery.auto_ack);
        if seen.ended.is_some() && !was_leased && !self.has_offers {
            return violation("acked without a lease");
        }
        let Some(first) = seen.deliveries.first() else {
            return Ok(());
        };
        if first.attempts != 1 && !may_skip_attempts {
            return violation("the first delivery is not attempt 1");
        }
        let mut nacks = seen.redelivered;
        for pair in seen.deliveries.windows(2) {
            let (delivery, next) = (&pair[0], &pair[1]);
            if delivery.number == next.number {
                return violation("delivered twice");
            }
            if next.attempts == delivery.attempts {
                if !delivery.requeued {
                    return violation("attempt repeated without a requeue");
                }
                continue;
            }
            let expired = delivery.issued.after_ms(lease_ms) <= next.arrived;
            let nacked = nacks > 0 || seen.unknown_acks;
            let has_ended = !delivery.auto_ack && (expired || nacked);
            let is_valid = if may_skip_attempts {
                next.attempts > delivery.attempts && (has_ended || delivery.requeued)
            } else {
                next.attempts == delivery.attempts + 1 && has_ended
            };
            if !is_valid {
                return violation("redelivered while leased");
            }
            if !expired {
                nacks = nacks.saturating_sub(1);
            }
        }
        if let Some((step, _)) = seen.ended
            && seen.deliveries.iter().any(|delivery| delivery.issued_step > step)
        {
            return violation("delivered after the final ack");
        }
        Ok(())
    }

    /// Checks the whole history. Delivery order is skipped if `collects`, because a collected
    /// partition restarts its delivery counter.
    pub(crate) fn audit(&self, lease_ms: u64, collects: bool) -> CheckResult {
        for number in 0..self.messages.len() {
            for group in 0..GROUPS.len() {
                self.audit_deliveries(number, group, lease_ms)?;
            }
        }
        self.audit_pushes()?;
        if collects {
            return Ok(());
        }
        self.audit_order()
    }

    /// First deliveries within a partition are in sequence order, unless some went unseen.
    fn audit_order(&self) -> CheckResult {
        let mut firsts: BTreeMap<(PartitionKey, u64, usize), Vec<(u64, u64)>> = BTreeMap::new();
        for message in &self.messages {
            let Some((generation, sequence)) = message.id else {
                continue;
            };
            let location = self.pushes[message.push].location;
            for (group, seen) in message.seen.iter().enumerate() {
                if let Some(first) = seen.deliveries.first() {
                    let key = (location, generation, group);
                    firsts.entry(key).or_default().push((first.number, sequence));
                }
            }
        }
        for (key, mut order) in firsts {
            let (location, _, group) = key;
            let name = (location.tenant, location.queue);
            let unseen = self.abandoned.unseen_by(name, group, 0);
            if unseen.auto_acked || unseen.leased {
                continue;
            }
            order.sort_unstable();
            ensure!(
                order.windows(2).all(|pair| pair[0].1 < pair[1].1),
                "{key:?}: out of order (delivery, sequence): {order:?}"
            );
        }
        Ok(())
    }

    /// A push gets contiguous sequence numbers, and causally ordered pushes get ascending ones.
    fn audit_pushes(&self) -> CheckResult {
        let mut by_partition: BTreeMap<PartitionKey, Vec<(u64, &PushRecord)>> = BTreeMap::new();
        for push in &self.pushes {
            let mut base = None;
            for index in 0..push.count {
                if let Some((_, sequence)) = self.messages[push.first + index].id {
                    let first = sequence - index as u64;
                    ensure!(
                        base.is_none_or(|base| base == first),
                        "push is not contiguous: {push:?}"
                    );
                    base = Some(first);
                }
            }
            if let Some(base) = base {
                by_partition.entry(push.location).or_default().push((base, push));
            }
        }
        for pushes in by_partition.values_mut() {
            pushes.sort_unstable_by_key(|(base, _)| *base);
            for (at, (_, later)) in pushes.iter().enumerate() {
                for (_, earlier) in &pushes[..at] {
                    // `earlier` has the lower sequence numbers.
                    let before = later.replied_step.is_some_and(|step| step < earlier.issued_step);
                    let same_core = later.core == earlier.core && later.first < earlier.first;
                    ensure!(
                        !before && !same_core,
                        "pushes out of order: {earlier:?} before {later:?}"
                    );
                }
            }
        }
        Ok(())
    }
}
