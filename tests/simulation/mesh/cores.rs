//! Runs several cores on one thread, simulating sleep, stalls and clock skew.

use std::sync::Arc;

use queen_channel::mesh;
use queen_ephemeral::registry::{QueueRegistry, RegistryConfig};
use queen_ephemeral::shard::{Shard, ShardSettings};
use queen_ephemeral::types::Incarnation;
use queen_messaging::SharedMessaging;
use queen_server::ShardCore;
use queen_server::core::frame::Frame;
use queen_types::MonoTime;

use crate::effect_hash;

#[derive(Clone, Copy, Debug)]
pub(crate) struct MeshConfig {
    pub(crate) cores: u16,
    pub(crate) request_slots: usize,
    pub(crate) reply_slots: usize,
    /// Whether an idle core sleeps and receives nothing until it is woken. Exposes lost wake-ups.
    pub(crate) sleeps: bool,
    /// Unit of clock skew. Each core's clock lags by a small multiple of it.
    pub(crate) lag_us: u64,
    pub(crate) incarnation: u64,
    pub(crate) broker_bytes: u64,
    pub(crate) queue_bytes: u64,
    pub(crate) queue_length: u64,
    pub(crate) lease_ms: u64,
    pub(crate) retry_limit: u32,
    pub(crate) ttl_tick_ms: u64,
    pub(crate) linger_ms: u64,
    pub(crate) idle_ms: u64,
}

#[derive(Debug)]
pub(crate) struct Mesh {
    pub(crate) config: MeshConfig,
    pub(crate) now: MonoTime,
    pub(crate) cores: Vec<ShardCore>,
    pub(crate) registry: Arc<QueueRegistry>,
    asleep: Vec<bool>,
    stalled_until: Vec<MonoTime>,
    /// Number of wake-ups sent.
    pub(crate) wakeups: u64,
}

impl Mesh {
    pub(crate) fn new(config: MeshConfig) -> Mesh {
        Mesh::with_registry(config, |registry| registry)
    }

    pub(crate) fn with_registry(
        config: MeshConfig,
        adjust: impl FnOnce(QueueRegistry) -> QueueRegistry,
    ) -> Mesh {
        effect_hash::start_run();
        let registry = Arc::new(adjust(QueueRegistry::new(RegistryConfig {
            broker_bytes: config.broker_bytes,
            queue_bytes: config.queue_bytes,
            queue_length: config.queue_length,
            lease_ms: config.lease_ms,
            retry_limit: config.retry_limit,
            rate: None,
            require_grant: false,
            tenants: 10,
            shards: config.cores,
            group_expires_ms: None,
            max_ttl_ms: None,
        })));
        let endpoints = mesh(config.cores, config.request_slots, config.reply_slots);
        let core = |port: queen_channel::MeshEndpoint<_>| {
            let settings = ShardSettings {
                incarnation: Incarnation(config.incarnation),
                shard: port.core(),
                shards: config.cores,
                ttl_tick_ms: config.ttl_tick_ms,
                linger_ms: config.linger_ms,
                implicit_idle_ms: config.idle_ms,
            };
            let shard = Shard::new(settings, Arc::clone(&registry));
            ShardCore::new(port, shard, SharedMessaging::new(&registry, 0))
                .with_overflow_limit(config.request_slots * 4_096)
        };
        let cores: Vec<ShardCore> = endpoints.into_iter().map(core).collect();
        Mesh {
            config,
            // Start late enough that no lagging clock underflows.
            now: MonoTime::from_us(10_000),
            asleep: vec![false; cores.len()],
            stalled_until: vec![MonoTime::ZERO; cores.len()],
            cores,
            registry,
            wakeups: 0,
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.cores.len()
    }

    fn lag_us(&self, core: usize) -> u64 {
        [1, 3, 0, 2][core % 4] * self.config.lag_us
    }

    /// The time on a core's lagging clock.
    pub(crate) fn now_of(&self, core: usize) -> MonoTime {
        MonoTime::from_us(self.now.as_us().saturating_sub(self.lag_us(core)))
    }

    /// Keeps a core from running for `ms`.
    pub(crate) fn stall(&mut self, core: usize, ms: u64) {
        self.stalled_until[core] = self.now.after_ms(ms);
    }

    pub(crate) fn end_stalls(&mut self) {
        self.stalled_until.fill(MonoTime::ZERO);
    }

    pub(crate) fn is_stalled(&self, core: usize) -> bool {
        self.stalled_until[core] > self.now
    }

    pub(crate) fn is_asleep(&self, core: usize) -> bool {
        self.asleep[core]
    }

    /// The next frame from `from`, if the core is awake.
    pub(crate) fn take_frame(&mut self, core: usize, from: usize) -> Option<Frame> {
        if self.asleep[core] || self.is_stalled(core) || core == from {
            return None;
        }
        self.cores[core].mesh_mut().receive_from(from as u16).inspect(effect_hash::record)
    }

    /// Ends a core's loop iteration and delivers its wake-ups.
    pub(crate) fn end_iteration(&mut self, core: usize) {
        let woken = self.cores[core].flush();
        effect_hash::record_state(&self.cores[core]);
        for other in (0..self.len()).filter(|other| woken & (1 << other) != 0) {
            self.wakeups += 1;
            self.asleep[other] = false;
            self.cores[other].wake();
        }
    }

    /// Tries to put a core to sleep and returns whether it is asleep.
    pub(crate) fn try_sleep(&mut self, core: usize) -> bool {
        if self.config.sleeps && !self.asleep[core] {
            self.asleep[core] = self.cores[core].try_sleep();
        }
        self.asleep[core]
    }

    /// Number of frames in channels and overflow queues.
    pub(crate) fn frames_in_flight(&self) -> usize {
        let mut count = 0;
        for core in &self.cores {
            count += core.mesh().overflow_len();
            for from in 0..self.len() as u16 {
                count += core.mesh().queued(from);
            }
        }
        count
    }

    /// Returns the running core with the earliest deadline at or before `until`.
    pub(crate) fn next_due(&self, until: MonoTime) -> Option<(usize, MonoTime)> {
        let due = |core: usize| {
            let next = self.cores[core].next_deadline()?.as_us();
            let next = MonoTime::from_us(next.saturating_add(self.lag_us(core)));
            (next <= until && !self.is_stalled(core)).then_some((core, next))
        };
        (0..self.len()).filter_map(due).min_by_key(|&(_, at)| at)
    }
}
