//! Runs textual steps against one queue on a mesh of cores. `cases.txt` describes the steps.

use std::collections::{HashMap, VecDeque};

use bytes::Bytes;
use queen_ephemeral::api::read_declaration;
use queen_ephemeral::types::{
    Ack, AckItem, AckStatus, Command, Depth, MessageId, Pop, Push, Reply,
};
use queen_types::{GroupName, MonoTime, PartitionName, QueueName, RequestError, RequestId};

use crate::mesh::cores::{Mesh, MeshConfig};
use crate::mesh::hops::{TENANT, config};
use crate::requests::{into_reply, next_reply};

pub(super) const QUEUE: &str = "q0";
const START_MS: u64 = 1_000;

pub(super) struct Script {
    pub(super) mesh: Mesh,
    pub(super) partition: &'static str,
    /// Whether pops omit the partition.
    pub(super) wildcard: bool,
    /// Whether each command runs until no frames are in flight.
    pub(super) settles: bool,
    /// The most messages that one event has expired.
    pub(super) largest_step: u64,
    /// Replies that no step has returned yet.
    pub(super) replies: VecDeque<(RequestId, Reply)>,
    pub(super) unanswered: usize,
    requests: u64,
    /// Message ids by payload.
    ids: HashMap<Bytes, String>,
    expires_at: MonoTime,
}

impl Script {
    pub(super) fn new(cores: u16, partition: &'static str, wildcard: bool) -> Script {
        let config = MeshConfig { cores, lease_ms: 1_000, idle_ms: 300_000, ..config() };
        let mut mesh = Mesh::with_registry(config, |it| it.with_abandoned_after(config.idle_ms));
        mesh.now = MonoTime::ZERO.after_ms(START_MS);
        // A core's first tick is due at once.
        mesh.cores.iter_mut().for_each(|core| core.tick(mesh.now));
        Script {
            mesh,
            partition,
            wildcard,
            settles: true,
            largest_step: 0,
            replies: VecDeque::new(),
            unanswered: 0,
            requests: 0,
            ids: HashMap::new(),
            expires_at: MonoTime::NEVER,
        }
    }

    /// Runs steps separated by `;`, and compares each result with the text after its `=>`.
    pub(super) fn run(&mut self, steps: &str) -> Result<(), String> {
        for (index, step) in steps.split(';').enumerate() {
            let (command, expected) = step.split_once("=>").unwrap_or((step, ""));
            let actual = self.step(command.trim());
            crate::ensure!(actual == expected.trim(), "step {index} ({step}) returned {actual:?}");
        }
        Ok(())
    }

    pub(super) fn check(&self) {
        self.mesh.cores.iter().for_each(|core| core.shard().check());
    }

    pub(super) fn step(&mut self, step: &str) -> String {
        let words: Vec<&str> = step.split_whitespace().collect();
        let number = |at: usize| words.get(at).map(|word| word.parse::<u64>().unwrap());
        let group = || GroupName::new(words[1]).unwrap();
        let queue = QueueName::new(QUEUE).unwrap();
        let command = match words[0] {
            "configure" => Command::Configure(Box::new(read_declaration(QUEUE, words[1]).unwrap())),
            "push" => {
                let messages =
                    words[1..].iter().map(|word| word.split_once(':').unwrap_or((word, "")));
                return self.push(
                    messages.map(|(name, ttl)| (Bytes::from(name.to_owned()), ttl.parse().ok())),
                );
            }
            "pop" | "lease" => Command::Pop(Pop {
                queue,
                partition: (!self.wildcard).then(|| PartitionName::new(self.partition).unwrap()),
                group: group(),
                batch: 3,
                wait_ms: number(2),
                since: None,
                gaps: false,
                transient: false,
                auto_ack: words[0] == "pop",
            }),
            "ack" | "nack" => {
                let item = AckItem {
                    id: self.ids.get(words[2].as_bytes()).cloned().unwrap_or_default().into(),
                    status: if words[0] == "ack" { AckStatus::Completed } else { AckStatus::Retry },
                    attempts: number(3).map(|attempts| attempts as u32),
                };
                Command::Ack(Ack { queue, group: group(), acks: vec![item] })
            }
            "delete" => Command::DeleteGroup { queue, group: group() },
            "reset" => Command::Reset(queue),
            "sleep" => {
                self.sleep(number(1).unwrap());
                return String::new();
            }
            "jump" => {
                self.mesh.now = self.mesh.now.after_ms(number(1).unwrap());
                return String::new();
            }
            "partition" => {
                self.partition = "Default";
                return String::new();
            }
            _ => return self.observe(&words),
        };
        let reply = self.call(command);
        self.describe(reply)
    }

