//! Commands on queues with many partitions do bounded work per event.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use bytes::Bytes;
use queen_ephemeral::types::{
    Ack, AckItem, AckOutcome, AckStatus, Command, Configure, Policy, Pop, Push, QueueOptions,
    Reply, WindowBuffer,
};
use queen_types::{GroupName, PartitionName, QueueName, RequestId, TenantId};

use super::cores::{Mesh, MeshConfig};
use super::hops::config;
use crate::random::Random;
use crate::requests::{DeferredReply, into_popped, next_reply, submit};

const PARTITIONS: usize = 9_000;
const VISITS_PER_EVENT_MAX: u64 = 2_600;

struct Driver {
    mesh: Mesh,
    requests: u64,
    /// Requests that await a reply.
    open: BTreeSet<RequestId>,
    replies: HashMap<u64, Reply>,
}

fn queue() -> QueueName<'static> {
    QueueName::new("wide").unwrap()
}

fn partition(number: usize) -> PartitionName<'static> {
    PartitionName::new(number.to_string()).unwrap()
}

fn push(number: usize) -> Push<'static> {
    Push {
        queue: queue(),
        partition: partition(number),
        payloads: vec![Bytes::from_static(b"1")].into(),
        ttls_ms: Vec::new(),
    }
}

fn push_many(count: usize) -> Push<'static> {
    Push { payloads: vec![Bytes::from_static(b"1"); count].into(), ..push(0) }
}

fn pop(group: &'static str) -> Pop<'static> {
    Pop {
        queue: queue(),
        partition: None,
        group: GroupName::new(group).unwrap(),
        batch: 100,
        wait_ms: None,
        since: None,
        gaps: false,
        transient: false,
        auto_ack: true,
    }
}

fn configure(options: QueueOptions) -> Command<'static> {
    Command::Configure(Box::new(Configure {
        queue: queue(),
        options,
        options_as_sent: "{}".into(),
        must_exist: false,
        stored: false,
    }))
}

fn drop_oldest(max_length: usize) -> Command<'static> {
    configure(QueueOptions {
        policy: Policy::DropOldest,
        max_length: Some(max_length as u64),
        ..QueueOptions::default()
    })
}

fn set_ttl(ttl_ms: Option<u64>) -> Command<'static> {
    configure(QueueOptions { ttl_ms, ..QueueOptions::default() })
}

fn delete_group(group: &'static str) -> Command<'static> {
    Command::DeleteGroup { queue: queue(), group: GroupName::new(group).unwrap() }
}

fn depth() -> Command<'static> {
    Command::Depth { queue: queue(), group: None }
}

impl Driver {
    /// Creates a queue with one message in each partition.
    fn new(cores: u16, partitions: usize) -> Driver {
        let mut driver = Driver {
            mesh: Mesh::new(MeshConfig { cores, ..config() }),
            requests: 0,
            open: BTreeSet::new(),
            replies: HashMap::new(),
        };
        driver.fill(partitions);
        driver
    }

    fn fill(&mut self, partitions: usize) {
        for number in 0..partitions {
            assert!(matches!(self.call(Command::Push(push(number))), Reply::Pushed(_)));
        }
    }

    fn next_id(&mut self) -> RequestId {
        self.requests += 1;
        RequestId { core: 0, connection: 0, request: self.requests, followers: 0, generation: 0 }
    }

    /// Runs one event, and checks how many rings it visits.
    fn event(&mut self, core: usize, run: impl FnOnce(&mut queen_server::ShardCore)) {
        let core = &mut self.mesh.cores[core];
        let before = core.shard().ring_visits();
        run(core);
        let visits = core.shard().ring_visits() - before;
        assert!(visits <= VISITS_PER_EVENT_MAX, "{visits} visits in one event");
        while let Some(DeferredReply { request_id, reply }) = next_reply(core) {
            if self.open.remove(&request_id) {
                self.replies.insert(request_id.request, reply);
            } else if let Some(popped) = into_popped(reply) {
                core.requeue(self.mesh.now, popped);
            }
        }
        core.flush();
    }

    fn submit(&mut self, command: Command<'_>) -> u64 {
        let (id, now, mut reply) = (self.next_id(), self.mesh.now, None);
        self.open.insert(id);
        self.event(0, |core| reply = submit(core, now, id, TenantId::DEFAULT, command).ready());
        if let Some(reply) = reply {
            self.open.remove(&id);
            self.replies.insert(id.request, reply);
        }
        id.request
    }

