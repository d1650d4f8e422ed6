//! A broker that runs one command at a time, for scenarios that span minutes or hours.

use std::collections::BTreeMap;

use bytes::Bytes;
use queen_ephemeral::api::read_declaration;
use queen_ephemeral::registry::Removal;
use queen_ephemeral::types::{
    Ack, AckItem, AckOutcome, AckStatus, Command, MessageId, Pop, Popped, Push, Reply,
};
use queen_types::{GroupName, PartitionName, QueueName, RequestError, RequestId, TenantId};

use super::cores::{Mesh, MeshConfig};
use super::hops::{TENANT, config};
use crate::requests::{into_reply, next_reply};

pub(super) const IDLE_MS: u64 = 300_000;

/// A broker with 8 MiB, whose commands arrive on each shard in turn.
pub(super) struct Broker {
    pub(super) mesh: Mesh,
    pub(super) tenant: TenantId,
    requests: u64,
    replies: BTreeMap<u64, Reply>,
}

pub(super) fn brokers() -> impl Iterator<Item = Broker> {
    [(1, false), (5, false), (3, true)]
        .into_iter()
        .map(|(cores, has_tenancy)| Broker::new(cores, has_tenancy, IDLE_MS))
}

/// A pop with `autoAck` that does not wait.
pub(super) fn pop<'a>(queue: &'a str, partition: Option<&'a str>, group: &'a str) -> Pop<'a> {
    Pop {
        queue: QueueName::new(queue).unwrap(),
        partition: partition.map(|name| PartitionName::new(name).unwrap()),
        group: GroupName::new(group).unwrap(),
        batch: 10_000,
        wait_ms: None,
        since: None,
        gaps: false,
        transient: false,
        auto_ack: true,
    }
}

pub(super) fn lease<'a>(queue: &'a str, partition: Option<&'a str>, group: &'a str) -> Pop<'a> {
    Pop { auto_ack: false, ..pop(queue, partition, group) }
}

pub(super) fn name(queue: &str) -> QueueName<'_> {
    QueueName::new(queue).unwrap()
}

/// Deletes a group of `q`.
pub(super) fn delete_group(group: &str) -> Command<'_> {
    Command::DeleteGroup { queue: name("q"), group: GroupName::new(group).unwrap() }
}

pub(super) fn small(count: usize) -> Vec<Bytes> {
    vec![Bytes::from_static(b"1"); count]
}

pub(super) fn large(bytes: usize) -> Vec<Bytes> {
    vec![Bytes::from(vec![b'1'; bytes])]
}

impl Broker {
    pub(super) fn new(cores: u16, has_tenancy: bool, idle_ms: u64) -> Broker {
        let config =
            MeshConfig { cores, idle_ms, broker_bytes: 8 << 20, queue_length: 10_000, ..config() };
        Broker::with_config(config, has_tenancy)
    }

    pub(super) fn with_config(config: MeshConfig, has_tenancy: bool) -> Broker {
        let mesh = Mesh::with_registry(config, |it| {
            it.with_tenancy(has_tenancy).with_abandoned_after(config.idle_ms)
        });
        Broker { mesh, tenant: TENANT, requests: 0, replies: BTreeMap::new() }
    }

    fn settle(&mut self) {
        self.mesh.cores.iter_mut().for_each(|core| _ = core.flush());
        while self.mesh.frames_in_flight() > 0 {
            for core in &mut self.mesh.cores {
                core.receive_next(self.mesh.now);
                core.flush();
            }
        }
    }

    pub(super) fn sleep(&mut self, ms: u64) {
        let until = self.mesh.now.after_ms(ms);
        for _ in 0..1_000_000 {
            self.settle();
            let Some((core, at)) = self.mesh.next_due(until) else {
                self.mesh.now = until;
                return;
            };
            self.mesh.now = self.mesh.now.max(at);
            let core = &mut self.mesh.cores[core];
            core.tick(self.mesh.now);
            if core.messaging_ref().has_work() {
                // A move causes this work. There are no sessions or peers to take its outputs.
                core.run_messaging(self.mesh.now);
                while core.messaging().next_output().is_some() {}
            }
        }
        panic!("deadline livelock");
    }

    pub(super) fn submit(&mut self, command: Command<'_>) -> RequestId {
        self.requests += 1;
        let core = self.requests as usize % self.mesh.len();
        let id = RequestId {
            core: core as u16,
            connection: 0,
            request: self.requests,
            followers: 0,
            generation: 0,
        };
        let reply = self.mesh.cores[core]
            .command(self.mesh.now, id, self.tenant, command)
            .ready()
            .map(into_reply);
        self.replies.extend(reply.map(|reply| (id.request, reply)));
        id
    }

    /// Takes the reply to a request, if there is one yet.
    pub(super) fn reply(&mut self, id: RequestId) -> Option<Reply> {
        let core = &mut self.mesh.cores[usize::from(id.core)];
        while let Some(deferred) = next_reply(core) {
            self.replies.insert(deferred.request_id.request, deferred.reply);
        }
        self.replies.remove(&id.request)
    }

