//! Generates a seed's single-shard workload: a random configuration and sequence of actions.

use bytes::Bytes;
use queen_ephemeral::types::{AckStatus, Policy, QueueOptions, WindowBuffer};
use queen_types::{QUEUE_MODE_GROUP, TenantId};

use super::driver::{PopParams, Received, Simulation};
use super::model::{Config, Coverage};
use super::settlement::AckTarget;
use crate::random::Random;

const QUEUES: [&str; 4] = ["orders", "reply/1", "presence", "odd name"];
const PARTITIONS: [&str; 4] = ["Default", "a", "b:c", "zone 9"];
const GROUPS: [&str; 4] = [QUEUE_MODE_GROUP, "widget", "audit", "late"];

const STEPS: u64 = 600;

/// Steps between full invariant checks of the shard.
const CHECK_EVERY: u64 = 8;

#[derive(Clone, Copy, Debug)]
enum Action {
    Push,
    Pop,
    Ack,
    Configure,
    Reset,
    Delete,
    DeleteGroup,
    Depth,
    List,
    Disconnect,
    Requeue,
    Pause,
    Jump,
    Shortage,
}

/// Base frequency of each action. Each seed scales them randomly.
const WEIGHTS: [(Action, u64); 14] = [
    (Action::Push, 300),
    (Action::Pop, 400),
    (Action::Ack, 220),
    (Action::Configure, 30),
    (Action::Reset, 10),
    (Action::Delete, 10),
    (Action::DeleteGroup, 6),
    (Action::Depth, 60),
    (Action::List, 20),
    (Action::Disconnect, 40),
    (Action::Requeue, 80),
    (Action::Pause, 6),
    (Action::Jump, 40),
    (Action::Shortage, 10),
];

#[derive(Debug)]
pub(crate) struct Workload {
    random: Random,
    simulation: Simulation,
    weights: Vec<(Action, u64)>,
    received: Vec<Received>,
    payloads: u64,
    queues: usize,
    partitions: usize,
    groups: usize,
    late_percent: u64,
    undelivered_percent: u64,
    waiting_percent: u64,
    window_percent: u64,
}

fn config(random: &mut Random) -> Config {
    Config {
        incarnation: random.below(u64::MAX),
        broker_bytes: *random.pick(&[200, 1_000, 20_000, 1 << 24]),
        queue_bytes: *random.pick(&[80, 400, 1 << 20]),
        queue_length: *random.pick(&[4, 12, 10_000]),
        lease_ms: *random.pick(&[50, 400, 3_000, 30_000]),
        retry_limit: random.between(1, 5) as u32,
        ttl_tick_ms: *random.pick(&[1, 100]),
        linger_ms: *random.pick(&[0, 1_000, 5_000, 60_000]),
        idle_ms: *random.pick(&[0, 1_500, 10_000, 300_000]),
    }
}

impl Workload {
    pub(crate) fn new(seed: u64, trace: bool) -> Workload {
        let mut random = Random::new(seed);
        let config = config(&mut random);
        let tenants = (1..=random.between(1, 3))
            .map(|number| {
                let text = format!("00000000-0000-0000-0000-{number:012}");
                TenantId::parse(&text).expect("a UUID")
            })
            .collect();
        let weights = WEIGHTS
            .iter()
            .map(|&(action, weight)| (action, weight * *random.pick(&[1, 2, 2, 2, 4, 8]) / 2))
            .collect();
        let mut simulation = Simulation::new(config, tenants);
        simulation.trace = trace;
        let mut workload = Workload {
            weights,
            received: Vec::new(),
            payloads: 0,
            queues: random.between(1, QUEUES.len() as u64) as usize,
            partitions: random.between(1, PARTITIONS.len() as u64) as usize,
            groups: random.between(1, GROUPS.len() as u64) as usize,
            late_percent: *random.pick(&[0, 0, 10]),
            undelivered_percent: *random.pick(&[0, 10, 40]),
            waiting_percent: *random.pick(&[20, 60, 90]),
            window_percent: *random.pick(&[0, 0, 0, 50, 90]),
            random,
            simulation,
        };
        if workload.window_percent > 50 {
            workload.favor_waiters();
        }
        workload
    }

    /// Many long polls compete for few messages.
    fn favor_waiters(&mut self) {
        self.queues = 1;
        self.partitions = self.partitions.min(2);
        self.groups = self.groups.min(2);
        self.waiting_percent = 90;
        for (action, weight) in &mut self.weights {
            match action {
                Action::Pop | Action::Disconnect | Action::Configure => *weight *= 3,
                Action::Jump | Action::Delete => *weight /= 4,
                _ => {}
            }
        }
    }