    /// Cancels a random open request, and returns it.
    fn cancel_any(&mut self, random: &mut Random) -> Option<u64> {
        let index = random.below(self.open.len().max(1) as u64);
        let id = *self.open.iter().nth(index as usize)?;
        self.open.remove(&id);
        let now = self.mesh.now;
        self.event(0, |core| core.cancel(now, id));
        Some(id.request)
    }

    /// Submits the pushes at the same timestamp, so that they share the limits of one event.
    fn submit_pushes(&mut self, pushes: impl Iterator<Item = Push<'static>>) -> Vec<u64> {
        pushes.map(|push| self.submit(Command::Push(push))).collect()
    }

    fn wait_until_stored(&mut self, pushes: Vec<u64>) {
        for push in pushes {
            let reply = self.wait(push);
            assert!(matches!(reply, Reply::Pushed(_)), "{reply:?}");
        }
    }

    fn step(&mut self) {
        self.mesh.now = self.mesh.now.after_ms(1);
        let now = self.mesh.now;
        for core in 0..self.mesh.len() {
            self.event(core, |core| _ = core.receive_next(now));
            self.event(core, |core| core.tick(now));
        }
    }

    fn wait(&mut self, request: u64) -> Reply {
        for _ in 0..10_000 {
            match self.replies.remove(&request) {
                Some(reply) => return reply,
                None => self.step(),
            }
        }
        panic!("request {request} has no reply");
    }

    /// Cancelled commands still run, and the client's core must forget them afterwards.
    fn finish_cancelled_commands(&mut self) {
        for _ in 0..10_000 {
            let mut cores = self.mesh.cores.iter();
            let is_busy = cores.any(|core| core.in_flight_count() > 0);
            if !is_busy && self.mesh.frames_in_flight() == 0 {
                return;
            }
            self.step();
        }
        panic!("a cancelled command is still tracked");
    }

    fn call(&mut self, command: Command<'_>) -> Reply {
        let request = self.submit(command);
        self.wait(request)
    }

    /// Pops until the first empty reply, and returns the number of messages.
    fn drain(&mut self, group: &'static str) -> usize {
        let mut ids = BTreeSet::new();
        loop {
            let Reply::Popped(popped) = self.call(Command::Pop(pop(group))) else {
                panic!("the pop failed")
            };
            if popped.messages.is_empty() {
                return ids.len();
            }
            for message in popped.messages.iter() {
                assert!(ids.insert((message.partition, message.sequence)));
            }
        }
    }

    fn pop_in_groups(&mut self, groups: usize, pop: Pop<'static>) -> Vec<u64> {
        let names = (0..groups).map(|number| GroupName::new(number.to_string()).unwrap());
        names.map(|group| self.submit(Command::Pop(Pop { group, ..pop.clone() }))).collect()
    }

    fn dropped(&self) -> u64 {
        let dropped = self.mesh.cores.iter().map(|core| core.statistics().dropped);
        dropped.map(|dropped| dropped.bounds + dropped.ttl).sum()
    }

    fn check(&self) {
        self.mesh.cores.iter().for_each(|core| core.shard().check());
    }

    fn delete_frees_everything(mut self) {
        self.check();
        self.call(Command::Delete(queue()));
        let registry = &self.mesh.registry;
        assert_eq!((registry.broker().used(), registry.cursors()), (0, 0));
        // The queue itself is freed after the reply. Each shard may have 16 KiB of unpublished changes.
        self.step();
        assert!(self.mesh.registry.overhead().used_bytes() < 20_000 * self.mesh.len() as u64);
        self.check();
    }
}

#[test]
fn depth_and_new_groups_see_every_partition() {
    for cores in [1, 3] {
        let mut driver = Driver::new(cores, PARTITIONS);
        let Reply::Depth(depth) = driver.call(depth()) else { panic!("depth failed") };
        assert_eq!((depth.pending as usize, depth.partitions.len()), (PARTITIONS, PARTITIONS));
        driver.call(Command::Pop(Pop { partition: Some(partition(PARTITIONS)), ..pop("slow") }));
        assert_eq!(driver.drain("a"), PARTITIONS);
        driver.submit(delete_group("a"));
        assert_eq!(driver.drain("a"), PARTITIONS, "a deleted group starts again");
        driver.call(delete_group("slow"));
        assert_eq!(driver.mesh.registry.broker().used(), 0);
        driver.delete_frees_everything();
    }
}

