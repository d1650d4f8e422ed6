//! Regression tests. The comment on each test describes the original bug.

mod blocked_pushes;
mod cross_shard;

use std::assert_matches;
use std::borrow::Cow;
use std::process::{Command, Stdio};
use std::sync::Arc;

use bytes::Bytes;
use queen_ephemeral::registry::{QueueRegistry, RegistryConfig};
use queen_ephemeral::shard::{Effect, Shard, ShardSettings};
use queen_ephemeral::types::{
    Configure, Incarnation, Policy, Pop, Push, Pushed, QueueOptions, Reply,
};
use queen_types::limits;
use queen_types::{
    BufferBudget, GroupName, MonoTime, PartitionName, QueueName, RequestError, RequestId, TenantId,
};
use rustix::process::{Pid, Signal, kill_process};

use crate::support::broker::{BrokerBuilder, free_port};
use crate::support::{Client, eventually};

/// A single shard with a manual clock.
struct TestShard {
    shard: Shard,
    registry: Arc<QueueRegistry>,
    now: MonoTime,
    requests: u64,
    effects: Vec<Effect>,
}

impl TestShard {
    fn new() -> TestShard {
        TestShard::with_linger(60_000)
    }

    fn with_linger(linger_ms: u64) -> TestShard {
        let registry = Arc::new(QueueRegistry::new(registry_config(1)));
        let settings = ShardSettings {
            incarnation: Incarnation(1),
            shard: 0,
            shards: 1,
            ttl_tick_ms: 100,
            linger_ms,
            implicit_idle_ms: 600_000,
        };
        TestShard {
            shard: Shard::new(settings, Arc::clone(&registry)),
            registry,
            now: MonoTime::ZERO,
            requests: 0,
            effects: Vec::new(),
        }
    }

    /// Applies a command at time `ms` and returns its reply, or `None` if it parked.
    fn apply(
        &mut self,
        ms: u64,
        mut command: queen_ephemeral::types::Command<'_>,
    ) -> Option<Reply> {
        self.now = MonoTime::ZERO.after_ms(ms);
        self.requests += 1;
        let request_id = RequestId {
            core: 0,
            connection: 0,
            request: self.requests,
            followers: 0,
            generation: 0,
        };
        let tenant = TenantId::DEFAULT;
        self.shard.apply(self.now, request_id, tenant, &mut command, &mut self.effects);
        let mut own_reply = None;
        for effect in self.effects.drain(..) {
            match effect {
                Effect::Reply { request_id: to, reply } if to == request_id => {
                    own_reply = Some(reply)
                }
                Effect::Reply { .. } => {}
                Effect::Send { .. } | Effect::Queue(_) => panic!("unexpected cross-shard message"),
            }
        }
        own_reply
    }

    fn run_due(&mut self, ms: u64) {
        self.now = MonoTime::ZERO.after_ms(ms);
        self.shard.run_due(self.now, &mut self.effects);
        self.effects.clear();
    }

    fn configure(&mut self, ms: u64, options: QueueOptions) {
        let reply = self.apply(
            ms,
            queen_ephemeral::types::Command::Configure(Box::new(Configure {
                queue: queue(),
                options,
                options_as_sent: Cow::Borrowed("{}"),
                must_exist: false,
                stored: false,
            })),
        );
        assert_matches!(reply, Some(Reply::Configured { .. }));
    }

    fn push(&mut self, ms: u64, partition: &str, count: usize) -> Option<Reply> {
        let payloads = vec![Bytes::from_static(b"1"); count];
        self.apply(
            ms,
            queen_ephemeral::types::Command::Push(Push {
                queue: queue(),
                partition: PartitionName::new(partition).expect("valid name"),
                payloads: payloads.into(),
                ttls_ms: Vec::new(),
            }),
        )
    }

    fn pop(&mut self, ms: u64, pop: Pop<'_>) -> Option<Reply> {
        self.apply(ms, queen_ephemeral::types::Command::Pop(pop))
    }
}

