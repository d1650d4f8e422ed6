//! Groups that pause, leave, change rooms and return at random. On every seed, [`Oracle`] asserts:
//!
//! - With `autoAck`, a message is delivered at most once.
//! - A message is lost only as the queue's options say, or to make room where the rules allow it.
//! - Every loss shows in `skipped`, and as a gap.
//!
//! `QUEEN_SIM_PROMISES_SEEDS` sets the number of seeds, and `QUEEN_SIM_PROMISES_SEED` traces one.

mod oracle;

use std::collections::BTreeMap;

use bytes::Bytes;
use queen_ephemeral::registry::GroupScope;
use queen_ephemeral::types::{
    Ack, AckItem, AckStatus, Command, MessageId, Payloads, Pop, Popped, Push, Reply,
};
use queen_types::{GroupName, PartitionName, QUEUE_MODE_GROUP, RequestError, RequestId};

use self::oracle::{Mode, Name, Options, Oracle, Room, Shortage};
use super::Coverage;
use super::broker::{Broker, IDLE_MS, delete_group, large, name, pop};
use super::cores::MeshConfig;
use super::hops::{TENANT, config};
use crate::random::Random;
use crate::{FAILURES_MAX, default_seeds, env_number};

const SEEDS: u64 = 400;
const STEPS: usize = 300;
const ROOMS: [Room; 4] = ["a", "Default", "b", "c"];
const GROUPS: [Name; 6] = [QUEUE_MODE_GROUP, "g1", "g2", "g3", "g4", "g5"];

/// All payloads have this size, so that limits in bytes are limits in messages.
const PAYLOAD_BYTES: u64 = 100;
const QUEUE_MESSAGES: u64 = 12;

const REQUIRED_COVERAGE: [&str; 17] = [
    "expiry",
    "eviction",
    "skip for the queue",
    "skip for the broker",
    "skip for overhead",
    "unattended message",
    "cursor expired",
    "cursor deleted for overhead",
    "partition collected",
    "partition collected early",
    "queue deleted for memory",
    "full queue",
    "full broker",
    "lingering message",
    "parked pop",
    "required gap",
    "undelivered response",
];

#[derive(Clone, Copy, Debug)]
struct Client {
    mode: Mode,
    room: Option<Room>,
    is_away: bool,
    /// Its unanswered pop.
    request: Option<RequestId>,
}

struct Run {
    random: Random,
    broker: Broker,
    oracle: Oracle,
    clients: BTreeMap<Name, Client>,
    rooms: &'static [Room],
    /// The percentage of messages that have their own TTL.
    ttl_percent: u64,
    pushed: u64,
    traces: bool,
}

