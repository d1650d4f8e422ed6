//! A broker that runs one command at a time, for scenarios that span minutes or hours.

use bytes::Bytes;
use queen_ephemeral::api::read_declaration;
use queen_ephemeral::registry::Removal;
use queen_ephemeral::types::{Command, Pop, Push, Reply};
use queen_types::{GroupName, PartitionName, QueueName, RequestError, RequestId, TenantId};

use super::cores::{Mesh, MeshConfig};
use super::hops::{TENANT, config};
use crate::requests::next_reply;

pub(super) const IDLE_MS: u64 = 300_000;

/// A broker with 8 MiB, whose commands arrive on each shard in turn.
pub(super) struct Broker {
    pub(super) mesh: Mesh,
    pub(super) tenant: TenantId,
    requests: u64,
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
        let mesh = Mesh::with_registry(config, |it| {
            it.with_tenancy(has_tenancy).with_abandoned_after(idle_ms)
        });
        Broker { mesh, tenant: TENANT, requests: 0 }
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
            self.mesh.cores[core].tick(self.mesh.now);
        }
        panic!("deadline livelock");
    }

    pub(super) fn submit(&mut self, command: Command<'_>) -> (RequestId, Option<Reply>) {
        self.requests += 1;
        let core = self.requests as usize % self.mesh.len();
        let id =
            RequestId { core: core as u16, connection: 0, request: self.requests, generation: 0 };
        (id, self.mesh.cores[core].command(self.mesh.now, id, self.tenant, command).reply())
    }

    pub(super) fn call(&mut self, command: Command<'_>) -> Result<Reply, RequestError> {
        let (id, mut reply) = self.submit(command);
        for _ in 0..5_000 {
            self.sleep(1);
            let mut replies =
                std::iter::from_fn(|| next_reply(&mut self.mesh.cores[usize::from(id.core)]));
            match reply.take().or_else(|| Some(replies.find(|it| it.request_id == id)?.reply)) {
                Some(Reply::Rejected(err)) => return Err(err),
                Some(reply) => return Ok(reply),
                None => {}
            }
        }
        panic!("no reply");
    }

    pub(super) fn configure(&mut self, queue: &str, options: &str) {
        self.call(Command::Configure(read_declaration(queue, options).unwrap())).unwrap();
    }

    pub(super) fn push(
        &mut self,
        queue: &str,
        partition: &str,
        payloads: Vec<Bytes>,
    ) -> Result<(), RequestError> {
        let (queue, partition) =
            (QueueName::new(queue).unwrap(), PartitionName::new(partition).unwrap());
        self.call(Command::Push(Push { queue, partition, payloads, ttls_ms: Vec::new() })).map(drop)
    }

    #[track_caller]
    pub(super) fn take(&mut self, pop: Pop<'_>) -> Vec<Bytes> {
        match self.call(Command::Pop(pop)) {
            Ok(Reply::Popped(popped)) => popped.messages.into_iter().map(|it| it.payload).collect(),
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
