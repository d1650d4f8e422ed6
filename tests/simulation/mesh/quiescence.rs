//! Checks that apply at quiescence, when no frame is in flight, and at the end of a run.

use queen_ephemeral::registry::GroupScope;
use queen_ephemeral::types::{Command, Depth, Pop, WindowBuffer};
use queen_types::{GroupName, PartitionName, QueueName};

use super::generations::{Generation, Name};
use super::history::GROUPS;
use super::world::{Kind, PopParams, Request, World};
use crate::ensure;

type CheckResult = Result<(), String>;

/// Upper bound on the time for which a push can be blocked.
const BLOCKED_MS: u64 = 300;

/// Upper bound on the duration of a window in these workloads.
const WINDOW_MS: u64 = 310;

impl PopParams {
    pub(crate) fn command(&self, queue: &'static str) -> Command<'static> {
        let partition = |partition| PartitionName::new(partition).expect("a name");
        Command::Pop(Pop {
            queue: QueueName::new(queue).expect("a name"),
            partition: self.partition.map(partition),
            group: GroupName::new(GROUPS[self.group]).expect("a name"),
            batch: self.batch as u32,
            wait_ms: self.wait_ms,
            since: None,
            gaps: false,
            transient: false,
            auto_ack: self.auto_ack,
        })
    }
}

fn any_queue_has_window(world: &World) -> bool {
    let mut names = world.queues.names.keys();
    names.any(|(tenant, name)| {
        let shared = world.mesh.registry.peek(*tenant, name);
        shared.is_some_and(|shared| {
            shared.configuration().effective.window_buffer != WindowBuffer::default()
        })
    })
}

impl World {
    /// Runs to quiescence and checks all invariants. `windows` means that all timed windows have
    /// closed.
    pub(crate) fn check_quiescent(&mut self, windows: bool) -> CheckResult {
        self.run_until_idle()?;
        // A push that waits for memory needs both time and frames, and a sleep delivers no frames.
        for _ in 0..BLOCKED_MS {
            if !self.has_overdue_push() {
                break;
            }
            self.sleep_ms(1)?;
            self.run_until_idle()?;
        }
        let step = self.step();
        for queue_history in self.queues.names.values_mut() {
            queue_history.abandoned_reset_step = queue_history.abandoned_reset_step.min(step);
        }
        for core in &self.mesh.cores {
            core.shard().check();
            ensure!(!core.shard().has_dead_queue(), "dead queue is still cached");
        }
        self.check_open()?;
        let names: Vec<Name> = self.queues.names.keys().copied().collect();
        for name in &names {
            self.check_waiters(*name)?;
        }
        for name in names {
            self.check_queue(name, windows)?;
        }
        self.check_sums()?;
        self.check_statistics()
    }

    fn has_overdue_push(&self) -> bool {
        let pushes = self.open.values().filter(|request| matches!(request.kind, Kind::Push(_)));
        pushes
            .filter_map(|push| push.quiesced_at)
            .any(|at| at.after_ms(BLOCKED_MS) <= self.mesh.now)
    }

    fn parked(&self) -> usize {
        self.mesh.cores.iter().map(|core| core.parked()).sum()
    }

    /// Waits for every open window to close, then checks that no pop is parked while it has
    /// messages. Skipped if a lease expiry or an open request could interfere.
    pub(crate) fn check_windows(&mut self) -> CheckResult {
        self.run_until_idle()?;
        let names = || self.queues.names.values();
        let lease_us = names().map(|queue_history| queue_history.lease_ms * 1_000).min();
        let mut open = self.open.values();
        let waiting = self.waiting_pops().count();
        let quiet_us = (waiting as u64 + 1) * WINDOW_MS * 1_000;
        let leases_last = lease_us.is_some_and(|us| self.mesh.now.as_us() + quiet_us < us);
        if !leases_last || !open.all(|request| request.kind.pop().is_some()) {
            return Ok(());
        }
        for _ in 0..=waiting {
            self.sleep_ms(WINDOW_MS)?;
            self.run_until_idle()?;
        }
        if any_queue_has_window(self) && waiting > 0 {
            self.cover("windows closed");
        }
        self.check_quiescent(true)
    }

    /// Only blocked pushes and unexpired long polls may still be open.
    fn check_open(&mut self) -> CheckResult {
        let (now, paused) = (self.mesh.now, self.mesh.registry.paused());
        for (request_id, request) in &mut self.open {
            let quiesced_at = *request.quiesced_at.get_or_insert(now);
            let may_wait = match request.kind.pop() {
                None => {
                    matches!(request.kind, Kind::Push(_)) && quiesced_at.after_ms(BLOCKED_MS) > now
                }
                Some(pop) => {
                    !paused
                        && !request.half_closed
                        && quiesced_at.after_ms(pop.wait_ms.unwrap_or(0)) > now
                }
            };
            ensure!(may_wait, "{request_id:?} is not completed: {request:?}");
        }
        let parked = self.parked();
        let waiting = self.waiting_pops().count();
        ensure!(parked == waiting, "{parked} pops are parked, expected {waiting}");
        Ok(())
    }

