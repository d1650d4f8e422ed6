//! Checks the guarantee of topics under random interleavings of several cores: a subscriber receives
//! each partition in order, and a gap wherever it has missed a message.

use std::collections::BTreeMap;

use bytes::Bytes;
use queen_ephemeral::types::{
    Command, Configure, Delivered, Pop, Position, Push, QueueOptions, Reply, Subscriber,
    WindowBuffer,
};
use queen_types::{GroupName, PartitionName, QueueName, RequestId, TenantId};

use super::cores::{Mesh, MeshConfig};
use super::workload::PARTITIONS;
use crate::random::Random;

const SEEDS: u64 = 400;
const ACTIONS: usize = 600;
const NAMES: [&str; 3] = ["ada", "bob", "eve"];
const LEASE_MS: u64 = 2_000;

/// A message is identified by the step at which it was sent.
struct Publish {
    partition: usize,
    accepted_step: Option<u64>,
}

struct Reader {
    position: Position,
    pop: Option<RequestId>,
    started_step: u64,
    subscribed_step: Option<u64>,
    /// The step of each arrival, with its message or `None` for a gap.
    received: Vec<(u64, Option<u64>)>,
}

struct Run {
    random: Random,
    mesh: Mesh,
    step: u64,
    publishes: BTreeMap<u64, Publish>,
    readers: [Reader; NAMES.len()],
    drops_replies: bool,
    /// The messages that were missed, and covered by a gap.
    missed: usize,
}

fn topic() -> QueueName<'static> {
    QueueName::new("topic").expect("a name")
}

