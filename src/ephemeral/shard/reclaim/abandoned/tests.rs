//! Tests of abandoned cursors that need access to the shard. The others are in the simulation.

use std::sync::Arc;

use bytes::Bytes;

use crate::api::read_declaration;
use crate::registry::{Attachment, QueueRegistry, RegistryConfig};
use crate::shard::partition::Ring;
use crate::shard::{Effect, Shard, ShardSettings};
use crate::types::{Command, Incarnation, Pop, Push, Reply};
use queen_types::{GroupName, MonoTime, PartitionName, QueueName, RequestId, TenantId};

const IDLE_MS: u64 = 300_000;

/// One shard with one queue, whose messages are in partition `a`.
struct Test {
    shard: Shard,
    now: MonoTime,
}

fn pop(group: &str) -> Pop<'_> {
    Pop {
        queue: QueueName::new("q").unwrap(),
        partition: PartitionName::new("a").ok(),
        group: GroupName::new(group).unwrap(),
        batch: 100,
        wait_ms: None,
        since: None,
        gaps: false,
        transient: false,
        auto_ack: true,
    }
}

fn push() -> Command<'static> {
    Command::Push(Push {
        queue: QueueName::new("q").unwrap(),
        partition: PartitionName::new("a").unwrap(),
        payloads: vec![Bytes::from_static(b"1")].into(),
        ttls_ms: Vec::new(),
    })
}

impl Test {
    fn declared(options: &str) -> Test {
        let mut test = Test::implicit();
        test.call(Command::Configure(Box::new(read_declaration("q", options).unwrap())));
        test
    }

    /// The queue takes 10 messages.
    fn implicit() -> Test {
        let config = RegistryConfig {
            broker_bytes: 8 << 20,
            queue_bytes: 8 << 20,
            queue_length: 10,
            shards: 1,
            ..crate::registry::tests::config()
        };
        let registry = Arc::new(QueueRegistry::new(config).with_abandoned_after(IDLE_MS));
        let settings = ShardSettings {
            incarnation: Incarnation(1),
            shard: 0,
            shards: 1,
            ttl_tick_ms: 100,
            linger_ms: 60_000,
            implicit_idle_ms: IDLE_MS,
        };
        Test { shard: Shard::new(settings, registry), now: MonoTime::ZERO }
    }

    fn call(&mut self, mut command: Command<'_>) -> Reply {
        let mut effects = Vec::new();
        self.shard.apply(
            self.now,
            RequestId::part(0, 0),
            TenantId::DEFAULT,
            &mut command,
            &mut effects,
        );
        let reply = effects.into_iter().find_map(|effect| match effect {
            Effect::Reply { reply, .. } => Some(reply),
            _ => None,
        });
        reply.expect("the reply is not deferred")
    }

    /// Pushes a message and lets a second pass. Returns whether the push was accepted.
    fn push(&mut self) -> bool {
        let reply = self.call(push());
        self.now = self.now.after_ms(1_000);
        while self.shard.next_deadline().is_some_and(|at| at <= self.now) {
            self.shard.run_due(self.now, &mut Vec::new());
        }
        matches!(reply, Reply::Pushed(_))
    }

    fn ring(&self) -> &Ring {
        self.shard.store.rings.iter().next().unwrap().1
    }

    fn subscribe(&mut self) -> Attachment {
        let tenant = self.shard.store.registry.tenant(TenantId::DEFAULT).unwrap();
        let attachment = self.shard.attach(self.now, &tenant, "q", &mut Vec::new()).unwrap();
        attachment.keep();
        attachment.set_forwards_pushes(true);
        attachment.set_has_subscribers(true);
        attachment
    }
}

#[test]
fn departed_visitors_add_no_work_to_pushes_evictions_and_expiry() {
    for options in
        [r#"{"maxLength":10,"policy":"dropOldest"}"#, r#"{"ttlMs":10000}"#, r#"{"ttlMs":0}"#]
    {
        let mut test = Test::declared(options);
        for number in 0..20 {
            let partition = PartitionName::new("a").ok().filter(|_| number % 2 == 0);
            test.call(Command::Pop(Pop { partition, ..pop(&number.to_string()) }));
        }
        let queue = test.shard.store.registry.peek(TenantId::DEFAULT, "q").unwrap();
        let skipped =
            || queue.groups_since(0)[..20].iter().map(|it| it.losses.skipped()).sum::<u64>();
        let mut visits = 0;
        for second in 0..1_000 {
            let before = skipped();
            assert!(test.push());
            test.call(Command::Pop(pop("live")));
            // A cursor that wakes reports its skips.
            let was_visited = skipped() > before || test.ring().cursors.awake_count() > 1;
            visits += u32::from(second > IDLE_MS / 1_000 && was_visited);
        }
        assert!(visits < 10, "{options}: {visits}");

        test.call(Command::Depth { queue: QueueName::new("q").unwrap(), group: None });
        assert_eq!(skipped(), 20 * (1_000 - queue.length()));
    }
}

#[test]
fn partition_without_cursors_keeps_nothing_that_subscribers_have_received() {
    let mut test = Test::implicit();
    assert!(test.push());
    let _subscriber = test.subscribe();
    assert!(test.push());
    assert_eq!(test.ring().slots.live(), 1);
}

#[test]
fn full_declared_topic_recommends_publishing() {
    let mut test = Test::declared("{}");
    let _subscriber = test.subscribe();
    assert!((0..10).all(|_| test.push()));
    let Reply::Rejected(err) = test.call(push()) else { panic!("the queue is not full") };
    assert!(err.to_string().contains(r#""publish": true"#), "{err}");
}

#[test]
fn transient_group_blocks_pushes_to_subscribers_only_for_the_idle_time() {
    for transient in [true, false] {
        let mut test = Test::implicit();
        let _subscriber = test.subscribe();
        test.call(Command::Pop(Pop { transient, ..pop("tool") }));
        for second in 0..1_000 {
            let is_abandoned = transient && second >= IDLE_MS / 1_000;
            assert_eq!(test.push(), second < 10 || is_abandoned, "{second}");
        }
        test.shard.check();
    }
}
