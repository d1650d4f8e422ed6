//! Routes the shard's effects, and matches replies to the requests of this core. The other modules
//! of `core` call this after each input to the shard. A matched reply becomes a [`Completion`].

use super::frame::{Frame, ReplyFrame, ShardRequest};
use super::in_flight::PendingRequest;
use super::{Completion, Response, ShardCore};
use queen_ephemeral::api::Response as EphemeralResponse;
use queen_ephemeral::shard::Effect;
use queen_ephemeral::types::{Command, Pop, Reply, ShardMessage};
use queen_types::{MonoTime, RequestError, RequestId, TenantId};

impl ShardCore {
    /// Routes the shard's effects to their destinations. The reply to `current` is returned
    /// instead, unless it is [`Reply::Missed`].
    pub(super) fn dispatch_effects(&mut self, current: Option<RequestId>) -> Option<Reply> {
        // Most commands produce only their own reply.
        if let [Effect::Reply { request_id, reply }] = &self.effects[..]
            && Some(*request_id) == current
            && !matches!(reply, Reply::Missed)
            && let Some(Effect::Reply { reply, .. }) = self.effects.pop()
        {
            return Some(reply);
        }
        let mut current_reply = None;
        let mut effects = std::mem::take(&mut self.effects);
        for effect in effects.drain(..) {
            match effect {
                Effect::Reply { request_id, reply }
                    if Some(request_id) == current && !matches!(reply, Reply::Missed) =>
                {
                    assert!(current_reply.is_none(), "duplicate reply");
                    current_reply = Some(reply);
                }
                Effect::Reply { request_id, .. } if request_id == RequestId::NONE => {}
                Effect::Reply { request_id, reply } if request_id.core == self.core => {
                    self.on_reply(request_id, reply);
                }
                Effect::Reply { request_id, reply } => {
                    let frame = Frame::Reply(Box::new(ReplyFrame { request_id, reply }));
                    self.mesh.reply(request_id.core, frame);
                }
                Effect::Queue(event) => {
                    self.messaging.set_crowded_cores(self.mesh.crowded());
                    self.messaging.on_queue_event(event, &self.shard);
                }
                Effect::Send { shard, message } => self.send_message(shard, message),
            }
        }
        self.effects = effects;
        current_reply
    }

    fn send_message(&mut self, shard: u16, message: ShardMessage) {
        // A queue has only one `Evict`, and many replies wait for it.
        let is_reply = matches!(
            message,
            ShardMessage::Evict(_) | ShardMessage::ExpireDone { .. } | ShardMessage::OpDone { .. }
        );
        let frame = Frame::Shard(Box::new(message));
        if is_reply {
            self.mesh.reply(shard, frame);
        } else {
            self.mesh.send(shard, frame);
        }
    }

    /// Handles a request of this core that shard `from` has answered at once.
    #[inline]
    pub(super) fn on_returned(&mut self, from: u16, request: ShardRequest) {
        let reply = request.reply.expect("a returned request has a reply");
        self.on_response(from, request.request_id, EphemeralResponse::new(request.command, reply));
    }

    /// Completes a request with the response of shard `from`. Split acks complete with their last part.
    #[inline]
    pub(super) fn on_response(
        &mut self,
        from: u16,
        request_id: RequestId,
        mut response: EphemeralResponse<'static>,
    ) {
        if let Some(PendingRequest::Acks(mut parts)) = self.in_flight.remove(&request_id) {
            if !parts.join(from, response) {
                self.in_flight.insert(request_id, PendingRequest::Acks(parts));
                return;
            }
            response = parts.finish();
        }
        let response = Response::Ephemeral(response);
        self.completions.push_back(Completion { request_id, response });
    }

    /// Handles a reply that comes without its command.
    pub(super) fn on_reply(&mut self, request_id: RequestId, reply: Reply) {
        if matches!(reply, Reply::Missed) {
            self.missed.push_back(request_id);
            return;
        }
        let response = match self.in_flight.remove(&request_id) {
            Some(PendingRequest::Command(command) | PendingRequest::Depth(command, _)) => {
                EphemeralResponse::new(command, reply)
            }
            // If the reply needs a command that is no longer kept, the request has been cancelled.
            _ => EphemeralResponse::standalone(reply).unwrap_or(EphemeralResponse::Gone),
        };
        let response = Response::Ephemeral(response);
        self.completions.push_back(Completion { request_id, response });
    }

    /// Retries the long polls that missed, which cannot be done while effects are being dispatched.
    #[inline]
    pub(super) fn retry_missed(&mut self, now: MonoTime) {
        while let Some(request_id) = self.missed.pop_front() {
            self.retry_long_poll(now, request_id);
        }
    }

    /// Parks a long poll again on its home shard, unless it has timed out or its client has left.
    fn retry_long_poll(&mut self, now: MonoTime, request_id: RequestId) {
        let Some(PendingRequest::LongPoll(wait)) = self.in_flight.get(&request_id) else {
            return;
        };
        let core = wait.core;
        let (tenant, pop) = wait.to_retry(now).expect("only pops without a partition can miss");
        if wait.half_closed {
            self.on_reply(request_id, Reply::Gone);
        } else if self.stopping || wait.deadline <= now {
            let empty = Reply::Popped(self.shard.empty_pop(tenant, pop.queue.as_str()));
            self.on_reply(request_id, empty);
        } else if core == self.core {
            self.park_again(now, request_id, tenant, pop);
        } else {
            self.send_request(core, request_id, tenant, Command::Pop(pop));
        }
    }

    fn park_again(
        &mut self,
        now: MonoTime,
        request_id: RequestId,
        tenant: TenantId,
        pop: Pop<'static>,
    ) {
        if self.registry.paused() {
            self.on_reply(request_id, Reply::Rejected(RequestError::Paused));
            return;
        }
        let mut command = Command::Pop(pop);
        self.run(|shard, effects| shard.apply(now, request_id, tenant, &mut command, effects));
    }
}
