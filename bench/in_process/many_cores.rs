//! Request/reply over several shard cores that all run on this thread. It counts their work, but
//! cannot show cache-line contention.

use std::sync::Arc;

use bytes::Bytes;
use queen_channel::{MeshEndpoint, mesh};
use queen_ephemeral::registry::QueueRegistry;
use queen_ephemeral::shard::Shard;
use queen_ephemeral::types::{Command, Pop, Push};
use queen_server::ShardCore;
use queen_server::core::Delivery;
use queen_types::limits::{REPLY_CHANNEL_SLOTS, REQUEST_CHANNEL_SLOTS};
use queen_types::{GroupName, MonoTime, PartitionName, QueueName, RequestId, TenantId, cores_of};

use crate::harness::{PAYLOAD, registry_config, shard_settings};

pub(crate) const SHARD_COUNTS: [u16; 4] = [1, 2, 8, 32];

/// Pairs of a caller and a responder. They take turns, which averages over their placements.
pub(crate) const PAIRS: usize = 256;

pub(crate) struct ManyCores {
    cores: Vec<ShardCore>,
    /// The service queue and the inbox of each pair.
    queues: Arc<[[String; 2]]>,
    requests: u64,
    round_trips: usize,
    received: usize,
    /// A core sleeps whenever it is idle, so this is the count without busy polling.
    pub(crate) wakeups: u64,
}

impl ManyCores {
    pub(crate) fn new(shards: u16) -> ManyCores {
        let registry = Arc::new(QueueRegistry::new(registry_config(shards)));
        let core = |endpoint: MeshEndpoint<_>| {
            let shard = Shard::new(shard_settings(endpoint.core(), shards), Arc::clone(&registry));
            let mut core = ShardCore::new(endpoint, shard, Arc::clone(&registry));
            assert!(core.try_sleep());
            core
        };
        let mut cores = ManyCores {
            cores: mesh(shards, REQUEST_CHANNEL_SLOTS, REPLY_CHANNEL_SLOTS)
                .into_iter()
                .map(core)
                .collect(),
            queues: (0..PAIRS)
                .map(|pair| [format!("service.{pair}"), format!("inbox.{pair}")])
                .collect(),
            requests: 0,
            round_trips: 0,
            received: 0,
            wakeups: 0,
        };
        for (pair, [service, _]) in Arc::clone(&cores.queues).iter().enumerate() {
            cores.push_and_pop(pair / 8, None, service);
        }
        cores
    }

    pub(crate) fn frames(&self) -> u64 {
        self.cores.iter().map(|core| core.mesh().sent()).sum()
    }

    pub(crate) fn round_trip(&mut self) {
        let pair = self.round_trips % PAIRS;
        let queues = Arc::clone(&self.queues);
        let [service, inbox] = &queues[pair];
        self.push_and_pop(pair, Some(service), inbox);
        self.push_and_pop(pair / 8, Some(inbox), service);
        self.round_trips += 1;
        assert_eq!(self.received, 2 * self.round_trips);
    }

    /// Submits a push and a long poll, and runs the cores until all sleep.
    fn push_and_pop(&mut self, connection: usize, push_to: Option<&str>, pop_from: &str) {
        let name = |queue| QueueName::new(queue).expect("a valid name");
        let push = |queue| Push {
            queue: name(queue),
            partition: PartitionName::DEFAULT,
            payloads: vec![Bytes::from_static(PAYLOAD)],
            ttls_ms: Vec::new(),
            call: None,
            is_publish: false,
        };
        let pop = Pop {
            queue: name(pop_from),
            partition: None,
            group: GroupName::QUEUE_MODE,
            batch: 1,
            wait_ms: Some(30_000),
            since: None,
            is_subscription: false,
            subscriber: None,
            member: None,
            auto_ack: true,
        };
        let core = connection % self.cores.len();
        let now = MonoTime::from_us(self.requests);
        for command in push_to.map(push).map(Command::Push).into_iter().chain([Command::Pop(pop)]) {
            self.requests += 1;
            let request = self.requests;
            let request_id = RequestId { core: core as u16, connection: 0, request, generation: 0 };
            self.cores[core].submit(now, request_id, TenantId::DEFAULT, command);
        }
        let mut awake = 1 << core;
        while let Some(index) = cores_of(awake).next() {
            let core = &mut self.cores[usize::from(index)];
            while core.receive_next(now) {}
            while let Some(completion) = core.next_completion() {
                if let Some(Delivery::Ephemeral(popped)) = completion.response.into_delivery() {
                    self.received += popped.messages.len();
                }
            }
            let woken = core.flush();
            self.wakeups += u64::from(woken.count_ones());
            awake = (awake | woken) & !(u64::from(core.try_sleep()) << index);
        }
    }
}