#[test]
fn reset_and_delete_keep_later_pushes() {
    for (cores, command) in
        [(1, Command::Reset(queue())), (3, Command::Reset(queue())), (3, Command::Delete(queue()))]
    {
        let mut driver = Driver::new(cores, PARTITIONS);
        let request = driver.submit(command);
        (0..2).for_each(|_| driver.step());
        assert!(driver.replies.is_empty());
        // This partition sorts last, so the sweep has not reached it.
        driver.call(Command::Push(push(999)));
        assert_eq!(driver.drain("a"), 1);
        match driver.wait(request) {
            Reply::Reset { dropped } => assert_eq!(dropped as usize, PARTITIONS),
            reply => assert!(matches!(reply, Reply::Deleted { deleted: true, .. })),
        }
        driver.delete_frees_everything();
    }
}

#[test]
fn removing_a_ttl_revives_no_message() {
    let mut driver = Driver::new(1, PARTITIONS);
    driver.mesh.now = driver.mesh.now.after_ms(5_000);
    driver.submit(set_ttl(Some(1_000)));
    driver.submit(set_ttl(None));
    assert_eq!(driver.drain("a"), 0);
    driver.delete_frees_everything();
}

#[test]
fn one_push_evicts_a_large_queue_in_slices() {
    for cores in [1, 3] {
        let mut driver = Driver::new(cores, PARTITIONS);
        driver.call(drop_oldest(2));
        let pushes = [0, 0].map(|number| driver.submit(Command::Push(push(number))));
        assert!(pushes.into_iter().all(|push| matches!(driver.wait(push), Reply::Pushed(_))));
        assert_eq!(driver.drain("a"), 2);
        driver.delete_frees_everything();
    }
}

#[test]
fn concurrent_pushes_evict_the_oldest_with_few_frames() {
    const LENGTH: usize = 1_000;
    for (cores, producers) in [(2, 64), (5, 64), (24, 64), (24, 800), (64, 200)] {
        let mut driver = Driver::new(cores, 0);
        let numbered = |number: usize| Push {
            payloads: vec![number.to_string().into()].into(),
            ..push(number % 256)
        };
        let frames =
            |driver: &Driver| driver.mesh.cores.iter().map(|it| it.mesh().sent()).sum::<u64>();
        driver.call(drop_oldest(LENGTH));
        for number in 0..LENGTH {
            driver.mesh.now = driver.mesh.now.after_ms(1);
            driver.call(Command::Push(numbered(number)));
        }
        driver.step();
        let before = frames(&driver);
        let pushes = driver.submit_pushes((LENGTH..LENGTH + producers).map(numbered));
        driver.wait_until_stored(pushes);
        assert_eq!(driver.dropped(), producers as u64);
        let sent = frames(&driver) - before;
        assert!(sent <= 3 * producers as u64, "{sent} frames on {cores} cores");

        let mut kept = BTreeSet::new();
        while let Reply::Popped(popped) = driver.call(Command::Pop(pop("a")))
            && !popped.messages.is_empty()
        {
            kept.extend(popped.messages.iter().map(|message| message.payload));
        }
        let newest = (producers..LENGTH + producers)
            .flat_map(|number| numbered(number).payloads.to_singles());
        assert_eq!(kept, newest.collect());
        driver.delete_frees_everything();
    }
}

#[test]
fn a_reset_in_progress_causes_no_eviction() {
    let mut driver = Driver::new(1, PARTITIONS);
    driver.call(drop_oldest(PARTITIONS));
    driver.submit(Command::Reset(queue()));
    let pushes = [999; 3].map(|number| driver.submit(Command::Push(push(number))));
    for push in pushes {
        driver.wait(push);
    }
    assert_eq!(driver.drain("a"), 3);
    driver.delete_frees_everything();
}

#[test]
fn one_push_serves_many_groups_in_slices() {
    let mut driver = Driver::new(1, 0);
    let pops = driver.pop_in_groups(20, Pop { batch: 2_000, wait_ms: Some(60_000), ..pop("a") });
    driver.call(Command::Push(push_many(2_000)));
    assert!(driver.replies.len() < 10);
    for pop in pops {
        assert!(
            matches!(driver.wait(pop), Reply::Popped(popped) if popped.messages.len() == 2_000)
        );
    }
    driver.delete_frees_everything();
}