    pub(crate) fn coverage(&self) -> Coverage {
        self.simulation.model.coverage
    }

    /// Runs the workload. An error describes the divergence from the model.
    pub(crate) fn run(&mut self) -> Result<(), String> {
        if self.simulation.trace {
            eprintln!("{:?}", self.simulation.config);
        }
        for step in 0..STEPS {
            self.step().map_err(|err| format!("step {step}: {err}"))?;
            if step % CHECK_EVERY == 0 {
                self.simulation.check_invariants();
            }
        }
        self.finish()
    }

    /// Deletes all queues and checks for leaks.
    fn finish(&mut self) -> Result<(), String> {
        self.simulation.release_parked(true)?;
        for tenant in self.simulation.tenants.clone() {
            for queue in QUEUES {
                self.simulation.delete(tenant, queue)?;
            }
        }
        assert!(self.simulation.model.queues.is_empty());
        while !self.simulation.in_flight.is_empty() {
            self.simulation.requeue(0)?;
        }
        self.simulation.check_invariants();
        self.simulation.check()
    }

    fn step(&mut self) -> Result<(), String> {
        let late = self.random.chance(self.late_percent);
        let grid_ms = self.simulation.config.ttl_tick_ms;
        let ticks = match self.random.below(10) {
            0..7 => 1,
            7 | 8 => self.random.between(2, 30),
            _ => self.random.between(1, 600 / grid_ms.min(20)),
        };
        self.sleep(ticks * grid_ms, late)?;
        self.settle_in_flight()?;
        let sum = self.weights.iter().map(|(_, weight)| weight).sum();
        let mut drawn = self.random.below(sum);
        let mut chosen = Action::Jump;
        for &(action, weight) in &self.weights {
            if drawn < weight {
                chosen = action;
                break;
            }
            drawn -= weight;
        }
        self.act(chosen)?;
        match self.simulation.last_client {
            Some(request_id) if self.random.chance(5) => self.simulation.disconnect(request_id),
            _ => Ok(()),
        }
    }

    /// Advances the clock, rounding down to a TTL tick.
    fn sleep(&mut self, ms: u64, late: bool) -> Result<(), String> {
        let grid_us = self.simulation.config.ttl_tick_ms * 1_000;
        let target = (self.simulation.now.as_us() + ms * 1_000) / grid_us * grid_us;
        self.simulation.sleep(target - self.simulation.now.as_us(), late)
    }

    /// Delivers most in-flight replies; the rest are requeued or delayed.
    fn settle_in_flight(&mut self) -> Result<(), String> {
        let mut at = 0;
        while at < self.simulation.in_flight.len() {
            if self.random.chance(self.undelivered_percent) {
                if self.random.chance(50) {
                    self.simulation.requeue(at)?;
                } else {
                    at += 1;
                }
            } else {
                self.received.extend(self.simulation.deliver(at));
            }
        }
        let excess = self.received.len().saturating_sub(40);
        self.received.drain(..excess);
        Ok(())
    }

    fn act(&mut self, action: Action) -> Result<(), String> {
        let tenant = *self.random.skewed(&self.simulation.tenants);
        let queue = *self.random.skewed(&QUEUES[..self.queues]);
        match action {
            Action::Push => self.push(tenant, queue),
            Action::Pop => self.pop(tenant, queue),
            Action::Ack => self.ack(),
            Action::Configure => {
                let options = self.options();
                self.simulation.configure(tenant, queue, options)
            }
            Action::Reset => self.simulation.reset(tenant, queue),
            Action::Delete => self.simulation.delete(tenant, queue),
            Action::DeleteGroup => self.simulation.delete_unused_group(tenant, queue),
            Action::Depth => {
                let group = *self.random.pick(&GROUPS);
                let group = self.random.chance(60).then_some(group);
                self.simulation.depth(tenant, queue, group)
            }
            Action::List => {
                let after = self.random.chance(30).then_some("p");
                let prefix = *self.random.pick(&["", "", "o", "pres"]);
                let limit = self.random.between(1, 5) as u32;
                self.simulation.list(tenant, (after, prefix, limit))
            }
            Action::Disconnect => {
                let clients: Vec<_> = self.simulation.model.waiters.iter().collect();
                if clients.is_empty() {
                    return Ok(());
                }
                let request_id = self.random.pick(&clients).request_id;
                self.simulation.disconnect(request_id)
            }
            Action::Requeue => {
                let in_flight = self.simulation.in_flight.len() as u64;
                if in_flight == 0 {
                    return Ok(());
                }
                let at = self.random.below(in_flight) as usize;
                self.simulation.requeue(at)
            }
            Action::Pause => self.simulation.release_parked(false),
            Action::Shortage => self.simulation.run_short_of_overhead(tenant),
            Action::Jump => {
                let idle_ms = self.simulation.config.idle_ms;
                let ms = *self.random.pick(&[1_000, 2_000, 12_000, 70_000, idle_ms * 2 + 1_000]);
                let late = self.random.chance(self.late_percent);
                self.sleep(ms, late)
            }
        }
    }

