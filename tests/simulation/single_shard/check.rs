//! Compares the broker's state with the model after every step.

use std::sync::Arc;

use queen_ephemeral::registry::QueueRegistry;
use queen_ephemeral::shard::Statistics;
use queen_ephemeral::types::{Depth, GroupDepth, PartitionDepth, QueuePage};
use queen_types::{MonoTime, QUEUE_MODE_GROUP, TenantId};

use super::model::{Group, Model, Phase, Queue, Ring, State, Waiter};
use super::settlement::window_threshold;
use crate::ensure;

impl Model {
    /// Removes queues that the broker has collected, checking that they were eligible. Returns the
    /// ids of queues that have lost partitions.
    pub(crate) fn adopt_collected(&mut self, registry: &QueueRegistry) -> Result<Vec<u64>, String> {
        let mut missing = Vec::new();
        let mut kept = Vec::new();
        for queue in std::mem::take(&mut self.queues) {
            if let Some(shared) = registry.peek(queue.tenant, &queue.name) {
                if queue.generation == Some(shared.generation())
                    && shared.partitions() < queue.rings.len() as u64
                {
                    missing.push(queue.queue_id);
                }
                kept.push(queue);
            } else {
                ensure!(
                    self.may_collect(&queue),
                    "a queue was collected that is in use: {} at {:?}, touched {:?}, {} waiters",
                    queue.name,
                    self.now,
                    queue.touched,
                    self.waiters.len()
                );
                self.coverage.queue_collected += 1;
            }
        }
        self.queues = kept;
        Ok(missing)
    }

    /// Removes partitions that the broker has collected, checking that they were eligible.
    pub(crate) fn adopt_partitions(&mut self, queue_id: u64, depth: &Depth) -> Result<(), String> {
        let at = self.find_by_id(queue_id).expect("found above");
        let mut queue = self.queues.remove(at);
        for ring in std::mem::take(&mut queue.rings) {
            if depth.partitions.iter().any(|entry| *entry.partition == ring.partition) {
                queue.rings.push(ring);
            } else {
                ensure!(
                    self.may_collect_ring(&queue, &ring),
                    "a partition was collected that is in use: {ring:?}"
                );
                let is_early = ring.touched.after_ms(self.config.idle_ms) > self.now;
                self.coverage.partition_collected_early += u64::from(is_early);
                for (group, skipped) in queue.groups.iter_mut().zip(ring.skipped) {
                    group.earlier_skips += skipped;
                }
                self.coverage.partition_collected += 1;
            }
        }
        self.queues.insert(at, queue);
        Ok(())
    }

    /// No overdue work may remain after a tick.
    pub(crate) fn check_after_tick(&self) -> Result<(), String> {
        for queue in &self.queues {
            ensure!(!self.must_collect(queue), "{} was not collected: {:?}", queue.name, self.now);
            for ring in &queue.rings {
                ensure!(
                    !self.must_collect_ring(queue, ring),
                    "a partition of {} of {} was not collected at {:?}: {ring:?}",
                    queue.name,
                    queue.tenant,
                    self.now
                );
            }
        }
        for waiter in &self.waiters {
            ensure!(waiter.deadline > self.now, "{waiter:?} is past its deadline");
        }
        Ok(())
    }

    /// Compares the registry's counters with the model.
    pub(crate) fn check_registry(&mut self, registry: &Arc<QueueRegistry>) -> Result<(), String> {
        ensure!(
            registry.queue_count() == self.queues.len(),
            "{} queues, expected {}",
            registry.queue_count(),
            self.queues.len()
        );
        for at in 0..self.queues.len() {
            let queue = &self.queues[at];
            let Some(shared) = registry.peek(queue.tenant, &queue.name) else {
                return Err(format!("{} does not exist", queue.name));
            };
            let queue = &mut self.queues[at];
            if queue.generation.is_none() {
                queue.generation = Some(shared.generation());
                ensure!(self.highest_generation < queue.generation, "generation was reused");
                self.highest_generation = queue.generation;
            }
            let waiting = self.waiters.iter().filter(|waiter| waiter.queue_id == queue.queue_id);
            let actual = (
                (shared.generation(), shared.configuration().tier),
                (shared.length(), shared.bytes(), shared.waiters()),
                (shared.partitions(), shared.group_count()),
                (shared.drops(), shared.configuration().effective),
            );
            let expected = (
                (queue.generation.unwrap_or(0), queue.tier),
                (queue.live(), queue.bytes(), waiting.count() as u64),
                (queue.rings.len() as u64, queue.live_groups().count()),
                (queue.drops, queue.options),
            );
            ensure!(actual == expected, "{}: {actual:?}, expected {expected:?}", queue.name);
        }
        let bytes = self.broker_bytes();
        ensure!(
            registry.broker().used() == bytes,
            "the broker counts {} bytes, expected {bytes}",
            registry.broker().used()
        );
        ensure!(bytes <= self.config.broker_bytes, "broker byte limit exceeded");
        Ok(())
    }