#[test]
fn simultaneous_pushes_update_many_groups_in_slices() {
    let mut driver = Driver::new(1, 0);
    driver.pop_in_groups(1_024, pop("a"));
    let pushes = driver.submit_pushes((0..64).map(push));
    assert_eq!(driver.mesh.registry.broker().used(), 16);
    driver.wait_until_stored(pushes);
    assert_eq!(driver.drain("0"), 64);
    driver.delete_frees_everything();
}

#[test]
fn postponed_pushes_are_not_rejected() {
    let mut driver = Driver::new(1, 0);
    driver.pop_in_groups(1_024, pop("a"));
    let pushes = driver.submit_pushes((0..3_000).map(|number| push(number % 64)));
    // Longer than a push may wait for eviction.
    driver.mesh.now = driver.mesh.now.after_ms(5_000);
    driver.wait_until_stored(pushes);
    driver.delete_frees_everything();
}

#[test]
fn simultaneous_pushes_evict_from_many_queues_in_slices() {
    let mut driver = Driver::new(1, 0);
    let queues = Vec::from_iter((0..100).map(|number| QueueName::new(number.to_string()).unwrap()));
    for queue in queues.iter().cloned() {
        let Command::Configure(configure) = drop_oldest(1) else { unreachable!() };
        driver.call(Command::Push(Push { queue: queue.clone(), ..push_many(2_000) }));
        driver.call(Command::Configure(Box::new(Configure { queue, ..*configure })));
    }
    let pushes = driver.submit_pushes(queues.into_iter().map(|queue| Push { queue, ..push(0) }));
    assert!(driver.dropped() < 2_500);
    driver.wait_until_stored(pushes);
    assert_eq!(driver.dropped(), 200_000);
    driver.check();
}

#[test]
fn pushes_to_a_windowed_queue_do_bounded_work() {
    // The queue's home is the client's core or another one, depending on the number of cores.
    for cores in [2, 3, 4] {
        let mut driver = Driver::new(cores, 90);
        assert_eq!(driver.drain("a"), 90);
        driver.call(configure(QueueOptions {
            window_buffer: WindowBuffer { ms: 5, count: 100 },
            ..QueueOptions::default()
        }));
        let pushes = driver.submit_pushes((0..1_000).map(|number| push(number % 90)));
        driver.wait_until_stored(pushes);
        assert_eq!(driver.drain("a"), 1_000);
        driver.delete_frees_everything();
    }
}

#[test]
fn nacked_messages_expire_in_slices_if_there_are_many_groups() {
    let mut driver = Driver::new(1, 0);
    driver.call(set_ttl(Some(1_020)));
    driver.pop_in_groups(1_024, pop("a"));
    driver.call(Command::Push(push_many(1_000)));
    let Reply::Popped(popped) =
        driver.call(Command::Pop(Pop { batch: 1_000, auto_ack: false, ..pop("0") }))
    else {
        panic!("the pop failed")
    };
    let acks = popped.messages.iter().map(|message| AckItem {
        id: format!("e:{:x}:0:{}", popped.incarnation.0, message.sequence).into(),
        status: AckStatus::Retry,
        attempts: None,
    });
    // After the TTL, but before the next tick of background expiry.
    driver.mesh.now = driver.mesh.now.after_ms(1_050);
    let reply = driver.call(Command::Ack(Ack {
        queue: queue(),
        group: GroupName::new("0").unwrap(),
        acks: acks.collect(),
    }));
    assert!(matches!(reply, Reply::Acked(outcomes) if outcomes == [AckOutcome::Acked; 1_000]));
    assert!(driver.dropped() < 500);
    assert_eq!((driver.drain("0"), driver.dropped()), (0, 1_000));
    driver.delete_frees_everything();
}

#[test]
fn slices_remove_fewer_messages_if_there_are_many_groups() {
    for command in [Command::Push(push_many(1_000)), set_ttl(Some(1_000))] {
        let mut driver = Driver::new(1, 0);
        driver.call(drop_oldest(1_000));
        driver.pop_in_groups(1_024, pop("a"));
        driver.call(Command::Push(push_many(1_000)));
        driver.mesh.now = driver.mesh.now.after_ms(5_000);
        driver.submit(command);
        assert!(driver.dropped() < 500);
        (0..20).for_each(|_| driver.step());
        assert_eq!(driver.dropped(), 1_000);
        driver.delete_frees_everything();
    }
}