    fn waiting_pops(&self) -> impl Iterator<Item = (&Request, &PopParams)> {
        self.open.values().filter_map(|request| Some((request, request.kind.pop()?)))
    }

    /// The shared waiter counts must match the clients' open pops.
    fn check_waiters(&self, (tenant, name): Name) -> CheckResult {
        let of_queue = || {
            self.waiting_pops()
                .filter(move |(request, _)| (request.tenant, request.queue) == (tenant, name))
        };
        let Some(shared) = self.mesh.registry.peek(tenant, name) else {
            ensure!(of_queue().next().is_none(), "waiter on a missing queue");
            return Ok(());
        };
        let waiting = of_queue().count() as u64;
        ensure!(
            shared.waiters() == waiting,
            "{name} counts {} waiters, expected {waiting}",
            shared.waiters()
        );
        for group in shared.groups_since(0).iter().filter(|it| it.scope() != GroupScope::Deleted) {
            let has_wildcard = of_queue()
                .any(|(_, pop)| pop.partition.is_none() && GROUPS[pop.group] == &**group.name());
            ensure!(
                group.has_waiters() == has_wildcard,
                "{name}, {group:?}: awaited {has_wildcard}"
            );
        }
        Ok(())
    }

    /// No wake-up may be lost, and the per-shard depths must add up to the shared counters.
    fn check_queue(&mut self, (tenant, name): Name, windows: bool) -> CheckResult {
        let Some(shared) = self.mesh.registry.peek(tenant, name) else {
            return Ok(());
        };
        let window = shared.configuration().effective.window_buffer;
        let window_may_delay = window != WindowBuffer::default() && (!windows || window.ms == 0);
        for group in 0..GROUPS.len() {
            let waits = |(request, pop): (&Request, &PopParams)| {
                (request.tenant, request.queue, pop.group) == (tenant, name, group)
            };
            let waiting: Vec<Request> = self
                .waiting_pops()
                .filter(|&entry| waits(entry))
                .map(|(request, _)| request.clone())
                .collect();
            if waiting.is_empty() && group > 0 {
                continue;
            }
            let before = self.open.len();
            let Some(depth) = self.measure((tenant, name), group)? else {
                continue;
            };
            ensure!(
                self.open.len() == before || window_may_delay,
                "depth of {name} revealed a lost wake-up: {waiting:?}"
            );
            let bytes: u64 = depth.partitions.iter().map(|entry| entry.bytes).sum();
            ensure!(
                (bytes, shared.bytes(), shared.drops()) == (depth.bytes, depth.bytes, depth.drops),
                "{name}: {depth:?}"
            );
            let partitions = depth.partitions.len() as u64;
            ensure!(
                shared.partitions() == partitions,
                "{name} counts {} partitions, expected {partitions}",
                shared.partitions()
            );
            if window_may_delay {
                continue;
            }
            for request in waiting {
                let Some(pop) = request.kind.pop() else {
                    continue;
                };
                let eligible = depth.partitions.iter().filter(|entry| {
                    pop.partition.is_none_or(|partition| partition == &*entry.partition)
                });
                let pending: u64 = eligible.map(|entry| entry.pending).sum();
                ensure!(pending == 0, "{request:?} is parked despite {depth:?}");
            }
        }
        Ok(())
    }

    /// Sends a depth command from an arbitrary core.
    fn measure(&mut self, (tenant, name): Name, group: usize) -> Result<Option<Depth>, String> {
        let command = Command::Depth {
            queue: QueueName::new(name).expect("a name"),
            group: Some(GroupName::new(GROUPS[group]).expect("a name")),
        };
        let core = (self.step() % self.mesh.len() as u64) as usize;
        self.depth = None;
        // Lift the pause so that this probe is not rejected.
        let paused = self.mesh.registry.paused();
        self.mesh.registry.set_paused(self.mesh.now, false);
        self.submit(core, (tenant, name), Kind::Depth, command)?;
        self.run_until_idle()?;
        self.mesh.registry.set_paused(self.mesh.now, paused);
        Ok(self.depth.take())
    }

