//! Simulates persisted declarations. For any frame delivery order, each queue must end up in the
//! state of its last committed change.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crossbeam_channel::Receiver;
use queen_api::JsonResponse;
use queen_catalog::{CatalogOp, CatalogRequest};
use queen_channel::{MeshEndpoint, mesh};
use queen_ephemeral::registry::{QueueRegistry, RegistryConfig};
use queen_ephemeral::routing;
use queen_ephemeral::shard::{Shard, ShardSettings};
use queen_ephemeral::types::{Command, Configure, Incarnation, Push, QueueOptions, Tier};
use queen_server::Status;
use queen_server::core::frame::{Frame, ReplyFrame, ShardRequest, WorkerReply};
use queen_server::{EngineHandle, ShardCore};
use queen_types::limits::ENGINE_REQUESTS_MAX;
use queen_types::{DEFAULT_PARTITION, MonoTime, PartitionName, QueueName, RequestId, TenantId};

use crate::random::Random;
use crate::requests::{DeferredReply, next_reply, submit};
use queen_messaging::SharedMessaging;

const SHARDS: u16 = 3;
const QUEUES: [&str; 4] = ["a", "b", "c", "d"];
const TENANT: TenantId = TenantId::DEFAULT;
const SEEDS: u64 = 300;
const STEPS: usize = 400;

/// Real shard cores and a fake catalog whose writes always succeed.
struct Harness {
    cores: Vec<ShardCore>,
    engine: MeshEndpoint<Frame>,
    inbox: Receiver<CatalogRequest>,
    registry: Arc<QueueRegistry>,
    /// The persisted `maxLength` of each declared queue.
    stored: BTreeMap<String, u64>,
    requests: u64,
    /// Requests that await a reply.
    open: BTreeSet<RequestId>,
    cancelled: BTreeSet<RequestId>,
}

impl Harness {
    fn new() -> Harness {
        let registry = Arc::new(QueueRegistry::new(RegistryConfig {
            broker_bytes: 1 << 20,
            queue_bytes: 1 << 20,
            queue_length: 1 << 20,
            lease_ms: 30_000,
            retry_limit: 5,
            rate: None,
            require_grant: false,
            tenants: 10,
            shards: SHARDS,
            group_expires_ms: None,
            max_ttl_ms: None,
        }));
        let status = Arc::new(Status::starting(queen_types::LogGroups(1), 0));
        status.catalog.connection.set_connected();
        let (sender, inbox) = crossbeam_channel::bounded(ENGINE_REQUESTS_MAX);
        let handle = EngineHandle::new(vec![crossbeam_channel::bounded(0).0], sender, status);
        // Small channels, to exercise the overflow queues.
        let mut endpoints = mesh(SHARDS + 1, 4, 4);
        let engine = endpoints.pop().expect("catalog endpoint");
        let core = |port: MeshEndpoint<Frame>| {
            let settings = ShardSettings {
                incarnation: Incarnation(7),
                shard: port.core(),
                shards: SHARDS,
                ttl_tick_ms: 100,
                linger_ms: 0,
                implicit_idle_ms: 0,
            };
            let shard = Shard::new(settings, Arc::clone(&registry));
            ShardCore::new(port, shard, SharedMessaging::new(&registry, 0))
                .with_engine(handle.clone())
        };
        Harness {
            cores: endpoints.into_iter().map(core).collect(),
            engine,
            inbox,
            registry,
            stored: BTreeMap::new(),
            requests: 0,
            open: BTreeSet::new(),
            cancelled: BTreeSet::new(),
        }
    }

    fn submit(&mut self, core: usize, command: Command<'_>) {
        self.requests += 1;
        let request_id = RequestId {
            core: core as u16,
            connection: 1,
            request: self.requests,
            followers: 0,
            generation: 1,
        };
        let submitted = submit(&mut self.cores[core], MonoTime::ZERO, request_id, TENANT, command);
        if submitted.ready().is_none() {
            self.open.insert(request_id);
        }
        self.drain(core);
    }

