//! Generates a seed's multi-core workload: client requests, frame delivery order, stalls and
//! delays.

use queen_ephemeral::types::{
    Ack, AckItem, AckStatus, Command, Configure, MessageId, Payloads, Policy, Push, QueueOptions,
    WindowBuffer,
};
use queen_types::{
    DEADLINE_RESOLUTION_MS, GroupName, PartitionName, QueueName, RequestId, TenantId,
};

use super::cores::MeshConfig;
use super::generations::Name;
use super::history::{GROUPS, PartitionKey};
use super::world::{AckTarget, Kind, PopParams, Received, World};
use crate::random::Random;
use crate::shortage::OverheadShortage;

/// Each run uses a few of these names, which hash to different cores.
const QUEUES: [&str; 12] = [
    "orders", "reply/1", "odd name", "presence", "q:4", "five", "6", "seven", "a/b", "ninth", "x",
    "last",
];

pub(crate) const PARTITIONS: [&str; 6] = ["Default", "a", "b:c", "zone 9", "d", "e"];

const STEPS: u64 = 400;

/// How many of the latest requests are candidates for `abandon_percent`.
const RECENT_REQUESTS: usize = 3;

/// Steps between full invariant checks of the shards.
const CHECK_EVERY: u64 = 8;

type CheckResult = Result<(), String>;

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
    Disconnect,
    HalfClose,
    Pause,
    Receive,
    Tick,
    Sleep,
    Stall,
    Jump,
    Quiesce,
    Windows,
    Shortage,
}

const WEIGHTS: [(Action, u64); 19] = [
    (Action::Push, 260),
    (Action::Pop, 305),
    (Action::Ack, 165),
    (Action::Configure, 14),
    (Action::Reset, 8),
    (Action::Delete, 8),
    (Action::DeleteGroup, 6),
    (Action::Depth, 24),
    (Action::Disconnect, 30),
    (Action::HalfClose, 15),
    (Action::Pause, 3),
    (Action::Receive, 600),
    (Action::Tick, 60),
    (Action::Sleep, 60),
    (Action::Stall, 4),
    (Action::Jump, 12),
    (Action::Quiesce, 12),
    (Action::Windows, 20),
    (Action::Shortage, 8),
];

#[derive(Debug)]
pub(crate) struct Workload {
    random: Random,
    pub(crate) world: World,
    weights: Vec<(Action, u64)>,
    received: Vec<Received>,
    recent: Vec<RequestId>,
    /// Chance per step that a recent request is abandoned. Most requests that stay open for longer
    /// are long polls, so `Action::Disconnect` rarely hits the others.
    abandon_percent: u64,
    tenants: Vec<TenantId>,
    queues: &'static [&'static str],
    partitions: usize,
    groups: usize,
    undelivered_percent: u64,
    waiting_percent: u64,
    window_percent: u64,
    named_percent: u64,
    long_leases: bool,
    bounded: bool,
    shortage: Option<OverheadShortage>,
}

fn config(random: &mut Random) -> MeshConfig {
    MeshConfig {
        cores: *random.pick(&[2, 2, 2, 3, 4, 4, 1]),
        request_slots: *random.pick(&[1, 2, 3, 8, 64, 64]),
        reply_slots: *random.pick(&[1, 2, 8, 64]),
        sleeps: random.chance(60),
        lag_us: *random.pick(&[0, 0, 1, 700]),
        incarnation: random.below(u64::MAX),
        broker_bytes: *random.pick(&[300, 2_000, 1 << 24, 1 << 24]),
        queue_bytes: *random.pick(&[150, 1 << 20, 1 << 20]),
        queue_length: *random.pick(&[5, 20, 10_000, 10_000]),
        lease_ms: *random.pick(&[100, 2_000, 30_000]),
        retry_limit: random.between(1, 5) as u32,
        ttl_tick_ms: *random.pick(&[1, 100]),
        linger_ms: *random.pick(&[0, 1_000, 60_000]),
        idle_ms: *random.pick(&[0, 0, 0, 1_500, 10_000]),
    }
}

