//! Combines the sub-requests of an exchange (acks, pushes and a pop in one HTTP request), and the
//! replies they cause, into one channel frame per core. `exchange` and `receive` open the batches,
//! run their commands, and then send the batches.

use super::ShardCore;
use super::frame::{Frame, ReplyFrame, ShardRequest};
use queen_ephemeral::types::{Command, Reply};
use queen_types::{RequestId, TenantId, cores_of};

/// The requests and replies collected for each core.
#[derive(Debug)]
pub(super) struct Batches {
    /// While `false`, requests and replies are sent at once.
    is_open: bool,
    /// Bitmask of the cores that have requests or replies.
    cores: u64,
    by_core: Vec<(Vec<ShardRequest>, Vec<ReplyFrame<Reply>>)>,
}

impl Batches {
    pub(super) fn new(cores: u16) -> Batches {
        Batches {
            is_open: false,
            cores: 0,
            by_core: (0..cores).map(|_| Default::default()).collect(),
        }
    }
}

/// Empties `items` into a frame. A single item leaves the allocation for reuse.
fn take_frame<T>(
    items: &mut Vec<T>,
    one: fn(Box<T>) -> Frame,
    many: fn(Vec<T>) -> Frame,
) -> Option<Frame> {
    match items.len() {
        0 | 1 => items.pop().map(Box::new).map(one),
        _ => Some(many(std::mem::take(items))),
    }
}

impl ShardCore {
    /// Collects requests and replies until [`ShardCore::send_batches`].
    pub(super) fn open_batches(&mut self) {
        self.batches.is_open = true;
        self.shard.begin_batch();
    }

    pub(super) fn send_request(
        &mut self,
        owner: u16,
        request_id: RequestId,
        tenant: TenantId,
        command: Command<'static>,
    ) {
        let request = ShardRequest { request_id, tenant, command };
        if !self.batches.is_open {
            return self.mesh.send(owner, Frame::Request(Box::new(request)));
        }
        self.batches.cores |= 1 << owner;
        self.batches.by_core[usize::from(owner)].0.push(request);
    }

    pub(super) fn send_reply(&mut self, request_id: RequestId, reply: Reply) {
        let reply = ReplyFrame { request_id, reply };
        if !self.batches.is_open {
            return self.mesh.reply(request_id.core, Frame::Reply(Box::new(reply)));
        }
        self.batches.cores |= 1 << request_id.core;
        self.batches.by_core[usize::from(request_id.core)].1.push(reply);
    }

    pub(super) fn send_batches(&mut self) {
        self.shard.end_batch(&mut self.effects);
        if !self.effects.is_empty() {
            self.dispatch_effects(None);
        }
        self.batches.is_open = false;
        for core in cores_of(std::mem::take(&mut self.batches.cores)) {
            let (requests, replies) = &mut self.batches.by_core[usize::from(core)];
            if let Some(frame) = take_frame(replies, Frame::Reply, Frame::Replies) {
                self.mesh.reply(core, frame);
            }
            if let Some(frame) = take_frame(requests, Frame::Request, Frame::Requests) {
                self.mesh.send(core, frame);
            }
        }
    }
}