#[test]
fn deleting_a_group_ends_its_leases_of_expired_messages_in_slices() {
    let mut driver = Driver::new(1, 0);
    driver.call(set_ttl(Some(1_000)));
    driver.call(Command::Pop(pop("idle")));
    driver.call(Command::Push(push_many(9_000)));
    driver.call(Command::Pop(Pop { batch: 9_000, auto_ack: false, ..pop("a") }));
    (0..2_000).for_each(|_| driver.step());
    driver.call(delete_group("a"));
    assert!(driver.dropped() < 9_000);
    (0..200).for_each(|_| driver.step());
    assert_eq!(driver.dropped(), 9_000);
    driver.delete_frees_everything();
}

#[test]
fn windowed_pops_do_not_visit_every_partition() {
    let mut driver = Driver::new(1, PARTITIONS);
    driver.call(configure(QueueOptions {
        window_buffer: WindowBuffer { ms: 5, count: 100 },
        ..QueueOptions::default()
    }));
    driver.call(Command::Pop(Pop { batch: 0, ..pop("a") }));
    // These partitions stay on the ready list, although they have been drained.
    for number in 0..PARTITIONS - 150 {
        driver.call(Command::Pop(Pop { partition: Some(partition(number)), ..pop("a") }));
        driver.step();
    }
    for expected in [100, 50, 0] {
        let reply = driver.call(Command::Pop(Pop { wait_ms: Some(50), ..pop("a") }));
        assert!(matches!(reply, Reply::Popped(popped) if popped.messages.len() == expected));
    }
    driver.delete_frees_everything();
}

#[test]
fn a_long_partition_is_freed_in_slices() {
    for command in [Command::Reset(queue()), Command::Delete(queue())] {
        let (mut driver, payload) = (Driver::new(1, 0), Arc::<[u8]>::from(*b"1"));
        for _ in 0..3_000 {
            // A large batch would be copied into a chunk.
            let payloads = Vec::from([(); 3].map(|()| Bytes::from_owner(Arc::clone(&payload))));
            driver.call(Command::Push(Push { payloads: payloads.into(), ..push(0) }));
        }
        driver.call(command);
        assert_eq!(driver.mesh.registry.broker().used(), 0);
        let remaining = [(); 3].map(|()| {
            driver.step();
            Arc::strong_count(&payload) - 1
        });
        assert!(remaining[0] > 0 && remaining[2] == 0, "{remaining:?}");
    }
}

#[test]
fn overlapping_commands_complete_unless_cancelled() {
    for seed in 0..crate::env_number("QUEEN_SIM_SWEEP_SEEDS").unwrap_or(12) {
        let (mut random, cores) = (Random::new(seed), 1 + seed as u16 % 3);
        let mut driver = Driver::new(cores, 1_000 * usize::from(cores));
        let mut requests = Vec::new();
        for step in 0..80 {
            let (group, number) = (*random.pick(&["a", "b", "c"]), *random.pick(&[0, 5, 999]));
            let pop = Pop {
                auto_ack: *random.pick(&[true, false]),
                wait_ms: *random.pick(&[None, Some(50)]),
                ..pop(group)
            };
            let commands = [
                Command::Push(push(number)),
                Command::Pop(Pop { partition: Some(partition(number)), ..pop.clone() }),
                Command::Pop(pop),
                delete_group(group),
                depth(),
                configure(QueueOptions {
                    policy: Policy::DropOldest,
                    lease_ms: Some(10),
                    ..QueueOptions::default()
                }),
                set_ttl(Some(500)),
                Command::Reset(queue()),
                Command::Delete(queue()),
            ];
            // The commands that remove messages come last, so that the others have work to do.
            requests.push(driver.submit(random.pick(&commands[..6 + step / 20]).clone()));
            (0..*random.pick(&[0, 1, 3])).for_each(|_| driver.step());
            if random.chance(25)
                && let Some(cancelled) = driver.cancel_any(&mut random)
            {
                requests.retain(|&request| request != cancelled);
            }
            if step % 16 == 0 {
                driver.check();
            }
        }
        requests.into_iter().for_each(|request| drop(driver.wait(request)));
        driver.finish_cancelled_commands();
        driver.delete_frees_everything();
    }
}