impl Workload {
    pub(crate) fn new(seed: u64, trace: bool) -> Workload {
        let mut random = Random::new(seed);
        let style = random.below(8);
        let mut config = config(&mut random);
        if style == 3 {
            // Long leases prevent redeliveries while windows are checked.
            config.lease_ms = 30_000;
            config.cores = config.cores.max(3);
        }
        let tenants = (1..=random.between(1, 2))
            .map(|number| {
                let text = format!("00000000-0000-0000-0000-{number:012}");
                TenantId::parse(&text).expect("a UUID")
            })
            .collect();
        let mut weights: Vec<(Action, u64)> = WEIGHTS
            .iter()
            .map(|&(action, weight)| (action, weight * *random.pick(&[1, 2, 2, 2, 4, 8]) / 2))
            .collect();
        let (deletes, resets) = (random.chance(50), random.chance(50));
        let configures = random.chance(60);
        for (action, weight) in &mut weights {
            let off = match action {
                Action::Delete => !deletes,
                Action::Reset => !resets,
                Action::Configure => !configures,
                _ => false,
            };
            if off {
                *weight = 0;
            }
        }
        let mut workload = Workload {
            world: World::new(config, trace),
            weights,
            received: Vec::new(),
            recent: Vec::new(),
            abandon_percent: *random.pick(&[0, 0, 3, 20]),
            tenants,
            queues: {
                let first = random.below(QUEUES.len() as u64 - 2) as usize;
                &QUEUES[first..first + random.between(1, 3) as usize]
            },
            partitions: random.between(1, PARTITIONS.len() as u64) as usize,
            groups: *random.pick(&[1, 1, 2, 3]),
            undelivered_percent: *random.pick(&[0, 10, 40]),
            waiting_percent: *random.pick(&[20, 60, 90]),
            window_percent: *random.pick(&[0, 0, 0, 50, 90]),
            named_percent: 40,
            long_leases: random.chance(50),
            bounded: false,
            shortage: None,
            random,
        };
        match style {
            0 => workload.favor_eviction(),
            1 => workload.favor_wildcard_pops(),
            2 => workload.favor_churn(),
            3 => workload.favor_windows(),
            _ => {}
        }
        workload
    }

    fn scale_weights(&mut self, by: impl Fn(Action) -> (u64, u64)) {
        for (action, weight) in &mut self.weights {
            let (numerator, denominator) = by(*action);
            *weight = *weight * numerator / denominator;
        }
    }

    /// Many producers push to one small queue that spans all cores.
    fn favor_eviction(&mut self) {
        self.bounded = true;
        self.queues = &self.queues[..1];
        self.partitions = PARTITIONS.len();
        self.scale_weights(|action| match action {
            Action::Push => (4, 1),
            Action::Configure => (2, 1),
            Action::Pop => (1, 2),
            _ => (1, 1),
        });
    }

    /// Mostly wildcard long polls on one queue that spans all cores.
    fn favor_wildcard_pops(&mut self) {
        self.named_percent = 5;
        self.waiting_percent = 95;
        self.queues = &self.queues[..1];
        self.partitions = PARTITIONS.len();
        self.groups = self.groups.min(2);
        self.scale_weights(|action| match action {
            Action::Pop => (3, 2),
            Action::Jump => (1, 4),
            _ => (1, 1),
        });
    }

    /// Wildcard long polls with a window buffer.
    fn favor_windows(&mut self) {
        self.favor_wildcard_pops();
        self.window_percent = 100;
        self.long_leases = true;
        self.bounded = true;
        self.groups = 1;
        self.scale_weights(|action| match action {
            Action::Windows => (4, 1),
            Action::Jump | Action::Pause | Action::Stall | Action::Delete => (0, 1),
            _ => (1, 1),
        });
    }

    /// Frequent deletes and resets.
    fn favor_churn(&mut self) {
        self.queues = &self.queues[..1];
        self.scale_weights(|action| match action {
            Action::Delete | Action::Reset => (8, 1),
            Action::Jump => (2, 1),
            _ => (1, 1),
        });
    }

    /// Runs the workload. An error describes the violation and its step.
    pub(crate) fn run(&mut self) -> CheckResult {
        if self.world.trace {
            eprintln!("{:?}", self.world.mesh.config);
        }
        if self.random.chance(60) {
            self.begin()?;
        }
        for step in 0..STEPS {
            self.step().map_err(|err| format!("step {step}: {err}"))?;
            if step % CHECK_EVERY == 0 {
                for core in &self.world.mesh.cores {
                    core.shard().check();
                }
            }
        }
        self.shortage = None;
        self.world.finish().map_err(|err| format!("end: {err}"))?;
        self.world.end((self.tenants[0], self.queues[0]))
    }