fn pop(group: &'static str, batch: u32, subscriber: Option<Subscriber>) -> Command<'static> {
    Command::Pop(Pop {
        queue: topic(),
        partition: None,
        group: GroupName::new(group).expect("a name"),
        batch,
        wait_ms: (batch > 0 && subscriber.is_some()).then_some(60_000),
        since: None,
        auto_ack: true,
        subscriber,
    })
}

impl Reader {
    fn new(started_step: u64) -> Reader {
        let position = Position::opening();
        Reader { position, pop: None, started_step, subscribed_step: None, received: Vec::new() }
    }

    /// Returns the number of missed messages. Those at the end count only if `has_caught_up`.
    fn audit(&self, publishes: &BTreeMap<u64, Publish>, has_caught_up: bool) -> usize {
        let mut missed = 0;
        for partition in 0..PARTITIONS.len() {
            let mut previous = 0;
            let mut gap_step = 0;
            let end = has_caught_up.then_some((u64::MAX, Some(u64::MAX)));
            for (step, message) in self.received.iter().copied().chain(end) {
                let Some(message) = message else {
                    gap_step = step;
                    continue;
                };
                if let Some(publish) = publishes.get(&message) {
                    if publish.partition != partition {
                        continue;
                    }
                    assert!(publish.accepted_step.is_none_or(|step| step >= self.started_step));
                }
                assert!(message > previous, "{message} follows {previous}");
                for (&sent, publish) in publishes.range(previous + 1..message) {
                    if publish.partition == partition
                        && publish.accepted_step.is_some()
                        && self.subscribed_step.is_some_and(|step| step < sent)
                    {
                        assert!(gap_step >= sent, "{sent} was lost without a gap");
                        missed += 1;
                    }
                }
                previous = message;
                gap_step = 0;
            }
        }
        missed
    }
}

impl Run {
    fn new(seed: u64) -> Run {
        let mut random = Random::new(seed);
        let config = MeshConfig {
            cores: *random.pick(&[1, 2, 4]),
            queue_length: *random.pick(&[4, 30, 1_000]),
            lease_ms: LEASE_MS,
            linger_ms: *random.pick(&[0, 1_000]),
            idle_ms: *random.pick(&[0, 300]),
            sleeps: false,
            ..super::hops::config()
        };
        Run {
            random,
            mesh: Mesh::new(config),
            step: 1,
            publishes: BTreeMap::new(),
            readers: NAMES.map(|_| Reader::new(0)),
            drops_replies: true,
            missed: 0,
        }
    }

    fn submit(&mut self, core: usize, reader: Option<usize>, command: Command<'static>) {
        let request_id = RequestId { core: core as u16, request: self.step, ..RequestId::NONE };
        if let Some(reader) = reader {
            self.readers[reader].pop = Some(request_id);
        }
        let now = self.mesh.now;
        let outcome = self.mesh.cores[core].command(now, request_id, TenantId::DEFAULT, command);
        if let Some(reply) = outcome.reply() {
            self.on_reply(request_id, reply);
        }
        self.finish_iteration(core);
    }

    fn finish_iteration(&mut self, core: usize) {
        while let Some(completion) = self.mesh.cores[core].next_completion() {
            self.on_reply(
                completion.request_id,
                completion.response.into_reply().expect("a reply"),
            );
        }
        self.mesh.end_iteration(core);
        self.step += 1;
    }

    fn on_reply(&mut self, request_id: RequestId, reply: Reply) {
        if let Reply::Pushed(_) = reply {
            let publish = self.publishes.get_mut(&request_id.request).expect("a publish");
            publish.accepted_step = Some(self.step);
        }
        let Some(reader) = self.readers.iter_mut().find(|known| known.pop == Some(request_id))
        else {
            return;
        };
        reader.pop = None;
        let Reply::Popped(popped) = reply else {
            return;
        };
        if self.drops_replies && self.random.chance(3) {
            return self.mesh.cores[usize::from(request_id.core)].requeue(self.mesh.now, popped);
        }
        reader.position = popped.position.expect("a position");
        reader.subscribed_step.get_or_insert(self.step);
        reader.received.extend(popped.has_gap().then_some((self.step, None)));
        for message in Delivered::without_gap(&popped.messages) {
            let sent = str::from_utf8(&message.payload).expect("text").parse().expect("a number");
            reader.received.push((self.step, Some(sent)));
        }
    }

    fn publish(&mut self) {
        let partition = self.random.below(PARTITIONS.len() as u64) as usize;
        self.publishes.insert(self.step, Publish { partition, accepted_step: None });
        let push = Push {
            queue: topic(),
            partition: PartitionName::new(PARTITIONS[partition]).expect("a name"),
            payloads: vec![Bytes::from(self.step.to_string())],
            ttls_ms: vec![*self.random.pick(&[None, None, None, None, Some(0), Some(100)])],
            is_publish: self.random.chance(90),
            publisher: None,
        };
        // One core per partition, so that its messages are stored in the order of their steps.
        self.submit(partition % self.mesh.len(), None, Command::Push(push));
    }

    fn poll(&mut self, reader: usize, batch: u32) {
        if self.readers[reader].pop.is_none() {
            let position = self.readers[reader].position;
            let subscriber = Subscriber { position };
            let command = pop(NAMES[reader], batch, Some(subscriber));
            self.submit(reader % self.mesh.len(), Some(reader), command);
        }
    }

    fn disturb(&mut self, reader: usize) {
        let command = match self.random.below(7) {
            0 => Command::Reset(topic()),
            1 => Command::Delete(topic()),
            2 => pop("workers", 3, None),
            3 => {
                let name = *self.random.pick(&[NAMES[reader], "workers"]);
                Command::DeleteGroup {
                    queue: topic(),
                    group: GroupName::new(name).expect("a name"),
                }
            }
            4 => {
                let window_buffer = WindowBuffer { ms: *self.random.pick(&[0, 50]), count: 0 };
                let options = QueueOptions { window_buffer, ..QueueOptions::default() };
                let options_as_sent = "{}".into();
                Command::Configure(Configure {
                    queue: topic(),
                    options,
                    options_as_sent,
                    stored: false,
                })
            }
            5 => return self.sleep_ms(400),
            _ => {
                let replaced = std::mem::replace(&mut self.readers[reader], Reader::new(self.step));
                self.missed += replaced.audit(&self.publishes, false);
                return self.poll(reader, 1);
            }
        };
        self.submit(0, None, command);
    }

    fn receive(&mut self, core: usize, from: usize) {
        if let Some(frame) = self.mesh.take_frame(core, from) {
            self.mesh.cores[core].receive(self.mesh.now, from as u16, frame);
        }
        self.finish_iteration(core);
    }

    fn sleep_ms(&mut self, ms: u64) {
        self.mesh.now = self.mesh.now.after_ms(ms);
        for core in 0..self.mesh.len() {
            self.mesh.cores[core].tick(self.mesh.now);
            self.finish_iteration(core);
        }
    }

    fn act(&mut self) {
        let reader = self.random.below(NAMES.len() as u64) as usize;
        let cores = self.mesh.len() as u64;
        match self.random.below(100) {
            0..2 => self.disturb(reader),
            2..8 => self.sleep_ms(20),
            8..33 => self.publish(),
            // The client gives up a pop that the broker still runs, and repeats it.
            33..35 if self.readers[reader].subscribed_step.is_some() => {
                self.readers[reader].pop = None;
                self.poll(reader, 2);
            }
            35..55 => {
                let batch = *self.random.pick(&[0, 1, 1, 2, 100]);
                self.poll(reader, batch);
            }
            _ => {
                for _ in 0..cores * cores {
                    let core = self.random.below(cores) as usize;
                    let from = self.random.below(cores) as usize;
                    self.receive(core, from);
                }
            }
        }
    }

    fn run_until_idle(&mut self) {
        let cores = self.mesh.len();
        while self.mesh.frames_in_flight() > 0 {
            (0..cores * cores).for_each(|pair| self.receive(pair / cores, pair % cores));
        }
    }

    /// Lets the subscribers catch up. No pop times out, so a missing wake-up fails the audit.
    fn finish(&mut self) {
        self.drops_replies = false;
        let mut quiet_rounds = 0;
        while quiet_rounds < 8 {
            (0..NAMES.len()).for_each(|reader| self.poll(reader, 100));
            self.sleep_ms(60);
            self.run_until_idle();
            let is_quiet = self.readers.iter().all(|reader| reader.pop.is_some());
            quiet_rounds = if is_quiet { quiet_rounds + 1 } else { 0 };
        }
        self.mesh.cores.iter().for_each(|core| core.shard().check());
        for reader in &self.readers {
            self.missed += reader.audit(&self.publishes, true);
        }
    }
}

#[test]
fn subscribers_miss_no_message_without_a_gap() {
    let mut missed = 0;
    let mut received = 0;
    for seed in 0..SEEDS {
        eprintln!("seed {seed}");
        let mut run = Run::new(seed);
        (0..ACTIONS).for_each(|_| run.act());
        run.finish();
        missed += run.missed;
        let arrivals = run.readers.iter().flat_map(|reader| &reader.received);
        received += arrivals.filter(|(_, message)| message.is_some()).count();
    }
    assert!(missed > 1_000 && received > 1_000, "{missed} missed, {received} received");
}