    fn cancel(&mut self, request_id: RequestId) {
        self.open.remove(&request_id);
        self.cancelled.insert(request_id);
        let core = usize::from(request_id.core);
        self.cores[core].cancel(MonoTime::ZERO, request_id);
        self.drain(core);
    }

    fn drain(&mut self, core: usize) {
        while let Some(DeferredReply { request_id, .. }) = next_reply(&mut self.cores[core]) {
            let was_awaited = self.open.remove(&request_id) || self.cancelled.remove(&request_id);
            assert!(was_awaited, "{request_id:?} is completed twice");
        }
        let _ = self.cores[core].flush();
    }

    /// Delivers one frame. Returns `false` if there was none.
    fn deliver(&mut self, core: usize, from: u16) -> bool {
        if usize::from(from) == core {
            return false;
        }
        let Some(frame) = self.cores[core].mesh_mut().receive_from(from) else {
            return false;
        };
        self.cores[core].receive(MonoTime::ZERO, from, frame);
        self.drain(core);
        true
    }

    /// Commits the next change and forwards it. Returns `false` if none is queued.
    fn store_one(&mut self) -> bool {
        self.engine.flush();
        let _ = self.engine.take_wakeups();
        let Ok(request) = self.inbox.try_recv() else {
            return false;
        };
        let command = match request.op {
            CatalogOp::Policy(_) | CatalogOp::Grants(_) => panic!("not part of the workload"),
            CatalogOp::Declare(configure) => {
                let length = configure.options.max_length.expect("given");
                self.stored.insert(configure.queue.as_str().to_owned(), length);
                Command::Configure(Box::new(Configure { stored: true, ..configure }))
            }
            CatalogOp::Remove(queue) => {
                self.stored.remove(queue.as_str());
                Command::Delete(queue)
            }
            CatalogOp::SetEnabled { enabled, .. } => {
                self.registry.set_paused(MonoTime::ZERO, !enabled);
                let frame = Box::new(ReplyFrame {
                    request_id: request.request_id,
                    reply: WorkerReply::Json(JsonResponse::ok(&enabled)),
                });
                self.engine.reply(request.request_id.core, Frame::WorkerReply(frame));
                return true;
            }
        };
        self.send_home(request.request_id, command);
        true
    }

    fn send_home(&mut self, request_id: RequestId, command: Command<'static>) {
        let queue = match &command {
            Command::Configure(configure) => &configure.queue,
            Command::Delete(queue) => queue,
            other => panic!("{other:?}"),
        };
        let home = routing::owner(TENANT, queue.as_str(), DEFAULT_PARTITION, SHARDS);
        let forwarded = ShardRequest { request_id, tenant: TENANT, command, reply: None };
        self.engine.send(home, Frame::Request(Box::new(forwarded)));
        let _ = self.engine.take_wakeups();
    }

    fn run_until_idle(&mut self) {
        for _ in 0..STEPS {
            let mut moved = self.store_one();
            for core in 0..self.cores.len() {
                // Ending the iteration flushes the core's overflow queue.
                self.drain(core);
                for from in 0..=SHARDS {
                    moved |= self.deliver(core, from);
                }
            }
            let waiting: usize = self.cores.iter().map(|core| core.mesh().overflow_len()).sum();
            if !moved && waiting == 0 && self.engine.overflow_len() == 0 {
                return;
            }
        }
        panic!("no quiescence");
    }
}

fn configure(queue: &'static str, length: u64) -> Command<'static> {
    Command::Configure(Box::new(Configure {
        queue: QueueName::new(queue).expect("a name"),
        options: QueueOptions { max_length: Some(length), ..QueueOptions::default() },
        options_as_sent: format!("{{\"maxLength\":{length}}}").into(),
        must_exist: false,
        stored: false,
    }))
}

fn push(queue: &'static str, partition: &'static str) -> Command<'static> {
    Command::Push(Push {
        queue: QueueName::new(queue).expect("a name"),
        partition: PartitionName::new(partition).expect("a name"),
        payloads: vec![bytes::Bytes::from_static(b"1")].into(),
        ttls_ms: Vec::new(),
    })
}