    /// Registers all groups, and declares some queues, before the first push.
    fn begin(&mut self) -> CheckResult {
        for tenant in self.tenants.clone() {
            for queue in self.queues {
                if self.bounded || self.random.chance(50) {
                    let core = self.core().expect("no core is stalled yet");
                    self.request(core, Action::Configure, (tenant, queue))?;
                }
                for group in 0..self.groups {
                    let params = PopParams {
                        partition: None,
                        group,
                        batch: 1,
                        wait_ms: None,
                        auto_ack: false,
                    };
                    self.world.run_until_idle()?;
                    self.world.pop(0, (tenant, queue), params)?;
                }
            }
        }
        self.world.run_until_idle()
    }

    fn step(&mut self) -> CheckResult {
        self.settle_in_flight()?;
        if !self.recent.is_empty() && self.random.chance(self.abandon_percent) {
            let request_id = *self.random.pick(&self.recent);
            let action = *self.random.skewed(&[Action::Disconnect, Action::HalfClose]);
            self.close(request_id, action)?;
        }
        let sum = self.weights.iter().map(|(_, weight)| weight).sum();
        let mut drawn = self.random.below(sum);
        let mut chosen = Action::Receive;
        for &(action, weight) in &self.weights {
            if drawn < weight {
                chosen = action;
                break;
            }
            drawn -= weight;
        }
        self.act(chosen)
    }

    /// Delivers most in-flight replies; the rest are requeued or delayed.
    fn settle_in_flight(&mut self) -> CheckResult {
        let mut at = 0;
        while at < self.world.in_flight.len() {
            if self.random.chance(self.undelivered_percent) {
                if self.random.chance(50) && !self.world.mesh.is_stalled(self.core_of(at)) {
                    self.world.requeue(at)?;
                } else {
                    at += 1;
                }
            } else {
                let received = self.world.deliver(at);
                self.received.extend(received);
            }
        }
        let excess = self.received.len().saturating_sub(40);
        self.received.drain(..excess);
        Ok(())
    }

    fn core_of(&self, at: usize) -> usize {
        self.world.in_flight[at].core
    }

    /// Picks a random core, or returns `None` if it is stalled.
    fn core(&mut self) -> Option<usize> {
        let core = self.random.below(self.world.mesh.len() as u64) as usize;
        (!self.world.mesh.is_stalled(core)).then_some(core)
    }

    fn act(&mut self, action: Action) -> CheckResult {
        let tenant = *self.random.skewed(&self.tenants);
        let &queue = self.random.skewed(self.queues);
        let paused = self.world.mesh.registry.paused();
        if matches!(action, Action::Quiesce | Action::Windows) {
            // During a shortage, the commands of these checks would change what they measure.
            self.shortage = None;
        }
        match action {
            Action::Receive => self.receive(),
            Action::Tick => match self.core() {
                Some(core) => self.world.tick(core),
                None => Ok(()),
            },
            Action::Sleep => {
                let ms = *self.random.skewed(&[1, 5, 30, 200]);
                self.sleep(ms)
            }
            Action::Jump => {
                let idle_ms = self.world.mesh.config.idle_ms;
                let ms = *self.random.pick(&[300, 1_000, 4_000, idle_ms + 1]);
                self.sleep(ms)
            }
            Action::Stall => {
                if let Some(core) = self.core() {
                    self.world.cover("stalled core");
                    self.world.mesh.stall(core, 1_000);
                }
                Ok(())
            }
            Action::Quiesce => self.world.check_quiescent(false),
            Action::Windows => self.world.check_windows(),
            Action::Disconnect | Action::HalfClose => self.close_any(action),
            Action::Pause => self.pause(),
            Action::Shortage => {
                if self.shortage.take().is_none() {
                    self.shortage = Some(OverheadShortage::start(&self.world.mesh.registry));
                }
                Ok(())
            }
            _ if paused => {
                if self.random.chance(50) {
                    self.world.mesh.registry.set_paused(self.world.mesh.now, false);
                }
                Ok(())
            }
            _ => match self.core() {
                Some(core) => self.request(core, action, (tenant, queue)),
                None => Ok(()),
            },
        }
    }

    fn request(&mut self, core: usize, action: Action, mut name: Name) -> CheckResult {
        let (kind, command) = match action {
            Action::Push => return self.push(core, name),
            Action::Pop => self.pop(name),
            Action::Ack if self.received.is_empty() => return Ok(()),
            Action::Ack => {
                let first = *self.random.pick(&self.received);
                name = (first.tenant, first.queue);
                self.ack(first)
            }
            Action::Configure => self.configure(name),
            _ => self.admin_command(action, name),
        };
        let request_id = self.world.submit(core, name, kind, command)?;
        self.add_recent(request_id);
        Ok(())
    }

