//! Drives a single shard directly, bypassing sockets and JSON.

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use queen_ephemeral::registry::{QueueRegistry, RegistryConfig};
use queen_ephemeral::shard::{Effect, Shard, ShardSettings};
use queen_ephemeral::types::{
    Ack, AckItem, AckOutcome, AckStatus, Command, Configure, Incarnation, MessageId, Pop, Push,
    Pushed, QueueOptions, Reply,
};
use queen_types::{GroupName, MonoTime, PartitionName, QueueName, RequestId, TenantId};

const INCARNATION: Incarnation = Incarnation(0x1a2b_3c4d_5e6f_7a8b);

/// The same payload size as in the load tests.
pub(crate) const PAYLOAD: &[u8] = &[b'7'; 256];

#[derive(Clone, Copy, Debug)]
pub(crate) struct Target<'a> {
    pub(crate) queue: &'a str,
    /// `None` means the default partition for a push, and any partition for a pop.
    pub(crate) partition: Option<&'a str>,
}

/// The queue declared by [`Harness::new`].
pub(crate) const DECLARED: Target<'static> = Target { queue: "presence", partition: None };

/// A shard with one declared queue.
pub(crate) struct Harness {
    shard: Shard,
    now: MonoTime,
    request_id: RequestId,
    effects: Vec<Effect>,
}

impl Harness {
    pub(crate) fn new(options: QueueOptions) -> Harness {
        let directory = Arc::new(QueueRegistry::new(registry_config(1)));
        let settings = shard_settings(0, 1);
        let mut harness = Harness {
            shard: Shard::new(settings, directory),
            now: MonoTime::ZERO,
            request_id: RequestId { core: 0, connection: 0, request: 0, generation: 0 },
            effects: Vec::new(),
        };
        let declared = harness.apply(Command::Configure(Configure {
            queue: name(DECLARED),
            options,
            options_as_sent: Cow::Borrowed("{}"),
            stored: false,
        }));
        assert!(matches!(declared, Some(Reply::Configured { .. })));
        harness
    }

    /// Advances the clock by 1 µs, applies `command` and returns the last reply.
    fn apply(&mut self, mut command: Command<'_>) -> Option<Reply> {
        self.now = MonoTime::from_us(self.now.as_us() + 1);
        self.request_id.request += 1;
        let tenant = TenantId::DEFAULT;
        self.shard.apply(self.now, self.request_id, tenant, &mut command, &mut self.effects);
        // A pop on many partitions may take several events.
        while self.effects.is_empty() && matches!(command, Command::Pop(Pop { wait_ms: None, .. }))
        {
            self.now = MonoTime::from_us(self.now.as_us() + 1);
            self.shard.run_due(self.now, &mut self.effects);
        }
        let last = self.effects.pop();
        self.effects.clear();
        last.map(|effect| match effect {
            Effect::Reply { reply, .. } => reply,
            Effect::Send { .. } => panic!("a single shard must not send shard messages"),
        })
    }

    /// Pushes one message, which wakes a pop if one is parked.
    pub(crate) fn push(&mut self, to: Target<'_>) -> Option<Reply> {
        let partition = to.partition.map_or(PartitionName::DEFAULT, partition);
        self.apply(Command::Push(Push {
            queue: name(to),
            partition,
            payloads: vec![Bytes::from_static(PAYLOAD)],
            ttls_ms: Vec::new(),
            call: None,
            is_publish: false,
        }))
    }

    /// Pops one message.
    pub(crate) fn pop(
        &mut self,
        from: Target<'_>,
        auto_ack: bool,
        wait_ms: Option<u64>,
    ) -> Option<Reply> {
        self.apply(Command::Pop(Pop {
            queue: name(from),
            partition: from.partition.map(partition),
            group: GroupName::QUEUE_MODE,
            batch: 1,
            wait_ms,
            since: None,
            is_subscription: false,
            subscriber: None,
            member: None,
            auto_ack,
        }))
    }

    /// Pops one message, which must exist, and returns its sequence number.
    pub(crate) fn pop_one(&mut self, from: Target<'_>, auto_ack: bool) -> u64 {
        match self.pop(from, auto_ack, None) {
            Some(Reply::Popped(popped)) => popped.messages[0].sequence,
            other => panic!("expected a message, got {other:?}"),
        }
    }

    /// Acknowledges a message of the declared queue.
    pub(crate) fn ack(&mut self, id: &str) {
        let reply = self.apply(Command::Ack(Ack {
            queue: name(DECLARED),
            group: GroupName::QUEUE_MODE,
            acks: vec![AckItem {
                id: Cow::Borrowed(id),
                status: AckStatus::Completed,
                attempts: None,
            }],
        }));
        match reply {
            Some(Reply::Acked(outcomes)) => assert_eq!(outcomes, [AckOutcome::Acked]),
            other => panic!("expected an ack reply, got {other:?}"),
        }
    }

    /// Pushes `count` messages to the declared queue.
    pub(crate) fn push_many(&mut self, count: u64) {
        for _ in 0..count {
            let pushed = self.push(DECLARED);
            assert!(matches!(pushed, Some(Reply::Pushed(Pushed { count: 1, .. }))));
        }
    }
}

fn name(to: Target<'_>) -> QueueName<'_> {
    QueueName::new(to.queue).expect("a valid name")
}

fn partition(name: &str) -> PartitionName<'_> {
    PartitionName::new(name).expect("a valid name")
}

/// The id of a message in the `Default` partition.
pub(crate) fn id_of(sequence: u64) -> String {
    let id = MessageId { incarnation: INCARNATION, partition: "Default", sequence };
    id.to_string()
}

pub(crate) fn registry_config(shards: u16) -> RegistryConfig {
    RegistryConfig {
        broker_bytes: 1 << 30,
        queue_bytes: 1 << 28,
        queue_length: 1 << 20,
        lease_ms: 30_000,
        retry_limit: 5,
        rate: None,
        require_grant: false,
        tenants: 10,
        shards,
        group_expires_ms: None,
        max_ttl_ms: None,
    }
}

pub(crate) fn shard_settings(shard: u16, shards: u16) -> ShardSettings {
    ShardSettings {
        incarnation: INCARNATION,
        shard,
        shards,
        ttl_tick_ms: 100,
        linger_ms: 60_000,
        implicit_idle_ms: 600_000,
    }
}