    fn partition(&mut self) -> &'static str {
        let name: &&str = self.random.skewed(&PARTITIONS[..self.partitions]);
        name
    }

    fn group(&mut self) -> &'static str {
        // The last group registers late in the run, if at all.
        let late = self.simulation.now.as_us() > 4_000_000 && self.random.chance(5);
        if late {
            return GROUPS[3];
        }
        let name: &&str = self.random.skewed(&GROUPS[..self.groups]);
        name
    }

    fn push(&mut self, tenant: TenantId, queue: &str) -> Result<(), String> {
        let partition = self.partition();
        let count = *self.random.skewed(&[1, 2, 3, 0, 5, 8, 20]);
        let payloads: Vec<Bytes> = (0..count)
            .map(|_| {
                self.payloads += 1;
                let width = self.random.between(4, 30) as usize;
                Bytes::from(format!("{:<width$}", self.payloads))
            })
            .collect();
        self.simulation.push(tenant, (queue, partition), &payloads)
    }

    fn pop(&mut self, tenant: TenantId, queue: &str) -> Result<(), String> {
        let params = PopParams {
            tenant,
            queue: queue.to_owned(),
            partition: self.random.chance(50).then(|| self.partition().to_owned()),
            group: self.group().to_owned(),
            batch: *self.random.skewed(&[1, 2, 4, 10]),
            wait_ms: self
                .random
                .chance(self.waiting_percent)
                .then(|| *self.random.pick(&[0, 30, 500, 4_000, 60_000])),
            auto_ack: self.random.chance(35),
        };
        self.simulation.pop(&params)
    }

    fn ack(&mut self) -> Result<(), String> {
        if self.received.is_empty() {
            return Ok(());
        }
        let first = self.random.pick(&self.received).clone();
        let same: Vec<Received> = self
            .received
            .iter()
            .filter(|msg| {
                (msg.tenant, &msg.queue, &msg.group) == (first.tenant, &first.queue, &first.group)
            })
            .cloned()
            .collect();
        let mut acks = Vec::new();
        for number in 0..self.random.between(1, 4) {
            let msg = if number == 0 { first.clone() } else { self.random.pick(&same).clone() };
            let target = match self.random.below(30) {
                0 => AckTarget::Malformed,
                1 => AckTarget::Foreign,
                2 => AckTarget::Ours {
                    partition: self.partition().to_owned(),
                    sequence: msg.sequence,
                },
                _ => AckTarget::Ours { partition: msg.partition, sequence: msg.sequence },
            };
            let status =
                if self.random.chance(60) { AckStatus::Completed } else { AckStatus::Retry };
            acks.push((target, status));
        }
        let group = if self.random.chance(5) { self.group() } else { &first.group };
        self.simulation.ack((first.tenant, &first.queue, group), &acks)
    }

    fn options(&mut self) -> QueueOptions {
        let grid_ms = self.simulation.config.ttl_tick_ms;
        let random = &mut self.random;
        let window_buffer = if random.chance(self.window_percent) {
            WindowBuffer { ms: *random.pick(&[0, 20, 300, 3_000]), count: *random.pick(&[0, 2, 3]) }
        } else {
            WindowBuffer::default()
        };
        QueueOptions {
            max_bytes: random.chance(30).then(|| random.between(0, 200)),
            max_length: random.chance(50).then(|| random.between(0, 12)),
            policy: if random.chance(50) { Policy::DropOldest } else { Policy::Reject },
            ttl_ms: random.chance(50).then(|| 100 + random.below(40) * grid_ms),
            lease_ms: random.chance(60).then(|| random.below(900)),
            retry_limit: random.chance(60).then(|| random.below(4)),
            window_buffer,
            group_expires_ms: None,
            queue_expires_ms: None,
        }
    }
}