    fn add_recent(&mut self, request_id: RequestId) {
        self.recent.insert(0, request_id);
        self.recent.truncate(RECENT_REQUESTS);
    }

    fn pause(&mut self) -> CheckResult {
        match self.core() {
            Some(core) => self.world.pause(core),
            None => Ok(()),
        }
    }

    /// Delivers a few frames from one random core to another.
    fn receive(&mut self) -> CheckResult {
        let Some(core) = self.core() else {
            return Ok(());
        };
        let from = self.random.below(self.world.mesh.len() as u64) as usize;
        for _ in 0..self.random.between(1, 4) {
            if !self.world.receive(core, from)? {
                break;
            }
        }
        if self.random.chance(30) && self.world.mesh.config.sleeps {
            self.world.mesh.end_iteration(core);
            self.world.mesh.try_sleep(core);
        }
        Ok(())
    }

    /// Advances the clock, either running deadlines on time or leaving them overdue.
    fn sleep(&mut self, ms: u64) -> CheckResult {
        if self.random.chance(40) {
            self.world.mesh.now = self.world.mesh.now.after_ms(ms);
            return Ok(());
        }
        self.world.sleep_ms(ms)
    }

    fn close_any(&mut self, action: Action) -> CheckResult {
        let clients = Vec::from_iter(self.world.open.keys().copied());
        if clients.is_empty() {
            return Ok(());
        }
        let request_id = *self.random.pick(&clients);
        self.close(request_id, action)
    }

    fn close(&mut self, request_id: RequestId, action: Action) -> CheckResult {
        if self.world.mesh.is_stalled(usize::from(request_id.core)) {
            return Ok(());
        }
        match action {
            Action::HalfClose => self.world.half_close(request_id),
            _ => self.world.disconnect(request_id),
        }
    }