    /// Waits for the reply to a request, and lets time pass only if necessary.
    pub(super) fn wait(&mut self, id: RequestId) -> Result<Reply, RequestError> {
        self.sleep(0);
        for _ in 0..5_000 {
            match self.reply(id) {
                Some(Reply::Rejected(err)) => return Err(err),
                Some(reply) => return Ok(reply),
                None => self.sleep(1),
            }
        }
        panic!("no reply");
    }

    /// Runs a command, which takes at least a millisecond.
    pub(super) fn call(&mut self, command: Command<'_>) -> Result<Reply, RequestError> {
        let id = self.submit(command);
        self.sleep(1);
        self.wait(id)
    }

    pub(super) fn configure(&mut self, queue: &str, options: &str) {
        self.call(Command::Configure(Box::new(read_declaration(queue, options).unwrap()))).unwrap();
    }

    pub(super) fn push(
        &mut self,
        queue: &str,
        partition: &str,
        payloads: Vec<Bytes>,
    ) -> Result<(), RequestError> {
        let (queue, partition) =
            (QueueName::new(queue).unwrap(), PartitionName::new(partition).unwrap());
        self.call(Command::Push(Push {
            queue,
            partition,
            payloads: payloads.into(),
            ttls_ms: Vec::new(),
        }))
        .map(drop)
    }

    #[track_caller]
    pub(super) fn take(&mut self, pop: Pop<'_>) -> Vec<Bytes> {
        self.popped(pop).messages.iter().map(|it| it.payload).collect()
    }

    #[track_caller]
    pub(super) fn popped(&mut self, pop: Pop<'_>) -> Popped {
        match self.call(Command::Pop(pop)) {
            Ok(Reply::Popped(popped)) => popped,
            other => panic!("{other:?}"),
        }
    }

    /// Completes the messages of a pop, with their `attempts` if the ack `is_fenced`.
    pub(super) fn ack(&mut self, group: &str, popped: &Popped, is_fenced: bool) -> Vec<AckOutcome> {
        let acks = popped.messages.iter().map(|it| {
            let (partition, sequence) = (&*it.partition, it.sequence);
            let id = MessageId { incarnation: popped.incarnation, partition, sequence };
            let attempts = is_fenced.then_some(it.attempts);
            AckItem { id: id.to_string().into(), status: AckStatus::Completed, attempts }
        });
        let (queue, group) = (name(&popped.queue), GroupName::new(group).unwrap());
        match self.call(Command::Ack(Ack { queue, group, acks: acks.collect() })) {
            Ok(Reply::Acked(outcomes)) => outcomes,
            other => panic!("{other:?}"),
        }
    }

    /// Lets `ms` pass while the group `live` keeps reading partition `a` of queue `q`.
    pub(super) fn keep_reading(&mut self, ms: u64) {
        for _ in 0..4 {
            self.take(pop("q", Some("a"), "live"));
            self.sleep(ms / 4);
        }
    }

    /// Pushes three times the capacity of `q`, which the group `live` reads at once.
    pub(super) fn stream(&mut self, partition: &str) -> Result<(), RequestError> {
        self.take(pop("q", Some(partition), "live"));
        for _ in 0..30 {
            self.push("q", partition, small(1_000))?;
            assert_eq!(self.take(pop("q", Some(partition), "live")).len(), 1_000);
        }
        self.check();
        Ok(())
    }

    /// The `pending` and `skipped` counts of a group of `q`, if `depth` lists it.
    pub(super) fn backlog(&mut self, group: &str) -> Option<(u64, u64)> {
        let Ok(Reply::Depth(depth)) = self.call(Command::Depth { queue: name("q"), group: None })
        else {
            panic!("the queue has no depth");
        };
        depth.groups.iter().find(|it| *it.group == *group).map(|it| (it.pending, it.skipped))
    }

    /// Uses more than three quarters of the overhead for 100 ms, and no payload bytes.
    pub(super) fn run_short_of_overhead(&mut self) {
        let mut queues = Vec::new();
        while self.mesh.registry.overhead().storage_fill() < 0.87 {
            let queue = format!("overhead.{}", queues.len());
            let result = self.push(&queue, "a", vec![Bytes::new(); 4_096]);
            queues.push(queue);
            if result.is_err() {
                break;
            }
        }
        self.sleep(50);
        // Shards notice a shortage when they run a command.
        _ = self.push(&queues[0], "a", vec![Bytes::new()]);
        self.sleep(50);
        for queue in queues {
            self.call(Command::Delete(name(&queue))).unwrap();
        }
    }

    /// Pauses ephemeral queues for `ms`.
    pub(super) fn pause(&mut self, ms: u64) {
        self.mesh.registry.set_paused(self.mesh.now, true);
        self.sleep(ms);
        self.mesh.registry.set_paused(self.mesh.now, false);
    }

    pub(super) fn length(&self, queue: &str) -> Option<u64> {
        self.mesh.registry.peek(self.tenant, queue).map(|queue| queue.length())
    }

    pub(super) fn removed(&self, removal: Removal) -> u64 {
        self.mesh.registry.abandoned().total(removal)
    }

    pub(super) fn dropped(&self) -> u64 {
        self.mesh.cores.iter().map(|core| core.statistics().dropped.abandoned).sum()
    }

    pub(super) fn check(&self) {
        self.mesh.cores.iter().for_each(|core| core.shard().check());
    }
}
