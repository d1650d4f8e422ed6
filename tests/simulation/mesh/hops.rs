//! Counts cross-core hops per command, and checks that a stalled core does not delay the others.

use queen_ephemeral::routing;
use queen_ephemeral::types::{Ack, AckItem, AckStatus, Command, MessageId, Push};
use queen_types::limits::{REPLY_CHANNEL_SLOTS, REQUEST_CHANNEL_SLOTS, SHARD_STALL_MS};
use queen_types::{DEFAULT_PARTITION, GroupName, PartitionName, QueueName, TenantId};

use super::cores::MeshConfig;
use super::history::{GROUPS, PartitionKey};
use super::workload::PARTITIONS;
use super::world::{AckTarget, Kind, PopParams, World};

pub(crate) const TENANT: TenantId = TenantId::DEFAULT;
const CORES: u16 = 4;

pub(crate) const QUEUES: [&str; 8] = ["q0", "q1", "q2", "q3", "q4", "q5", "q6", "q7"];

pub(crate) fn world() -> World {
    World::new(config(), false)
}

pub(crate) fn config() -> MeshConfig {
    MeshConfig {
        cores: CORES,
        request_slots: REQUEST_CHANNEL_SLOTS,
        reply_slots: REPLY_CHANNEL_SLOTS,
        sleeps: true,
        lag_us: 0,
        incarnation: 7,
        broker_bytes: 1 << 30,
        queue_bytes: 1 << 28,
        queue_length: 1 << 20,
        lease_ms: 30_000,
        retry_limit: 5,
        ttl_tick_ms: 100,
        linger_ms: 60_000,
        idle_ms: 0,
    }
}

pub(crate) fn owner(queue: &str, partition: &str) -> usize {
    usize::from(routing::owner(TENANT, queue, partition, CORES))
}

/// Returns a core that is not in `others`.
pub(crate) fn other_core(others: &[usize]) -> usize {
    let candidates = 0..usize::from(CORES);
    let mut candidates = candidates.filter(|core| !others.contains(core));
    candidates.next().expect("there are more cores")
}

/// Returns a partition that is not on the queue's home shard.
pub(crate) fn remote_partition(queue: &str) -> &'static str {
    let home = owner(queue, DEFAULT_PARTITION);
    let remote = PARTITIONS.iter().find(|partition| owner(queue, partition) != home);
    remote.expect("partitions are spread")
}

fn sent(world: &World) -> u64 {
    world.mesh.cores.iter().map(|core| core.mesh().sent()).sum()
}

impl World {
    /// Runs `action` to quiescence and returns the number of frames sent.
    fn hops(&mut self, action: impl FnOnce(&mut World)) -> u64 {
        let before = sent(self);
        action(self);
        self.run_until_idle().expect("quiescence");
        sent(self) - before
    }

    pub(crate) fn store(&mut self, core: usize, queue: &'static str, partition: &'static str) {
        let location = PartitionKey { tenant: TENANT, queue, partition };
        let step = self.step() + 1;
        let (push, payloads) = self.history.push((location, core), step, &[8]);
        let command = Command::Push(Push {
            queue: QueueName::new(queue).expect("a name"),
            partition: PartitionName::new(partition).expect("a name"),
            payloads: payloads.into(),
            ttls_ms: Vec::new(),
        });
        self.submit(core, (TENANT, queue), Kind::Push(push), command).expect("a push");
    }

    pub(crate) fn take(&mut self, core: usize, queue: &'static str, params: PopParams) {
        self.pop(core, (TENANT, queue), params).expect("a pop");
    }

    /// Acknowledges all popped messages from `core`.
    fn ack_all(&mut self, core: usize, queue: &'static str) {
        let (mut acks, mut items) = (Vec::new(), Vec::new());
        while !self.in_flight.is_empty() {
            for received in self.deliver(0) {
                let partition = self.partition_of(received.message).partition;
                let (_, sequence) = self.history.messages[received.message].id.expect("delivered");
                let incarnation = queen_ephemeral::types::Incarnation(self.mesh.config.incarnation);
                let id = MessageId { incarnation, partition, sequence };
                items.push(AckItem {
                    id: id.to_string().into(),
                    status: AckStatus::Completed,
                    attempts: None,
                });
                acks.push(AckTarget::Message(received.message, AckStatus::Completed));
            }
        }
        let command = Command::Ack(Ack {
            queue: QueueName::new(queue).expect("a name"),
            group: GroupName::new(GROUPS[0]).expect("a name"),
            acks: items,
        });
        let kind = Kind::Ack { group: 0, acks };
        self.submit(core, (TENANT, queue), kind, command).expect("an ack");
    }