/// A push that was between cores when its queue moved to another broker was stored on the former
/// owner. No request could reach those messages, so they held their memory for good.
#[test]
fn push_that_races_with_a_move_is_rejected() {
    for is_declared in [false, true] {
        let mut shard = TestShard::new();
        if is_declared {
            shard.configure(0, QueueOptions::default());
        }
        shard.push(0, "p", 1);
        let placement = queen_types::Placement {
            owners: vec![2],
            local: Some(1),
            last_joined: 2,
            ..Default::default()
        };
        shard.registry.set_placement(placement);
        let reply = shard.push(1, "p", 1);
        let moved = queen_types::RequestError::OwnerMoved;
        assert_matches!(&reply, Some(Reply::Rejected(err)) if *err == moved);
        assert_eq!(shard.registry.broker().used(), 0);
        assert_eq!(shard.registry.queue_count(), usize::from(is_declared));
    }
}

fn registry_config(shards: u16) -> RegistryConfig {
    RegistryConfig {
        broker_bytes: 1 << 30,
        queue_bytes: 1 << 28,
        queue_length: 1 << 20,
        lease_ms: 1_000,
        retry_limit: 5,
        rate: None,
        require_grant: false,
        tenants: 10,
        shards,
        group_expires_ms: None,
        max_ttl_ms: None,
    }
}

fn queue() -> QueueName<'static> {
    QueueName::new("q").expect("valid name")
}

fn pop_of(group: &str) -> Pop<'_> {
    Pop {
        queue: queue(),
        partition: None,
        group: GroupName::new(group).expect("valid name"),
        batch: 10_000,
        wait_ms: None,
        since: None,
        gaps: false,
        transient: false,
        auto_ack: false,
    }
}

fn popped(reply: Option<Reply>) -> usize {
    match reply {
        Some(Reply::Popped(popped)) => popped.messages.len(),
        other => panic!("{other:?}"),
    }
}

/// A ring got two timers if its expiry took exactly one step and also redelivered a message to a
/// parked pop. The second timer outlived the ring and crashed the process.
#[test]
fn delete_during_expiry_leaves_no_timer() {
    let mut fixture = TestShard::new();
    fixture.configure(0, QueueOptions { ttl_ms: Some(2_000), ..QueueOptions::default() });
    assert_eq!(popped(fixture.pop(0, pop_of("slow"))), 0);
    fixture.push(0, "p", limits::EXPIRE_STEP_MAX);
    let quick = || Pop { auto_ack: true, ..pop_of("quick") };
    while popped(fixture.pop(1, quick())) > 0 {}
    fixture.push(1_500, "p", 1);
    assert_eq!(popped(fixture.pop(1_500, pop_of("quick"))), 1);
    let waiting = Pop { wait_ms: Some(60_000), ..pop_of("quick") };
    assert!(fixture.pop(1_600, waiting).is_none(), "the pop should park");
    // By now the lease has expired and a full step of messages is past its TTL.
    let deleted = fixture.apply(2_600, queen_ephemeral::types::Command::Delete(queue()));
    assert_matches!(deleted, Some(Reply::Deleted { deleted: true, .. }));
    fixture.run_due(1_000_000);
    fixture.shard.check();
    assert_eq!(fixture.shard.next_deadline(), None);
}