fn step(harness: &mut Harness, random: &mut Random) {
    let core = random.below(u64::from(SHARDS)) as usize;
    let queue = QUEUES[random.below(QUEUES.len() as u64) as usize];
    match random.below(11) {
        0 => {
            let length = 1 + random.below(100);
            harness.submit(core, configure(queue, length));
        }
        1 => harness.submit(core, Command::Delete(QueueName::new(queue).expect("a name"))),
        2 => {
            let partition = ["Default", "p", "q", "r"][random.below(4) as usize];
            harness.submit(core, push(queue, partition));
        }
        3 => {
            harness.store_one();
        }
        // A change made by another broker, which has no local client to reply to.
        4 => {
            let length = 1 + random.below(100);
            harness.stored.insert(queue.to_owned(), length);
            let Command::Configure(configure) = configure(queue, length) else {
                unreachable!("a configure")
            };
            let stored = true;
            let command = Command::Configure(Box::new(Configure { stored, ..*configure }));
            harness.send_home(RequestId::NONE, command);
        }
        5 if !harness.open.is_empty() && random.chance(30) => {
            let open = Vec::from_iter(harness.open.iter().copied());
            harness.cancel(*random.pick(&open));
        }
        _ => {
            let from = random.below(u64::from(SHARDS) + 1) as u16;
            harness.deliver(core, from);
        }
    }
}

/// Every request must get one reply unless it is cancelled, and the registry must match the last
/// stored declarations.
fn run(seed: u64) {
    let mut random = Random::new(seed);
    let mut harness = Harness::new();
    for _ in 0..STEPS {
        step(&mut harness, &mut random);
    }
    harness.run_until_idle();
    assert!(harness.open.is_empty(), "seed {seed}: {:?}", harness.open);
    for queue in QUEUES {
        let shared = harness.registry.peek(TENANT, queue);
        let declared = shared.and_then(|shared| {
            let configuration = shared.configuration();
            (configuration.tier == Tier::Declared).then_some(configuration.effective.max_length)
        });
        assert_eq!(declared, harness.stored.get(queue).copied(), "seed {seed}: {queue}");
    }
    for core in &harness.cores {
        core.shard().check();
        assert_eq!(core.in_flight_count(), 0, "seed {seed}");
    }
}

#[test]
fn queues_converge_to_last_commit() {
    (0..SEEDS).for_each(run);
}

#[test]
fn declare_and_delete_cost_three_hops() {
    for command in [configure("a", 7), Command::Delete(QueueName::new("a").expect("a name"))] {
        let mut harness = Harness::new();
        let home = routing::owner(TENANT, "a", DEFAULT_PARTITION, SHARDS);
        let request_id = usize::from((home + 1) % SHARDS);
        harness.submit(request_id, configure("a", 1));
        harness.run_until_idle();
        let sent = |harness: &Harness| {
            let cores = harness.cores.iter().map(|core| core.mesh().sent());
            harness.engine.sent() + cores.sum::<u64>()
        };
        let before = sent(&harness);
        harness.submit(request_id, command);
        harness.run_until_idle();
        // The first hop, to the catalog, uses a separate channel and is not counted.
        assert_eq!(sent(&harness) - before, 2);
        assert!(harness.open.is_empty());
    }
}

#[test]
fn pause_does_not_block_stored_declaration() {
    let mut harness = Harness::new();
    harness.submit(0, configure("a", 7));
    harness.registry.set_paused(MonoTime::ZERO, true);
    harness.run_until_idle();
    let shared = harness.registry.peek(TENANT, "a").expect("queue exists");
    assert_eq!(shared.configuration().tier, Tier::Declared);
}