    fn taken(&self) -> usize {
        self.in_flight.iter().map(|reply| reply.popped.messages.len()).sum()
    }
}

pub(crate) fn pop_params(partition: Option<&'static str>, wait_ms: Option<u64>) -> PopParams {
    PopParams { partition, group: 0, batch: 10, wait_ms, auto_ack: false }
}

#[test]
fn remote_command_costs_two_hops() {
    let mut world = world();
    let queue = QUEUES[0];
    let home = owner(queue, DEFAULT_PARTITION);
    let other = other_core(&[home]);
    for (core, hops) in [(home, 0), (other, 2)] {
        let pop = pop_params(Some(DEFAULT_PARTITION), None);
        assert_eq!(world.hops(|world| world.store(core, queue, DEFAULT_PARTITION)), hops);
        assert_eq!(world.hops(|world| world.take(core, queue, pop)), hops);
        assert_eq!(world.taken(), 1);
        assert_eq!(world.hops(|world| world.ack_all(core, queue)), hops);
    }
    world.finish().expect("everything is accounted for");
}

#[test]
fn local_wakeup_costs_no_extra_hop() {
    let mut world = world();
    let queue = QUEUES[1];
    let home = owner(queue, DEFAULT_PARTITION);
    let other = other_core(&[home]);
    let waiting = || pop_params(Some(DEFAULT_PARTITION), Some(10_000));
    assert_eq!(world.hops(|world| world.take(home, queue, waiting())), 0);
    assert_eq!(world.hops(|world| world.store(home, queue, DEFAULT_PARTITION)), 0);
    assert_eq!(world.taken(), 1);
    // From another core: one hop to park and one for the reply.
    assert_eq!(world.hops(|world| world.take(other, queue, waiting())), 1);
    assert_eq!(world.hops(|world| world.store(home, queue, DEFAULT_PARTITION)), 1);
    assert_eq!(world.taken(), 2);
    world.finish().expect("everything is accounted for");
}

#[test]
fn wildcard_pop_costs_three_hops() {
    let mut world = world();
    let queue = QUEUES[2];
    let home = owner(queue, DEFAULT_PARTITION);
    let partition = remote_partition(queue);
    let remote = owner(queue, partition);
    let other = other_core(&[home, remote]);
    world.hops(|world| world.take(home, queue, pop_params(None, None)));
    // Client core to home shard to owner to client core.
    assert_eq!(world.hops(|world| world.store(remote, queue, partition)), 0);
    assert_eq!(world.hops(|world| world.take(other, queue, pop_params(None, None))), 3);
    assert_eq!(world.taken(), 1);
    // One hop fewer if the client is on the home shard.
    world.hops(|world| world.store(remote, queue, partition));
    assert_eq!(world.hops(|world| world.take(home, queue, pop_params(None, None))), 2);
    assert_eq!(world.taken(), 2);
    // Waking a parked pop takes a `Ready` notification, the forwarded pop and the reply.
    let waiting = pop_params(None, Some(10_000));
    assert_eq!(world.hops(|world| world.take(other, queue, waiting)), 1);
    assert_eq!(world.hops(|world| world.store(remote, queue, partition)), 3);
    assert_eq!(world.taken(), 3);
    // A push on the home shard needs no notification.
    let waiting = pop_params(None, Some(10_000));
    assert_eq!(world.hops(|world| world.take(other, queue, waiting)), 1);
    assert_eq!(world.hops(|world| world.store(home, queue, DEFAULT_PARTITION)), 1);
    assert_eq!(world.taken(), 4);
    world.finish().expect("everything is accounted for");
}