/// Deadlines due in many rings were all processed in one iteration, starving requests.
#[test]
fn expiry_work_per_iteration_is_limited() {
    let mut fixture = TestShard::new();
    fixture.configure(0, QueueOptions { ttl_ms: Some(1_000), ..QueueOptions::default() });
    let partitions = 3 * limits::DUE_STEP_MAX;
    for number in 0..partitions {
        fixture.push(0, &format!("p{number}"), 1);
    }
    for iteration in 1..=3 {
        fixture.run_due(2_000);
        let dropped = fixture.shard.statistics().dropped.ttl as usize;
        assert_eq!(dropped, iteration * limits::DUE_STEP_MAX);
        let due = fixture.shard.next_deadline().is_some_and(|at| at <= fixture.now);
        assert_eq!(due, iteration < 3);
    }
    // The limit also applies to many messages in a few rings.
    fixture.push(3_000, "p0", limits::EXPIRE_STEP_MAX);
    fixture.push(3_000, "p1", limits::EXPIRE_STEP_MAX);
    let before = fixture.shard.statistics().dropped.ttl as usize;
    fixture.run_due(5_000);
    let dropped = fixture.shard.statistics().dropped.ttl as usize - before;
    assert_eq!(dropped, limits::EXPIRE_STEP_MAX);
    fixture.shard.check();
}

#[test]
fn leases_expire_in_small_steps() {
    let mut fixture = TestShard::new();
    let (lease_ms, retry_limit) = (Some(1_000), Some(1));
    fixture.configure(0, QueueOptions { lease_ms, retry_limit, ..QueueOptions::default() });
    fixture.push(0, "p", 3_000);
    while popped(fixture.pop(0, pop_of("g"))) > 0 {}
    fixture.run_due(2_000);
    assert_eq!(fixture.shard.statistics().dropped.retry, 1_024);
}

/// Idle timers outlived deleted queues, so short-lived inboxes accumulated them.
#[test]
fn deleted_queue_leaves_no_timer() {
    let mut fixture = TestShard::new();
    for number in 0..10 {
        assert_eq!(popped(fixture.pop(number, pop_of("g"))), 0);
        assert!(fixture.shard.next_deadline().is_some());
        let deleted = fixture.apply(number, queen_ephemeral::types::Command::Delete(queue()));
        assert_matches!(deleted, Some(Reply::Deleted { deleted: true, .. }));
        assert_eq!(fixture.shard.next_deadline(), None);
    }
}

/// A message leaked if it expired while leased by one group and was requeued by another after the
/// TTL was removed: the first group never advanced past it.
#[test]
fn expired_message_is_not_requeued() {
    let mut fixture = TestShard::new();
    let options =
        |ttl_ms| QueueOptions { ttl_ms, lease_ms: Some(60_000), ..QueueOptions::default() };
    fixture.configure(0, options(Some(1_000)));
    assert_eq!(popped(fixture.pop(0, pop_of("keeps"))), 0);
    fixture.push(0, "p", 1);
    let settled = Pop { auto_ack: true, ..pop_of("vanishes") };
    let Some(Reply::Popped(undelivered)) = fixture.pop(1, settled) else {
        panic!("expected a pop reply");
    };
    assert_eq!(undelivered.messages.len(), 1);
    assert_eq!(popped(fixture.pop(2, pop_of("keeps"))), 1);
    fixture.run_due(1_200);
    fixture.configure(1_300, options(None));
    fixture.now = MonoTime::ZERO.after_ms(1_400);
    fixture.shard.requeue(fixture.now, undelivered, &mut fixture.effects);
    fixture.shard.check();
    assert_eq!(popped(fixture.pop(1_500, pop_of("vanishes"))), 0);
    // Both groups missed it, but it counts as one drop, when the last lease expires.
    assert_eq!(fixture.shard.statistics().dropped.ttl, 0);
    fixture.run_due(61_000);
    assert_eq!(fixture.shard.statistics().dropped.ttl, 1);
}