    pub(crate) fn check_tenant(&self, tenant: TenantId, used: u64) -> Result<(), String> {
        let of_tenant = self.queues.iter().filter(|queue| queue.tenant == tenant);
        let bytes: u64 = of_tenant.map(Queue::bytes).sum();
        ensure!(used == bytes, "{tenant} counts {used} bytes, expected {bytes}");
        Ok(())
    }

    pub(crate) fn check_totals(&self, totals: Statistics, parked: usize) -> Result<(), String> {
        ensure!(totals == self.totals, "totals {totals:?}, expected {:?}", self.totals);
        ensure!(parked == self.waiters.len(), "{parked} pops are parked");
        Ok(())
    }

    /// The core must wake up no later than the model's next deadline.
    pub(crate) fn check_deadline(&self, next: Option<MonoTime>) -> Result<(), String> {
        let due = self.next_due();
        ensure!(
            next.unwrap_or(MonoTime::NEVER) <= due.max(self.now),
            "the core sleeps until {next:?} past {due:?}"
        );
        Ok(())
    }

    /// No pop may stay parked while messages are available to it, unless a window delays it.
    pub(crate) fn check_waiters(&mut self) -> Result<(), String> {
        for at in 0..self.waiters.len() {
            let waiter = self.waiters[at].clone();
            let (available, _) = self.available(&waiter);
            let queue = self.queue_of(&waiter);
            let window = queue.options.window_buffer;
            if available == 0 {
                self.waiters[at].opened = None;
                continue;
            }
            ensure!(queue.has_window(), "{waiter:?} is parked despite {available} messages");
            let overlaps = |older: &&Waiter| {
                older.queue_id == waiter.queue_id
                    && older.group == waiter.group
                    && (older.partition.is_none()
                        || waiter.partition.is_none()
                        || older.partition == waiter.partition)
                    && self.available(older).1 > 0
            };
            if self.waiters[..at].iter().any(|older| overlaps(&older)) {
                self.waiters[at].opened = None;
                continue;
            }
            let opened = waiter.opened.unwrap_or(self.now);
            let opened = opened.max(queue.window_since);
            self.waiters[at].opened = Some(opened);
            let threshold = window_threshold(&waiter, window.count);
            let open = window.ms == 0 || opened.after_ms(window.ms) > self.now;
            ensure!(
                available < threshold && open && waiter.deadline > self.now,
                "{waiter:?} is parked despite {available} of {threshold} messages; window {window:?}"
            );
        }
        Ok(())
    }

    /// Records when each waiter first had a message available.
    pub(crate) fn update_windows(&mut self) {
        for at in 0..self.waiters.len() {
            let (certain, max) = self.available(&self.waiters[at]);
            let (now, waiter) = (self.now, &mut self.waiters[at]);
            if max > 0 && waiter.first_seen.is_none() {
                waiter.first_seen = Some(now);
            }
            if certain == 0 {
                waiter.opened = None;
            }
        }
    }

    /// Used after a late tick, in which a window may have closed empty before a redelivery.
    pub(crate) fn reset_windows(&mut self) {
        for waiter in &mut self.waiters {
            waiter.opened = None;
        }
    }

    /// Removes freed messages that no lease or in-flight reply refers to.
    pub(crate) fn prune(&mut self) {
        for ring in self.queues.iter_mut().flat_map(|queue| &mut queue.rings) {
            ring.messages
                .retain(|msg| msg.phase != Phase::Freed || msg.pins > 0 || msg.has_leases());
        }
    }

    pub(crate) fn check_depth(
        &self,
        (tenant, name): (TenantId, &str),
        group_filter: Option<&str>,
        depth: &Depth,
    ) -> Result<(), String> {
        let Some(at) = self.find(tenant, name) else {
            return Err(format!("{name} has no depth: {depth:?}"));
        };
        let queue = &self.queues[at];
        let mut partitions: Vec<PartitionDepth> = queue
            .rings
            .iter()
            .map(|ring| PartitionDepth {
                partition: ring.partition.as_str().into(),
                pending: pending(queue, ring, group_filter),
                bytes: ring.live_bytes(),
            })
            .collect();
        partitions.sort_by(|left, right| left.partition.cmp(&right.partition));
        let skipped = |group: usize| {
            let Group { ref name, earlier_skips, uses_acks, found_lingering, .. } =
                queue.groups[group];
            let known = earlier_skips + queue.rings.iter().map(|it| it.skipped[group]).sum::<u64>();
            let row = depth.groups.iter().find(|row| *row.group == **name);
            let max = if uses_acks { known + found_lingering } else { known };
            row.map_or(known, |row| row.skipped.clamp(known, max))
        };
        let of_group = |group: usize| GroupDepth {
            group: queue.groups[group].name.as_str().into(),
            pending: queue.rings.iter().map(|ring| ring.backlog(group)).sum(),
            skipped: skipped(group),
        };
        let is_listed = |&group: &usize| {
            skipped(group) > 0 || queue.rings.iter().any(|ring| ring.is_held[group])
        };
        let mut groups = Vec::from_iter(queue.live_groups().filter(is_listed).map(of_group));
        groups.sort_by(|left, right| left.group.cmp(&right.group));
        let waiting = self.waiters.iter().filter(|waiter| waiter.queue_id == queue.queue_id);
        let pending_sum: u64 = partitions.iter().map(|entry| entry.pending).sum();
        let pending_partitions = partitions.iter().filter(|entry| entry.pending > 0).count();
        let expected = (
            (queue.tier, pending_sum, pending_partitions as u64),
            (queue.bytes(), queue.drops, waiting.count() as u64),
        );
        let actual = (
            (depth.tier, depth.pending, depth.partitions_pending),
            (depth.bytes, depth.drops, depth.waiting),
        );
        ensure!(
            depth.partitions == partitions,
            "{name} for {group_filter:?}: {:?}, expected {partitions:?}",
            depth.partitions
        );
        ensure!(depth.groups == groups, "{name}: {:?}, expected {groups:?}", depth.groups);
        ensure!(actual == expected, "{name}: {actual:?}, expected {expected:?}");
        Ok(())
    }