impl Run {
    fn new(seed: u64, traces: bool) -> Run {
        let mut random = Random::new(seed);
        let mut options = Options { is_declared: random.chance(55), ..Options::default() };
        if options.is_declared {
            options.drops_oldest = random.chance(40);
            options.ttl_ms = *random.pick(&[None, None, Some(100_000), Some(450_000)]);
            options.group_expires_ms = *random.skewed(&[None, Some(700_000), Some(150_000)]);
        }
        // When cursors expire together, only a freed payload shows that a message has left the queue.
        let lingers = options.group_expires_ms.is_none() && random.chance(70);
        let config = MeshConfig {
            cores: random.between(1, 4) as u16,
            idle_ms: IDLE_MS,
            broker_bytes: *random.pick(&[16, 10_000]) * PAYLOAD_BYTES,
            queue_bytes: QUEUE_MESSAGES * PAYLOAD_BYTES,
            retry_limit: 1_000,
            linger_ms: if lingers { 60_000 } else { 0 },
            ..config()
        };
        let mut broker = Broker::with_config(config, false);
        broker.configure("other", "{}");
        if options.is_declared {
            let policy = if options.drops_oldest { "dropOldest" } else { "reject" };
            let mut text = format!(r#"{{"policy":"{policy}""#);
            text.extend(options.ttl_ms.map(|ms| format!(r#","ttlMs":{ms}"#)));
            text.extend(options.group_expires_ms.map(|ms| format!(r#","groupExpiresMs":{ms}"#)));
            broker.configure("q", &(text + "}"));
        }
        let rooms = &ROOMS[..random.between(1, 4) as usize];
        let modes = [Mode::AutoAck, *random.pick(&[Mode::AutoAck, Mode::Ack]), Mode::Transient];
        let mut clients = BTreeMap::new();
        for &group in &GROUPS[..random.between(2, 6) as usize] {
            let room = random.chance(75).then(|| *random.pick(rooms));
            let mode = *random.skewed(&modes);
            clients.insert(group, Client { mode, room, is_away: false, request: None });
        }
        let ttl_percent = *random.pick(&[0, 30]);
        let oracle = Oracle { options, now: broker.mesh.now, ..Oracle::default() };
        Run { random, broker, oracle, clients, rooms, ttl_percent, pushed: 0, traces }
    }

    fn trace(&self, text: std::fmt::Arguments<'_>) {
        if self.traces {
            eprintln!("{:>9} ms  {text}", self.broker.mesh.now.as_us() / 1_000);
        }
    }

    fn run(mut self) -> Coverage {
        self.trace(format_args!("{:?} {:?}", self.oracle.options, self.broker.mesh.config));
        for _ in 0..STEPS {
            self.step();
            self.broker.check();
            let ms = *self.random.pick(&[1, 1, 1, 1, 1, 700, 19_000, 67_000]);
            self.sleep(ms);
        }
        self.check_depth();
        self.oracle.coverage
    }

    fn step(&mut self) {
        let group = *self.random.pick(&GROUPS[..self.clients.len()]);
        let client = self.clients.get_mut(group).unwrap();
        let is_idle = client.request.is_none();
        match self.random.below(200) {
            0..60 => self.push(),
            60..160 if is_idle && !client.is_away => self.pop(group),
            160..174 => client.is_away = !client.is_away,
            174..184 if is_idle => {
                client.room = self.random.chance(85).then(|| *self.random.pick(self.rooms));
            }
            184..190 => self.push_elsewhere(),
            190..194 => self.check_depth(),
            194 => {
                self.sleep(IDLE_MS + 1_000);
                self.push_elsewhere();
            }
            195 => {
                self.delete_group(group);
                self.observe();
            }
            196 if self.random.chance(30) => {
                self.trace(format_args!("reset"));
                self.call(Command::Reset(name("q"))).unwrap();
                self.oracle.reset();
                self.observe();
            }
            197 if self.random.chance(50) => {
                self.trace(format_args!("overhead is short"));
                self.oracle.shortage.overhead = true;
                self.broker.run_short_of_overhead();
                self.observe();
            }
            _ => {}
        }
    }

    fn call(&mut self, command: Command<'_>) -> Result<Reply, RequestError> {
        let id = self.broker.submit(command);
        self.broker.wait(id)
    }

    /// Lets time pass, and observes the broker after each deadline.
    fn sleep(&mut self, ms: u64) {
        let until = self.broker.mesh.now.after_ms(ms);
        while self.broker.mesh.now < until {
            let next = self.broker.mesh.next_due(until).map_or(until, |(_, at)| at);
            let us = next.as_us().saturating_sub(self.broker.mesh.now.as_us());
            self.broker.sleep(us.div_ceil(1_000));
            self.observe();
        }
    }

    fn exceeds_broker(&self, messages: u64) -> bool {
        let stored = self.oracle.messages.len() as u64 + self.broker.length("other").unwrap();
        (stored + messages) * PAYLOAD_BYTES > self.broker.mesh.config.broker_bytes
    }

    fn push(&mut self) {
        let room = *self.random.pick(self.rooms);
        let count = *self.random.skewed(&[1, 2, 4]);
        let numbers = self.pushed..self.pushed + count;
        self.pushed += count;
        let payload = |number| Bytes::from(format!("{number:<0$}", PAYLOAD_BYTES as usize));
        let payloads = Vec::from_iter(numbers.clone().map(payload));
        let ttls_ms = Vec::from_iter(numbers.clone().map(|_| {
            self.random.chance(self.ttl_percent).then(|| *self.random.pick(&[0, 30_000, 400_000]))
        }));
        let stored = ttls_ms.iter().filter(|&&it| it != Some(0)).count() as u64;
        self.oracle.shortage.queue = self.oracle.unexpired() + stored > QUEUE_MESSAGES;
        self.oracle.shortage.broker = self.exceeds_broker(stored);
        self.oracle.last_use = self.oracle.now;
        // The oracle watches the references to each payload, so none may be copied into a chunk.
        let mut unpacked = Payloads::default();
        payloads.iter().for_each(|payload| unpacked.append(&mut vec![payload.clone()].into()));
        let result = self.call(Command::Push(Push {
            queue: name("q"),
            partition: PartitionName::new(room).unwrap(),
            payloads: unpacked,
            ttls_ms: ttls_ms.clone(),
        }));
        self.trace(format_args!(
            "push {numbers:?} to {room}, TTLs {ttls_ms:?}: {}",
            result.is_ok()
        ));
        if result.is_ok() {
            self.oracle.now = self.broker.mesh.now;
            // A partition may have been collected while the push waited.
            self.observe_removals();
            for ((number, payload), ttl_ms) in numbers.zip(payloads).zip(ttls_ms) {
                self.oracle.push(number, room, payload, ttl_ms);
            }
        }
        self.observe();
        match result {
            Ok(_) => {}
            Err(RequestError::QueueFull { .. }) => self.oracle.check_rejection(true),
            Err(RequestError::Unavailable { .. }) => self.oracle.check_rejection(false),
            Err(err) => panic!("{err}"),
        }
    }

    /// Changes how much of the broker's memory another queue takes.
    fn push_elsewhere(&mut self) {
        self.call(Command::Reset(name("other"))).unwrap();
        let count = *self.random.pick(&[1, 8, QUEUE_MESSAGES]);
        self.oracle.shortage.broker = self.exceeds_broker(count);
        let payloads = (0..count).flat_map(|_| large(PAYLOAD_BYTES as usize)).collect();
        let result = self.broker.push("other", "a", payloads);
        self.trace(format_args!("push {count} elsewhere: {}", result.is_ok()));
        self.observe();
        if result.is_err() {
            self.oracle.check_rejection(false);
        }
    }

    fn pop(&mut self, group: Name) {
        let Client { mode, room, .. } = self.clients[group];
        let pop = Pop {
            batch: *self.random.pick(&[1, 3, 100, 100]),
            wait_ms: *self.random.skewed(&[None, Some(20_000), Some(350_000)]),
            auto_ack: mode != Mode::Ack,
            transient: mode == Mode::Transient,
            gaps: true,
            ..pop("q", room, group)
        };
        self.trace(format_args!("{group} pops {room:?}, {mode:?}, waits {:?}", pop.wait_ms));
        self.oracle.pop(group, mode, room);
        // A requeue would add a lingering message to the queue.
        if self.broker.mesh.config.linger_ms == 0 && self.random.chance(10) {
            let Ok(Reply::Popped(popped)) = self.call(Command::Pop(Pop { wait_ms: None, ..pop }))
            else {
                panic!("the pop failed");
            };
            self.trace(format_args!("the response is not delivered"));
            self.oracle.cover("undelivered response");
            self.broker.mesh.cores[0].requeue(self.broker.mesh.now, popped);
        } else {
            self.clients.get_mut(group).unwrap().request =
                Some(self.broker.submit(Command::Pop(pop)));
        }
        self.broker.sleep(0);
        self.observe();
    }

    /// Passes the messages of a response to the oracle, and acks or nacks them.
    fn receive(&mut self, group: Name, popped: Popped) {
        for message in popped.messages.iter() {
            let number = str::from_utf8(&message.payload).unwrap().trim().parse().unwrap();
            let room = ROOMS.into_iter().find(|it| **it == *message.partition).unwrap();
            let is_live = self.oracle.messages.contains_key(&number);
            let is_consumed = popped.auto_ack || !is_live || self.random.chance(85);
            self.trace(format_args!("{group} gets {number}, consumes it: {is_consumed}"));
            self.oracle.receive(group, room, number, is_consumed);
            if !popped.auto_ack {
                let (incarnation, sequence) = (popped.incarnation, message.sequence);
                let id = MessageId { incarnation, partition: room, sequence }.to_string().into();
                let status = if is_consumed { AckStatus::Completed } else { AckStatus::Retry };
                let acks = vec![AckItem { id, status, attempts: None }];
                let group = GroupName::new(group).unwrap();
                self.call(Command::Ack(Ack { queue: name("q"), group, acks })).unwrap();
                self.oracle.has_acks = true;
            }
        }
    }

    fn delete_group(&mut self, group: Name) {
        self.trace(format_args!("delete {group}"));
        self.call(delete_group(group)).unwrap();
        self.clients.get_mut(group).unwrap().request = None;
        self.oracle.delete_group(group);
    }

    fn check_depth(&mut self) {
        self.trace(format_args!("depth"));
        if let Ok(Reply::Depth(depth)) = self.call(Command::Depth { queue: name("q"), group: None })
        {
            self.observe();
            self.oracle.check_depth(&depth);
        }
    }

    /// Has the oracle judge all that has happened since the last call.
    fn observe(&mut self) {
        self.oracle.now = self.broker.mesh.now;
        let mut gaps = Vec::new();
        for group in &GROUPS[..self.clients.len()] {
            let Client { mode, room, request: Some(id), .. } = self.clients[group] else {
                continue;
            };
            self.oracle.pop(group, mode, room);
            let popped = match self.broker.reply(id) {
                Some(Reply::Popped(popped)) => popped,
                Some(other) => panic!("{other:?}"),
                None => continue,
            };
            self.clients.get_mut(group).unwrap().request = None;
            self.trace(format_args!("{group} has a gap: {}", popped.gap));
            if self.oracle.groups[group].needs_gap(room) {
                assert!(popped.gap, "{group} got no gap");
                self.oracle.cover("required gap");
            }
            if popped.is_empty() {
                self.oracle.check_drained(group, room);
            }
            gaps.push((group, room, popped.gap));
            self.receive(group, popped);
        }
        self.observe_removals();
        self.oracle.check_stored(self.broker.length("q").unwrap_or(0));
        for (group, room, gap) in gaps {
            if self.oracle.groups.contains_key(group) {
                self.oracle.check_gap(group, room, gap);
            }
        }
        for (group, client) in self.clients.iter().filter(|(_, it)| it.request.is_some()) {
            assert!(
                !self.oracle.groups[group].needs_gap(client.room),
                "{group} waits despite a gap"
            );
            self.oracle.check_drained(group, client.room);
            self.oracle.cover("parked pop");
        }
        self.oracle.shortage = Shortage::default();
    }

    fn observe_removals(&mut self) {
        let Some(queue) = self.broker.mesh.registry.peek(TENANT, "q") else {
            if !self.oracle.messages.is_empty() || !self.oracle.groups.is_empty() {
                self.oracle.remove_queue();
            }
            self.oracle.has_acks = false;
            return;
        };
        let groups = queue.groups_since(0);
        let holds = |name: Name| {
            let group =
                groups.iter().find(|it| **it.name() == *name && it.scope() != GroupScope::Deleted);
            group.map_or((false, 0), |it| {
                (it.scope() == GroupScope::All, it.named_partitions() as usize)
            })
        };
        let names = self.oracle.groups.keys().copied();
        let shrunk = Vec::from_iter(names.filter(|name| holds(name) != self.oracle.holds(name)));
        self.oracle.record_losses(&shrunk);
        for group in shrunk {
            self.trace(format_args!("{group} now holds {:?}", holds(group)));
            if !self.oracle.shrink(group, holds(group)) {
                self.delete_group(group);
            }
        }
    }
}

#[test]
fn promises_hold_while_groups_come_and_go() {
    if let Some(seed) = env_number("QUEEN_SIM_PROMISES_SEED") {
        Run::new(seed, true).run();
        return;
    }
    let seeds = env_number("QUEEN_SIM_PROMISES_SEEDS").unwrap_or(default_seeds(SEEDS));
    let (mut sums, mut failed) = (Coverage::new(), Vec::new());
    for seed in 0..seeds {
        match std::panic::catch_unwind(|| Run::new(seed, false).run()) {
            Ok(coverage) => {
                coverage
                    .into_iter()
                    .for_each(|(label, times)| *sums.entry(label).or_default() += times);
            }
            Err(_) => failed.push(seed),
        }
        if failed.len() as u64 == FAILURES_MAX {
            break;
        }
    }
    assert!(failed.is_empty(), "replay with QUEEN_SIM_PROMISES_SEED: {failed:?}");
    for label in REQUIRED_COVERAGE {
        let times = sums.get(label).copied().unwrap_or(0);
        eprintln!("{times:>12}  {label}");
        assert!(times > 0 || seeds < default_seeds(SEEDS), "no run reached: {label}");
    }
}