/// A message dropped for one group and then requeued by another was either counted as dropped twice
/// or, given spare capacity, delivered to the group that had skipped it.
#[test]
fn dropped_message_is_not_requeued_or_recounted() {
    let drop_oldest =
        QueueOptions { max_length: Some(1), policy: Policy::DropOldest, ..QueueOptions::default() };
    let short_lived = QueueOptions { ttl_ms: Some(1_000), ..QueueOptions::default() };
    for (options, by_bounds) in [(drop_oldest, true), (short_lived, false)] {
        for has_capacity in [false, true] {
            let mut fixture = TestShard::new();
            fixture.configure(0, options);
            assert_eq!(popped(fixture.pop(0, pop_of("slow"))), 0);
            fixture.push(0, "p", 1);
            let settled = Pop { auto_ack: true, ..pop_of("vanishes") };
            let Some(Reply::Popped(undelivered)) = fixture.pop(1, settled) else {
                panic!("expected a pop reply");
            };
            assert_eq!(undelivered.messages.len(), 1);
            if by_bounds {
                fixture.push(2, "p", 1);
            }
            fixture.run_due(1_200);
            let after = QueueOptions {
                max_length: Some(if has_capacity { 10 } else { 1 }),
                ..QueueOptions::default()
            };
            fixture.configure(1_300, after);
            fixture.now = MonoTime::ZERO.after_ms(1_400);
            fixture.shard.requeue(fixture.now, undelivered, &mut fixture.effects);
            fixture.shard.check();
            let dropped = fixture.shard.statistics().dropped;
            assert_eq!(dropped.bounds, u64::from(by_bounds), "has_capacity: {has_capacity}");
            assert_eq!(dropped.ttl, u64::from(!by_bounds), "has_capacity: {has_capacity}");
            let left = usize::from(by_bounds);
            for group in ["slow", "vanishes"] {
                assert_eq!(
                    popped(fixture.pop(1_500, pop_of(group))),
                    left,
                    "has_capacity: {has_capacity}"
                );
            }
        }
    }
}

/// A requeued message became visible to a group that had registered in the meantime, but that
/// group's parked pop was not woken.
#[test]
fn requeue_wakes_every_eligible_group() {
    let mut fixture = TestShard::with_linger(0);
    let one_of = |group, auto_ack| Pop { batch: 1, auto_ack, ..pop_of(group) };
    assert_eq!(popped(fixture.pop(0, pop_of("first"))), 0);
    fixture.push(0, "p", 2);
    assert_eq!(popped(fixture.pop(1, one_of("first", false))), 1);
    let Some(Reply::Popped(undelivered)) = fixture.pop(2, one_of("first", true)) else {
        panic!("expected a pop reply");
    };
    assert_eq!(undelivered.messages.len(), 1);
    // The new group starts at the leased message, the only one left.
    assert_eq!(popped(fixture.pop(3, pop_of("late"))), 1);
    let waiting = Pop { wait_ms: Some(10_000), ..pop_of("late") };
    assert!(fixture.pop(4, waiting).is_none(), "the pop should park");
    fixture.shard.requeue(fixture.now, undelivered, &mut fixture.effects);
    fixture.shard.check();
    let woken = fixture.effects.drain(..).map(|effect| match effect {
        Effect::Reply { reply, .. } => popped(Some(reply)),
        Effect::Send { .. } | Effect::Queue(_) => panic!("unexpected cross-shard message"),
    });
    assert_eq!(woken.collect::<Vec<_>>(), [1]);
    assert_eq!(popped(fixture.pop(5, pop_of("first"))), 1);
}

/// Groups and partitions were limited separately, but each pair needs a cursor: 2,000 small pushes
/// to a queue with 4,096 groups used over 1 GB.
#[test]
fn cursors_per_queue_are_limited() {
    let mut fixture = TestShard::new();
    for number in 0..limits::GROUPS_MAX {
        assert_eq!(popped(fixture.pop(0, pop_of(&format!("g{number}")))), 0);
    }
    let partitions = limits::QUEUE_CURSORS_MAX / limits::GROUPS_MAX;
    // Time advances between pushes, because the cursor updates of one instant are limited too.
    let end_ms = partitions as u64;
    for ms in 0..end_ms {
        let reply = fixture.push(ms, &format!("p{ms}"), 1);
        assert_matches!(reply, Some(Reply::Pushed(Pushed { count: 1, .. })));
    }
    let reply = fixture.push(end_ms, "one too many", 1);
    assert_matches!(reply, Some(Reply::Rejected(RequestError::QuotaExceeded { .. })));
    let reply = fixture.push(end_ms, "p0", 1);
    assert_matches!(reply, Some(Reply::Pushed(Pushed { count: 1, .. })));
    fixture.apply(end_ms, queen_ephemeral::types::Command::Delete(queue()));
    let mut effects = Vec::new();
    for _ in 0..2 * partitions {
        fixture.shard.run_due(fixture.now, &mut effects);
    }
    assert_matches!(effects[..], [Effect::Reply { reply: Reply::Deleted { .. }, .. }]);
    let reply = fixture.push(end_ms, "one too many", 1);
    assert_matches!(reply, Some(Reply::Pushed(Pushed { count: 1, .. })));
}