#[test]
fn split_ack_costs_two_hops_per_remote_owner() {
    let mut world = world();
    let queue = QUEUES[2];
    let home = owner(queue, DEFAULT_PARTITION);
    let partition = remote_partition(queue);
    let remote = owner(queue, partition);
    for (core, hops) in [(home, 2), (remote, 2), (other_core(&[home, remote]), 4)] {
        world.hops(|world| world.store(home, queue, DEFAULT_PARTITION));
        world.hops(|world| world.store(remote, queue, partition));
        for partition in [DEFAULT_PARTITION, partition] {
            world.hops(|world| world.take(core, queue, pop_params(Some(partition), None)));
        }
        assert_eq!(world.taken(), 2);
        assert_eq!(world.hops(|world| world.ack_all(core, queue)), hops);
    }
    world.finish().expect("everything is accounted for");
}

/// Runs all cores until no request is open and returns the number of rounds.
fn rounds_until_complete(world: &mut World) -> u32 {
    let mut rounds = 0;
    while !world.open.is_empty() {
        for core in 0..world.mesh.len() {
            for from in 0..world.mesh.len() {
                while world.receive(core, from).expect("a turn") {}
            }
        }
        rounds += 1;
        assert!(rounds < 100, "not completed: {:?}", world.open);
    }
    rounds
}

#[test]
fn stalled_core_delays_only_its_partitions() {
    let mut world = world();
    let queue_on = |core: usize| {
        let mut queues = QUEUES.iter();
        let found = queues.find(|queue| owner(queue, DEFAULT_PARTITION) == core);
        *found.expect("queues are spread")
    };
    let stalled = owner(QUEUES[0], DEFAULT_PARTITION);
    let healthy = owner(
        QUEUES
            .iter()
            .find(|queue| owner(queue, DEFAULT_PARTITION) != stalled)
            .expect("queues are spread"),
        DEFAULT_PARTITION,
    );
    let client_core = other_core(&[stalled, healthy]);
    let (stalled_queue, healthy_queue) = (queue_on(stalled), queue_on(healthy));
    world.store(client_core, healthy_queue, DEFAULT_PARTITION);
    let before = rounds_until_complete(&mut world);
    world.mesh.stall(stalled, SHARD_STALL_MS + 1_000);
    // Fill the stalled core's channel. Further requests wait, until it counts as stalled.
    for _ in 0..REQUEST_CHANNEL_SLOTS + 5 {
        world.store(client_core, stalled_queue, DEFAULT_PARTITION);
    }
    world.sleep_ms(SHARD_STALL_MS - 100).expect("time passes");
    assert_eq!(world.open.len(), REQUEST_CHANNEL_SLOTS + 5);
    world.sleep_ms(300).expect("time passes");
    let waiting = world.open.len();
    assert_eq!(waiting, REQUEST_CHANNEL_SLOTS);
    for rejected in 6..10 {
        world.store(client_core, stalled_queue, DEFAULT_PARTITION);
        let rejections = world.coverage["overload rejection"];
        assert_eq!((rejections, world.open.len()), (rejected, waiting));
    }
    // Requests for other cores take as many rounds as before.
    let received = std::mem::take(&mut world.open);
    world.store(client_core, healthy_queue, DEFAULT_PARTITION);
    assert_eq!(rounds_until_complete(&mut world), before);
    world.take(client_core, healthy_queue, pop_params(Some(DEFAULT_PARTITION), None));
    assert_eq!(rounds_until_complete(&mut world), before);
    assert_eq!(world.taken(), 2);
    world.open = received;
    // After the stall every request completes and no message is lost.
    world.sleep_ms(1_000).expect("time passes");
    world.run_until_idle().expect("quiescence");
    assert!(world.open.is_empty());
    let pops = REQUEST_CHANNEL_SLOTS / 10 + 1;
    for _ in 0..pops {
        world.hops(|world| world.take(client_core, stalled_queue, pop_params(None, None)));
    }
    assert_eq!(world.taken(), 2 + REQUEST_CHANNEL_SLOTS);
    world.finish().expect("everything is accounted for");
}
