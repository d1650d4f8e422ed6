//! Runs the publishes of sessions on their queue's home shard. Each is an ordinary push, which the
//! shard also stores if HTTP clients need it.

use slab::Slab;

use super::message::ToCaller;
use super::router::Router;
use super::services::Context;
use crate::api::envelope;
use crate::types::{Body, Call, CallId, Command, Outcome, Push, Reply, Route};
use queen_types::{PartitionName, QueueName, RequestId};

/// The publishes that wait for the shard's reply.
#[derive(Debug, Default)]
pub(super) struct Publishes {
    /// By request number: the route to the publisher's shard, that shard, and the id there.
    waiting: Slab<(Route, u16, CallId)>,
}

impl Publishes {
    pub(super) fn len(&self) -> usize {
        self.waiting.len()
    }

    /// [`Self::finish`] must follow with the reply, which is among the shard's effects.
    pub(super) fn start(
        &mut self,
        context: &mut Context<'_>,
        from: Route,
        call: &Call,
        ttl_ms: Option<u32>,
    ) {
        let Ok(queue) = QueueName::new(&*call.queue.name) else {
            return;
        };
        let number = self.waiting.insert((from, call.origin.shard, call.id));
        let (payload, publisher) = envelope::published(call);
        let mut push = Command::Push(Push {
            queue,
            partition: PartitionName::DEFAULT,
            payloads: vec![payload],
            ttls_ms: Vec::from_iter(ttl_ms.map(|ttl_ms| Some(ttl_ms.into()))),
            is_publish: true,
            publisher,
        });
        let request_id = RequestId::publish(context.router.core, number as u64);
        context.shard.apply(context.now, request_id, call.queue.tenant, &mut push, context.effects);
    }

    pub(super) fn finish(&mut self, router: &mut Router, request_id: RequestId, reply: Reply) {
        let (route, shard, id) = self.waiting.remove(request_id.request as usize);
        let event = match reply {
            Reply::Rejected(err) => ToCaller::Rejected(Box::new(err.into())),
            _ => ToCaller::Part(0, Outcome::Reply(Body::default())),
        };
        router.tell_caller(route, shard, id, event);
    }
}