/// Writing a log line to a closed stderr crashed the process.
#[test]
fn closed_stderr_does_not_crash_broker() {
    let port = free_port();
    let mut broker = Command::new(env!("CARGO_BIN_EXE_queen"))
        .env_clear()
        .env("PORT", port.to_string())
        .env("QUEEN_BIND_ADDR", "127.0.0.1")
        .env("QUEEN_DURABLE", "off")
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .expect("spawn broker");
    drop(broker.stderr.take());
    let address = (std::net::Ipv4Addr::LOCALHOST, port).into();
    eventually("the broker is healthy", || {
        Client::try_connect(address).is_ok_and(|mut client| client.get("/health").status == 200)
    });
    kill_process(Pid::from_child(&broker), Signal::TERM).expect("signal broker");
    let status = broker.wait().expect("wait for child");
    assert_eq!(status.code(), Some(0), "{status}");
}

/// A core with more replies than its cross-core channel could take livelocked: it flushed the
/// overflow only after receiving input, yet never slept while the channel had space.
#[test]
fn reply_channel_overflow_is_flushed() {
    const POPS_PER_CLIENT: usize = 60;
    let broker = BrokerBuilder::any().start();
    let queue = broker.queue("crowd");
    let target = queue.pop_target("partition=Default&wait=true&timeout=60000&autoAck=true");
    // With an even spread, each core gets twice the channel's capacity.
    let mut clients: Vec<Client> = Vec::new();
    while clients.len() * POPS_PER_CLIENT < 4 * limits::REPLY_CHANNEL_SLOTS {
        let mut client = broker.client();
        client.set_read_timeout(std::time::Duration::from_secs(20));
        client.send_raw(&client.request_bytes("GET", &target, None).repeat(POPS_PER_CLIENT));
        clients.push(client);
        let parked = (clients.len() * POPS_PER_CLIENT) as u64;
        eventually("all pops are parked", || queue.waiting() == parked);
    }
    let payloads: Vec<serde_json::Value> =
        (0..clients.len() * POPS_PER_CLIENT).map(Into::into).collect();
    queue.push_to("Default", &payloads);
    for client in &mut clients {
        for _ in 0..POPS_PER_CLIENT {
            client.read().expect(200);
        }
    }
    assert_eq!(queue.held(), (0, 0));
}

/// Depth reports ignored the response budget, so clients that did not read them could use any amount
/// of memory.
#[test]
fn depth_reports_share_the_response_budget() {
    let (mut shard, budget) = (TestShard::new(), BufferBudget::new(128 << 10));
    shard.shard = shard.shard.with_response_budget(budget.clone());
    for number in 0..100 {
        shard.push(0, &format!("{number:0500}"), 1);
    }
    let mut depth = || {
        let (queue, group) = (queue(), None);
        shard.apply(0, queen_ephemeral::types::Command::Depth { queue, group })
    };
    let reports = [depth(), depth(), depth()];
    assert!(reports.iter().all(|reply| matches!(reply, Some(Reply::Depth(_)))));
    assert_matches!(depth(), Some(Reply::Rejected(RequestError::Overloaded { .. })));
    drop(reports);
    assert_eq!(budget.used_bytes(), 0);
}