    fn partition(&mut self) -> &'static str {
        let name: &&str = self.random.skewed(&PARTITIONS[..self.partitions]);
        name
    }

    fn group(&mut self) -> usize {
        // The last group registers late in the run, if at all.
        if self.world.step() > 400 && self.random.chance(3) {
            return GROUPS.len() - 1;
        }
        self.random.below(self.groups as u64) as usize
    }

    /// Submits a push, or several that a pipeline has joined.
    fn push(&mut self, core: usize, (tenant, queue): Name) -> CheckResult {
        let partition = self.partition();
        let count: usize = *self.random.skewed(&[1, 2, 3, 5, 8]);
        let requests = if self.random.chance(15) { self.random.between(2, 5) } else { 1 };
        let location = PartitionKey { tenant, queue, partition };
        let step = self.world.step() + 1;
        let (mut kinds, mut payloads) = (Vec::new(), Payloads::default());
        for _ in 0..requests {
            let widths = Vec::from_iter((0..count).map(|_| self.random.between(6, 30) as usize));
            let (push, added) = self.world.history.push((location, core), step, &widths);
            kinds.push(Kind::Push(push));
            payloads.append(&mut added.into());
        }
        let command = Command::Push(Push {
            queue: QueueName::new(queue).expect("a name"),
            partition: PartitionName::new(partition).expect("a name"),
            payloads,
            ttls_ms: Vec::new(),
        });
        let request_id = self.world.submit_joined(core, (tenant, queue), &kinds, command)?;
        self.add_recent(request_id);
        Ok(())
    }

    fn pop(&mut self, (_, queue): Name) -> (Kind, Command<'static>) {
        let params = PopParams {
            partition: self.random.chance(self.named_percent).then(|| self.partition()),
            group: self.group(),
            batch: *self.random.skewed(&[1, 2, 4, 10]),
            wait_ms: self
                .random
                .chance(self.waiting_percent)
                .then(|| *self.random.pick(&[0, 30, 500, 4_000, 60_000])),
            auto_ack: self.random.chance(35),
        };
        let command = params.command(queue);
        (Kind::Pop(params), command)
    }

    /// Acknowledges some messages of the same queue and group as `first`.
    fn ack(&mut self, first: Received) -> (Kind, Command<'static>) {
        let same = |msg: &&Received| {
            (msg.tenant, msg.queue, msg.group) == (first.tenant, first.queue, first.group)
        };
        let mut chosen: Vec<Received> = self.received.iter().filter(same).copied().collect();
        chosen.truncate(self.random.between(1, 5) as usize);
        let mut acks = Vec::new();
        for msg in chosen {
            let status =
                if self.random.chance(65) { AckStatus::Completed } else { AckStatus::Retry };
            acks.push(match self.random.below(40) {
                0 => AckTarget::Foreign,
                1 => AckTarget::Malformed,
                _ => AckTarget::Message(msg.message, status),
            });
        }
        let group = if self.random.chance(4) { self.group() } else { first.group };
        let items = acks.iter().map(|target| self.ack_item(*target)).collect();
        let command = Command::Ack(Ack {
            queue: QueueName::new(first.queue).expect("a name"),
            group: GroupName::new(GROUPS[group]).expect("a name"),
            acks: items,
        });
        (Kind::Ack { group, acks }, command)
    }

    fn ack_item(&self, target: AckTarget) -> AckItem<'static> {
        let incarnation = queen_ephemeral::types::Incarnation(self.world.mesh.config.incarnation);
        let (id, status) = match target {
            AckTarget::Malformed => ("e:zz:not:an:id".to_owned(), AckStatus::Completed),
            AckTarget::Foreign => {
                (format!("e:{:x}:Default:1", incarnation.0 ^ 1), AckStatus::Retry)
            }
            AckTarget::Message(message, status) => {
                let partition = self.world.partition_of(message).partition;
                let (_, sequence) = self.world.history.messages[message].id.expect("delivered");
                let id = MessageId { incarnation, partition, sequence };
                (id.to_string(), status)
            }
        };
        AckItem { id: id.into(), status, attempts: None }
    }

    fn configure(&mut self, (tenant, queue): Name) -> (Kind, Command<'static>) {
        let options = self.options();
        let effective = self.world.mesh.registry.config().effective(&options);
        let queue_history = self.world.queue_history(tenant, queue);
        queue_history.length_max = queue_history.length_max.max(effective.max_length);
        queue_history.lease_ms = queue_history.lease_ms.min(effective.lease_ms);
        queue_history.expires |= effective.ttl_ms.is_some();
        queue_history.offers |= effective.ttl_ms.is_some_and(|ms| ms < DEADLINE_RESOLUTION_MS);
        queue_history.evicts |= effective.policy == Policy::DropOldest;
        let command = Command::Configure(Box::new(Configure {
            queue: QueueName::new(queue).expect("a name"),
            options,
            options_as_sent: "{}".into(),
            must_exist: false,
            stored: false,
        }));
        (Kind::Configure(effective), command)
    }

    fn admin_command(&mut self, action: Action, (_, queue): Name) -> (Kind, Command<'static>) {
        let name = QueueName::new(queue).expect("a name");
        let (kind, command) = match action {
            Action::Reset => (Kind::Reset, Command::Reset(name)),
            Action::Delete => (Kind::Delete, Command::Delete(name)),
            Action::DeleteGroup => {
                let group = GroupName::new("unused").expect("a name");
                let command = Command::DeleteGroup { queue: name, group };
                (Kind::DeleteGroup, command)
            }
            Action::Depth => {
                let group = GroupName::new(GROUPS[self.group()]).expect("a name");
                let group = self.random.chance(60).then_some(group);
                (Kind::Depth, Command::Depth { queue: name, group })
            }
            _ => unreachable!("not an admin command"),
        };
        if matches!(action, Action::Delete) {
            let with_pops = self.world.mesh.cores.iter();
            if with_pops.filter(|core| core.parked() > 0).count() > 1 {
                self.world.cover("delete with waiters on several cores");
            }
        }
        (kind, command)
    }

    fn options(&mut self) -> QueueOptions {
        let (long_leases, bounded) = (self.long_leases, self.bounded);
        let random = &mut self.random;
        let window_buffer = if random.chance(self.window_percent) {
            WindowBuffer { ms: *random.pick(&[0, 20, 300]), count: *random.pick(&[0, 2, 3]) }
        } else {
            WindowBuffer::default()
        };
        QueueOptions {
            max_bytes: random.chance(30).then(|| random.between(0, 200)),
            max_length: random
                .chance(if bounded { 100 } else { 50 })
                .then(|| random.between(u64::from(bounded), 12)),
            policy: if random.chance(if bounded { 90 } else { 50 }) {
                Policy::DropOldest
            } else {
                Policy::Reject
            },
            ttl_ms: random.chance(30).then(|| random.below(40) * 50),
            lease_ms: (!long_leases && random.chance(60)).then(|| random.below(900)),
            retry_limit: random.chance(60).then(|| random.below(4)),
            window_buffer,
            group_expires_ms: None,
            queue_expires_ms: None,
        }
    }
}