    pub(crate) fn check_list(
        &self,
        tenant: TenantId,
        (after, prefix, limit): (Option<&str>, &str, usize),
        page: &QueuePage,
    ) -> Result<(), String> {
        let mut names: Vec<&str> = self
            .queues
            .iter()
            .filter(|queue| queue.tenant == tenant && queue.name.starts_with(prefix))
            .map(|queue| queue.name.as_str())
            .filter(|name| after.is_none_or(|after| *name > after))
            .collect();
        names.sort_unstable();
        let more = names.len() > limit;
        names.truncate(limit);
        let listed: Vec<&str> = page.rows.iter().map(|row| &*row.queue).collect();
        ensure!(listed == names && page.more == more, "listed {listed:?}, expected {names:?}");
        ensure!(page.broker_bytes == self.broker_bytes(), "bytes of the list");
        for row in &page.rows {
            let queue = &self.queues[self.find(tenant, &row.queue).expect("named above")];
            let actual = (
                (row.tier, row.depth, row.bytes, row.drops),
                (row.partitions, row.groups, row.options),
            );
            let expected = (
                (queue.tier, queue.live(), queue.bytes(), queue.drops),
                (queue.rings.len() as u64, queue.live_groups().count() as u64, queue.options),
            );
            ensure!(actual == expected, "row of {}: {actual:?}, expected {expected:?}", queue.name);
        }
        Ok(())
    }

    /// Returns the (tenant, queue, group) entries that have messages in state `Maybe`.
    pub(crate) fn undecided(&self) -> Vec<(TenantId, String, String)> {
        let mut undecided = Vec::new();
        for queue in &self.queues {
            for (group, Group { name, .. }) in queue.groups.iter().enumerate() {
                let mut messages = queue.rings.iter().flat_map(|ring| &ring.messages);
                if messages.any(|msg| msg.is_live() && msg.states[group] == State::Maybe) {
                    undecided.push((queue.tenant, queue.name.clone(), name.clone()));
                }
            }
        }
        undecided
    }

    /// Resolves `Maybe` states from the reported backlog. The newest messages are the unread ones.
    pub(crate) fn decide(
        &mut self,
        (tenant, name): (TenantId, &str),
        group: &str,
        depth: &Depth,
    ) -> Result<(), String> {
        let lingers = self.lingers();
        let at = self.find(tenant, name).expect("it was undecided");
        let queue = &mut self.queues[at];
        let group = queue.group(group).expect("it was undecided");
        for ring in &mut queue.rings {
            let reported = depth
                .partitions
                .iter()
                .find(|entry| *entry.partition == ring.partition)
                .map_or(0, |entry| entry.pending);
            let is_maybe = |msg: &&mut super::model::Message| {
                msg.is_live() && msg.states[group] == State::Maybe
            };
            let maybe = ring.messages.iter_mut().filter(is_maybe).count() as u64;
            let certain = ring.backlog(group) - maybe;
            ensure!(
                (certain..=certain + maybe).contains(&reported),
                "{name}, {}: backlog {reported}, not {certain} to {}",
                ring.partition,
                certain + maybe
            );
            let mut unread = reported - certain;
            for msg in ring.messages.iter_mut().rev().filter(is_maybe) {
                msg.states[group] = if unread > 0 { State::Unread } else { State::Done };
                unread = unread.saturating_sub(1);
            }
        }
        queue.retire(lingers);
        Ok(())
    }
}

/// A partition's backlog for the requested group, or all live messages for an unknown group.
/// Without a group: the largest backlog of any named group, falling back to the default group.
fn pending(queue: &Queue, ring: &Ring, group_filter: Option<&str>) -> u64 {
    if let Some(group_filter) = group_filter {
        return match queue.group(group_filter) {
            Some(group) => ring.backlog(group),
            None => ring.live(),
        };
    }
    let backlogs = |named: bool| {
        let groups = queue.groups.iter().enumerate();
        let matching = groups.filter(move |&(at, group)| {
            ring.is_held[at] && (group.name != QUEUE_MODE_GROUP) == named
        });
        matching.map(|(group, _)| ring.backlog(group)).max()
    };
    backlogs(true).or_else(|| backlogs(false)).unwrap_or_else(|| ring.live())
}