    /// Drains all queues, audits the history, then deletes the queues and checks for leaks.
    pub(crate) fn finish(&mut self) -> CheckResult {
        self.mesh.registry.set_paused(self.mesh.now, false);
        self.check_quiescent(false)?;
        // Covers the longest long poll plus the longest lease.
        for chunk in 0..20 {
            while !self.in_flight.is_empty() {
                if chunk == 0 && self.in_flight.len().is_multiple_of(2) {
                    self.requeue(0)?;
                } else {
                    self.deliver(0);
                }
            }
            self.run_until_idle()?;
            self.sleep_ms(5_000)?;
            self.check_quiescent(false)?;
        }
        self.in_flight.clear();
        ensure!(self.open.is_empty(), "not completed: {:?}", self.open);
        let names: Vec<Name> = self.queues.names.keys().copied().collect();
        for &name in &names {
            self.drain_queue(name)?;
        }
        self.check_quiescent(true)?;
        self.audit_history()?;
        for (index, &(tenant, name)) in names.iter().enumerate() {
            let command = Command::Delete(QueueName::new(name).expect("a name"));
            let core = index % self.mesh.len();
            self.submit(core, (tenant, name), Kind::Delete, command)?;
            self.run_until_idle()?;
        }
        self.check_end()
    }

    /// Stops the cores one at a time with pops parked. Every pop must get a reply.
    pub(crate) fn end(&mut self, (tenant, name): Name) -> CheckResult {
        for (index, partition) in [None, Some("a"), None, Some("d")].into_iter().enumerate() {
            let request =
                PopParams { partition, group: 0, batch: 1, wait_ms: Some(60_000), auto_ack: false };
            self.pop(index % self.mesh.len(), (tenant, name), request)?;
        }
        for core in 0..self.mesh.len() {
            self.stop(core)?;
            self.receive(core, (core + 1) % self.mesh.len())?;
        }
        self.run_until_idle()?;
        ensure!(self.open.is_empty(), "not completed at the end: {:?}", self.open);
        for core in &self.mesh.cores {
            ensure!(core.parked() == 0, "a pop is still parked");
        }
        Ok(())
    }

    fn check_end(&mut self) -> CheckResult {
        self.check_quiescent(true)?;
        ensure!(self.open.is_empty(), "not completed: {:?}", self.open);
        let registry = &self.mesh.registry;
        let left = (registry.queue_count(), registry.cursors(), registry.broker().used());
        ensure!(left == (0, 0, 0), "queues, cursors, bytes are left: {left:?}");
        for core in &self.mesh.cores {
            ensure!(core.in_flight_count() == 0, "requests stay open");
        }
        for lifetime in
            self.queues.names.values().flat_map(|queue_history| &queue_history.generations)
        {
            let shared = &lifetime.shared;
            let left = (shared.length(), shared.bytes(), shared.waiters());
            let partitions = shared.partitions();
            ensure!(
                (left, partitions) == ((0, 0, 0), 0) && shared.tenant().budget().used() == 0,
                "queue leaked {left:?} and {partitions} partitions"
            );
        }
        Ok(())
    }

    /// Pops for every group until the queue is empty.
    fn drain_queue(&mut self, (tenant, name): Name) -> CheckResult {
        let Some(shared) = self.mesh.registry.peek(tenant, name) else {
            return Ok(());
        };
        for group in 0..GROUPS.len() {
            while self.pop_some((tenant, name), group, None)? > 0 {}
            let depth = self.measure((tenant, name), group)?;
            let partitions = depth.map(|depth| depth.partitions).unwrap_or_default();
            for partition_depth in partitions {
                let known = super::workload::PARTITIONS;
                let partition = known.iter().find(|known| **known == &*partition_depth.partition);
                let left = self.pop_some((tenant, name), group, partition.copied())?;
                ensure!(
                    left == 0,
                    "{name}: a pop without partition left {left} in {partition_depth:?}"
                );
            }
        }
        let left = (shared.length(), shared.bytes());
        ensure!(left == (0, 0), "{name} still has {left:?} after draining");
        Ok(())
    }

    fn pop_some(
        &mut self,
        (tenant, name): Name,
        group: usize,
        partition: Option<&'static str>,
    ) -> Result<usize, String> {
        let request = PopParams { partition, group, batch: 5, wait_ms: None, auto_ack: true };
        let core = (self.step() % self.mesh.len() as u64) as usize;
        self.pop(core, (tenant, name), request)?;
        self.run_until_idle()?;
        let taken = self.in_flight.iter().map(|reply| reply.popped.messages.len());
        let taken = taken.sum();
        self.in_flight.clear();
        Ok(taken)
    }

    pub(crate) fn pop(&mut self, core: usize, name: Name, request: PopParams) -> CheckResult {
        let command = request.command(name.1);
        self.submit(core, name, Kind::Pop(request), command)?;
        Ok(())
    }

