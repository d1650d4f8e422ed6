//! Ends requests early and requeues undelivered messages. `request` calls this after a disconnect,
//! a half-close or a pause, and at shutdown. Work on another thread is ended by a message to it.

use std::sync::Arc;

use super::ShardCore;
use super::frame::Frame;
use super::in_flight::{PendingDurable, PendingRequest};
use queen_durable::types::Command;
use queen_ephemeral::routing;
use queen_ephemeral::types::Popped;
use queen_types::{DEFAULT_PARTITION, MonoTime, RequestId};

impl ShardCore {
    /// Cancels an unfinished request whose client has disconnected. Work that has started continues,
    /// and may still produce a completion, whose messages the caller must requeue.
    pub fn cancel(&mut self, now: MonoTime, request_id: RequestId) {
        match self.in_flight.remove(&request_id) {
            Some(PendingRequest::LongPoll(wait)) if wait.core != self.core => {
                self.mesh.send(wait.core, Frame::Cancel(request_id));
            }
            Some(PendingRequest::Depth(_, core)) if core != self.core => {
                self.mesh.send(core, Frame::Cancel(request_id));
            }
            Some(PendingRequest::Durable(pending)) => {
                self.cancel_durable(now, request_id, &pending)
            }
            Some(PendingRequest::Query(_, cancellation)) => cancellation.on_disconnect(),
            _ => self.run(|shard, effects| shard.cancel(now, request_id, effects)),
        }
        self.retry_missed(now);
    }

    /// Whether a request is an unfinished pop of either class that may wait for messages.
    pub fn is_long_poll(&self, request_id: RequestId) -> bool {
        match self.in_flight.get(&request_id) {
            Some(PendingRequest::LongPoll(_)) => true,
            Some(PendingRequest::Durable(pending)) => pending.is_long_poll,
            _ => self.shard.is_parked(request_id),
        }
    }

    /// Ends a long poll or a slow read early because its client has sent FIN, or the broker that
    /// forwarded it is stopping. Other requests continue.
    pub fn on_half_close(&mut self, now: MonoTime, request_id: RequestId) {
        let core = match self.in_flight.get_mut(&request_id) {
            Some(
                PendingRequest::Query(_, cancellation)
                | PendingRequest::Durable(PendingDurable {
                    cancellation: Some(cancellation), ..
                }),
            ) => return cancellation.on_half_close(),
            Some(&mut PendingRequest::Durable(PendingDurable {
                is_long_poll: true,
                log_group,
                ..
            })) => {
                return self.notify_engine(now, log_group, Command::EndWait { request_id });
            }
            Some(PendingRequest::Depth(_, core)) => *core,
            Some(PendingRequest::LongPoll(wait)) => {
                wait.half_closed = true;
                wait.core
            }
            _ => self.core,
        };
        if core == self.core {
            self.run(|shard, effects| shard.on_half_close(now, request_id, effects));
        } else {
            self.mesh.send(core, Frame::HalfClose(request_id));
        }
        self.retry_missed(now);
    }

    /// Returns undelivered messages to their owning shards, without charging a delivery attempt.
    /// An undelivered gap goes to the next pop.
    pub fn requeue(&mut self, now: MonoTime, mut popped: Popped) {
        while !popped.is_empty() {
            let tenant = popped.tenant;
            let queue = Arc::clone(&popped.queue);
            let owner = |partition: &str| routing::owner(tenant, &queue, partition, self.shards);
            let gap_partition = popped.gap_partition.as_deref().unwrap_or(DEFAULT_PARTITION);
            let owner_of_first =
                owner(popped.messages.first_partition().map_or(gap_partition, |it| it));
            let part = Popped {
                charge: Default::default(),
                queue: Arc::clone(&queue),
                messages: popped.messages.extract(|partition| owner(partition) == owner_of_first),
                gap_partition: popped.gap_partition.take(),
                ..popped
            };
            if owner_of_first == self.core {
                self.run(|shard, effects| shard.requeue(now, part, effects));
            } else {
                self.mesh.send(owner_of_first, Frame::Requeue(Box::new(part)));
            }
            popped.gap = false;
            popped.queue = queue;
        }
        self.retry_missed(now);
    }

    /// Rejects the ephemeral long polls and waiting calls of all shards after a pause.
    pub fn reject_all_waiters(&mut self, now: MonoTime) {
        for core in (0..self.shards).filter(|&core| core != self.core) {
            self.mesh.send(core, Frame::Pause);
        }
        self.reject_local_waiters(now);
    }

    pub(super) fn reject_local_waiters(&mut self, now: MonoTime) {
        self.messaging.on_paused(now, &mut self.shard, &mut self.effects);
        self.run(|shard, effects| shard.reject_all_waiters(now, effects));
    }

    /// Begins shutdown: parked long polls return empty, and new ones do not wait. Waiting calls fail.
    ///
    /// The engine ends the durable long polls, because it may be committing a lease for one.
    pub fn stop(&mut self, now: MonoTime) {
        self.stopping = true;
        self.messaging.stop(now, &mut self.shard, &mut self.effects);
        self.run(|shard, effects| shard.drain_waiters(now, effects));
        self.retry_missed(now);
    }
}
