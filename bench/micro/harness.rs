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

const PAYLOAD: &[u8] = &[b'7'; 256];

/// A shard with one declared queue.
pub(crate) struct Harness {
    shard: Shard,
    now: MonoTime,
    request_id: RequestId,
    effects: Vec<Effect>,
}

impl Harness {
    pub(crate) fn new(options: QueueOptions) -> Harness {
        let directory = Arc::new(QueueRegistry::new(registry_config()));
        let mut harness = Harness {
            shard: Shard::new(shard_settings(), directory),
            now: MonoTime::ZERO,
            request_id: RequestId { core: 0, connection: 0, request: 0, generation: 0 },
            effects: Vec::new(),
        };
        let declared = harness.apply(Command::Configure(Configure {
            queue: queue(),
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
        let last = self.effects.pop();
        self.effects.clear();
        last.map(|effect| match effect {
            Effect::Reply { reply, .. } => reply,
            Effect::Send { .. } | Effect::Queue(_) => {
                panic!("a single shard must not send shard messages")
            }
        })
    }

    /// Pushes one message, which wakes a pop if one is parked.
    pub(crate) fn push(&mut self) -> Option<Reply> {
        self.apply(Command::Push(Push {
            queue: queue(),
            partition: PartitionName::DEFAULT,
            payloads: vec![Bytes::from_static(PAYLOAD)],
            ttls_ms: Vec::new(),
        }))
    }

    /// Pops one message.
    pub(crate) fn pop(&mut self, auto_ack: bool, wait_ms: Option<u64>) -> Option<Reply> {
        self.apply(Command::Pop(Pop {
            queue: queue(),
            partition: None,
            group: GroupName::QUEUE_MODE,
            batch: 1,
            wait_ms,
            since: None,
            auto_ack,
        }))
    }

    /// Pops one message, which must exist, and returns its sequence number.
    pub(crate) fn pop_one(&mut self, auto_ack: bool) -> u64 {
        match self.pop(auto_ack, None) {
            Some(Reply::Popped(popped)) => popped.messages[0].sequence,
            other => panic!("expected a message, got {other:?}"),
        }
    }

    /// Acknowledges a message.
    pub(crate) fn ack(&mut self, id: &str) {
        let reply = self.apply(Command::Ack(Ack {
            queue: queue(),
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

    /// Pushes `count` messages.
    pub(crate) fn push_many(&mut self, count: u64) {
        for _ in 0..count {
            let pushed = self.push();
            assert!(matches!(pushed, Some(Reply::Pushed(Pushed { count: 1, .. }))));
        }
    }
}

fn queue() -> QueueName<'static> {
    QueueName::new("presence").expect("a valid name")
}

/// The id of a message in the `Default` partition.
pub(crate) fn id_of(sequence: u64) -> String {
    let id = MessageId { incarnation: INCARNATION, partition: "Default", sequence };
    id.to_string()
}

fn registry_config() -> RegistryConfig {
    RegistryConfig {
        broker_bytes: 1 << 30,
        queue_bytes: 1 << 28,
        queue_length: 1 << 20,
        lease_ms: 30_000,
        retry_limit: 5,
        rate: None,
        require_grant: false,
        tenants: 10,
        shards: 1,
        group_expires_ms: None,
        max_ttl_ms: None,
    }
}

fn shard_settings() -> ShardSettings {
    ShardSettings {
        incarnation: INCARNATION,
        shard: 0,
        shards: 1,
        ttl_tick_ms: 100,
        linger_ms: 60_000,
        implicit_idle_ms: 600_000,
    }
}