    /// Every accepted message must have been consumed or counted as dropped.
    fn audit_history(&mut self) -> CheckResult {
        let lease_ms = |name: &Name| self.queues.names[name].lease_ms;
        let lease = self.queues.names.keys().map(lease_ms).min().unwrap_or(0);
        let collects = self.mesh.config.idle_ms > 0;
        self.history.has_offers = self.queues.names.values().any(|queue| queue.offers);
        self.history.audit(lease, collects)?;
        for (&name, queue_history) in &self.queues.names {
            let mut missing = Missing::default();
            for message in 0..self.history.messages.len() {
                let location = self.partition_of(message);
                if (location.tenant, location.queue) == name {
                    self.count_missing(message, &mut missing);
                }
            }
            let drops = queue_history.drops();
            let dropped = drops.bounds + drops.ttl + drops.retry + queue_history.reset;
            let explained = dropped + queue_history.lost();
            ensure!(
                missing.messages <= explained,
                "{name:?}: {missing:?}, but {drops:?}, {} reset, {} lost with the queue",
                queue_history.reset,
                queue_history.lost()
            );
            // Without removed queues or late groups, the converse holds: each drop is missed by
            // some group.
            if !queue_history.ended() && !missing.late && !collects {
                ensure!(
                    dropped <= missing.pairs,
                    "{name:?}: {drops:?}, {} reset, and only {missing:?}",
                    queue_history.reset
                );
            }
        }
        Ok(())
    }

    fn count_missing(&self, number: usize, missing: &mut Missing) {
        let message = &self.history.messages[number];
        let push = &self.history.pushes[message.push];
        if push.stored == Some(false) {
            return;
        }
        let queue_history = &self.queues.names[&(push.location.tenant, push.location.queue)];
        let lifetime = self.generation_of(number);
        let known = |group: usize| {
            lifetime.is_some_and(|lifetime| {
                lifetime.held(group, push.location.partition, push.issued_step)
            })
        };
        let delivered = message.seen.iter().any(|seen| seen.is_delivered());
        let (mut pairs, mut excused, mut leased) = (0, 0, false);
        for (group, seen) in message.seen.iter().enumerate() {
            let ever =
                queue_history.generations.iter().any(|lifetime| lifetime.was_registered[group]);
            missing.late |= ever && !known(group);
            let unseen = self.history.unseen_deliveries(number, group, 0);
            if known(group) && !seen.is_settled() {
                pairs += 1;
                excused += u64::from(seen.was_requeued() || unseen.auto_acked);
            }
            missing.late |= seen.has_unknown_ack();
            leased |= queue_history.expires && (seen.is_leased() || unseen.leased);
            leased |= queue_history.offers && (seen.is_delivered() || unseen.auto_acked);
        }
        if pairs == 0 && !delivered {
            pairs = 1;
            let mut groups = 0..GROUPS.len();
            let unseen = |group| self.history.unseen_deliveries(number, group, 0);
            excused = u64::from(groups.any(|group| unseen(group).auto_acked));
        }
        missing.pairs += pairs;
        if pairs > 0 {
            self.log(|| format!("message {number} is missing: {push:?} {message:?}"));
        }
        // A reset or collection does not count messages that are requeued after all groups consumed
        // them, or that expired while leased.
        let may_vanish =
            queue_history.resets || queue_history.ended() || self.mesh.config.idle_ms > 0;
        let excused = may_vanish && (leased || excused == pairs);
        let was_stored = push.stored == Some(true) || delivered;
        let may_be_reset = push.issued_step <= queue_history.abandoned_reset_step;
        missing.messages += u64::from(pairs > 0 && was_stored && !excused && !may_be_reset);
    }

    /// Returns the queue generation that stored a message, if it is unambiguous.
    fn generation_of(&self, number: usize) -> Option<&Generation> {
        let message = &self.history.messages[number];
        let push = &self.history.pushes[message.push];
        let queue_history = &self.queues.names[&(push.location.tenant, push.location.queue)];
        if let Some((generation, _)) = message.id {
            let mut generations = queue_history.generations.iter();
            return generations.find(|lifetime| lifetime.shared.generation() == generation);
        }
        let replied = push.replied_step.unwrap_or(u64::MAX);
        let mut possible = queue_history.generations.iter().filter(|lifetime| {
            lifetime.created_step <= replied
                && lifetime.removed_step.is_none_or(|removed| removed >= push.issued_step)
        });
        let first = possible.next();
        first.filter(|_| possible.next().is_none())
    }
}

/// Messages that some group did not get.
#[derive(Debug, Default)]
struct Missing {
    messages: u64,
    /// Number of missing (message, group) pairs.
    pairs: u64,
    /// A group registered late, or an ack has an unknown outcome.
    late: bool,
}