    fn observe(&mut self, words: &[&str]) -> String {
        let shared = self.mesh.registry.peek(TENANT, QUEUE);
        match words[0] {
            "pause" | "resume" => {
                self.mesh.registry.set_paused(self.mesh.now, words[0] == "pause");
                String::new()
            }
            "woken" => {
                let reply = self.replies.pop_front();
                self.describe(reply.map(|(_, reply)| reply))
            }
            "deadline" if self.expires_at == MonoTime::NEVER => "never".to_owned(),
            "deadline" => (self.expires_at.as_us() / 1_000 - START_MS).to_string(),
            "stored" => shared.unwrap().length().to_string(),
            "dropped" => shared.unwrap().drops().ttl.to_string(),
            "bytes" => self.mesh.registry.broker().used().to_string(),
            "queue" => self.depth().map_or("gone".to_owned(), |depth| format!("{:?}", depth.tier)),
            "groups" => {
                let groups = self.depth().unwrap().groups.into_iter();
                Vec::from_iter(groups.map(|row| format!("{}:{}", row.group, row.skipped))).join(" ")
            }
            other => panic!("unknown step {other}"),
        }
    }

    fn depth(&mut self) -> Option<Box<Depth>> {
        match self.call(Command::Depth { queue: QueueName::new(QUEUE).unwrap(), group: None })? {
            Reply::Depth(depth) => Some(depth),
            _ => None,
        }
    }

    pub(super) fn push(&mut self, messages: impl Iterator<Item = (Bytes, Option<u64>)>) -> String {
        let (payloads, ttls_ms): (Vec<_>, _) = messages.unzip();
        let (queue, partition) =
            (QueueName::new(QUEUE).unwrap(), PartitionName::new(self.partition).unwrap());
        let push = Push { queue, partition, payloads: payloads.into(), ttls_ms };
        let reply = self.call(Command::Push(push));
        self.describe(reply)
    }

    fn describe(&mut self, reply: Option<Reply>) -> String {
        match reply {
            None => "parked".to_owned(),
            Some(Reply::Pushed(pushed)) if pushed.expired > 0 => {
                format!("expired {}", pushed.expired)
            }
            Some(Reply::Pushed(pushed)) => {
                self.expires_at = pushed.expires_at;
                String::new()
            }
            Some(Reply::Popped(popped)) => {
                let mut names = Vec::new();
                for message in popped.messages.iter() {
                    let id = MessageId {
                        incarnation: popped.incarnation,
                        partition: &message.partition,
                        sequence: message.sequence,
                    };
                    self.ids.insert(message.payload.clone(), id.to_string());
                    self.expires_at = message.expires_at;
                    names.push(str::from_utf8(&message.payload).unwrap().to_owned());
                }
                names.join(" ")
            }
            Some(Reply::Acked(outcomes)) => format!("{:?}", outcomes[0]),
            Some(Reply::GroupDeleted { deleted }) => deleted.to_string(),
            Some(Reply::Reset { dropped }) => dropped.to_string(),
            Some(Reply::Rejected(RequestError::QueueFull { .. })) => "full".to_owned(),
            Some(Reply::Rejected(err)) => err.to_string(),
            Some(_) => String::new(),
        }
    }

    /// Submits a command on each core in turn.
    fn call(&mut self, command: Command<'_>) -> Option<Reply> {
        self.requests += 1;
        self.unanswered += 1;
        let core = self.requests as usize % self.mesh.len();
        let request_id = RequestId {
            core: core as u16,
            connection: 0,
            request: self.requests,
            followers: 0,
            generation: 0,
        };
        let reply = self.event(core, |mesh| {
            mesh.cores[core].command(mesh.now, request_id, TENANT, command).ready().map(into_reply)
        });
        self.unanswered -= usize::from(reply.is_some());
        if self.settles {
            self.settle();
        }
        let deferred = self.replies.iter().position(|(id, _)| *id == request_id);
        reply.or_else(|| Some(self.replies.remove(deferred?)?.1))
    }

    pub(super) fn event<T>(&mut self, core: usize, run: impl FnOnce(&mut Mesh) -> T) -> T {
        let before = self.mesh.cores[core].statistics().dropped.ttl;
        let result = run(&mut self.mesh);
        let core = &mut self.mesh.cores[core];
        core.flush();
        self.largest_step = self.largest_step.max(core.statistics().dropped.ttl - before);
        while let Some(deferred) = next_reply(core) {
            self.unanswered -= 1;
            self.replies.push_back((deferred.request_id, deferred.reply));
        }
        result
    }

    fn settle(&mut self) {
        while self.mesh.frames_in_flight() > 0 {
            for core in 0..self.mesh.len() {
                self.event(core, |mesh| mesh.cores[core].receive_next(mesh.now));
            }
        }
    }

    /// Returns the number of ticks.
    pub(super) fn sleep(&mut self, ms: u64) -> usize {
        let (until, mut ticks) = (self.mesh.now.after_ms(ms), 0);
        self.settle();
        while let Some((core, at)) = self.mesh.next_due(until) {
            self.mesh.now = self.mesh.now.max(at);
            self.event(core, |mesh| mesh.cores[core].tick(mesh.now));
            self.settle();
            ticks += 1;
            assert!(ticks < 100_000, "deadline livelock");
        }
        self.mesh.now = until;
        ticks
    }
}
