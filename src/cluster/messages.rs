//! One-way messages on peer links, in either direction. Their contents are the `Host`'s concern.
//!
//! Nothing is acknowledged or repeated. The host is told when a link closes, and must assume that
//! any message on it may have been lost.

use std::cell::Cell;
use std::rc::Rc;

use bytes::Bytes;

use super::frame::Frame;
use super::link::Link;
use super::view::BrokerInfo;
use queen_types::{BrokerNumber, MonoTime, TenantId};

thread_local! {
    static LAST_ID: Cell<u32> = const { Cell::new(0) };
}

/// The sending side of a link.
#[derive(Clone)]
pub struct MessageLink {
    /// Unique on this core.
    pub id: u32,
    /// The broker to which this core has opened the link, and its incarnation. `None` if this core
    /// has accepted the link.
    pub broker: Option<(BrokerNumber, u64)>,
    link: Rc<Link>,
}

/// What happens on the links of a core.
pub enum LinkEvent {
    /// On an accepted link, send nothing until a message has arrived. The peer may have opened it
    /// only for durable requests or a spool replay, and a message would then close it.
    Opened(MessageLink),
    /// The link closes once `Host::uses_link` is false, so it must not be used for anything new.
    Retired(u32),
    Closed(u32),
    /// Occurs a few times per second while there are other brokers.
    Tick,
}

impl MessageLink {
    pub(super) fn new(link: &Rc<Link>, broker: Option<&BrokerInfo>) -> MessageLink {
        let id = LAST_ID.get().wrapping_add(1);
        LAST_ID.set(id);
        MessageLink { id, broker: broker.and_then(BrokerInfo::identity), link: Rc::clone(link) }
    }

    /// Queues a message. It may overtake large ones, unless they have the same `order_key`.
    pub fn send(&self, order_key: u32, tenant: Option<TenantId>, fields: Bytes, body: Bytes) {
        self.link.send_ordered(order_key, tenant, &Frame::Message { fields, body });
    }

    /// Whether too much is unsent to add a body of `bytes`.
    pub fn is_congested(&self, tenant: Option<TenantId>, bytes: usize) -> bool {
        self.link.is_congested(tenant, bytes)
    }

    /// Like [`Self::send`], for the reply to a call, which counts towards the response budget.
    pub fn send_reply(&self, order_key: u32, tenant: Option<TenantId>, fields: Bytes, body: Bytes) {
        self.link.send_reply(order_key, tenant, &Frame::Message { fields, body });
    }

    /// Takes the place of [`Self::is_congested`] for a reply.
    pub fn has_room_for_reply(
        &self,
        tenant: Option<TenantId>,
        bytes: usize,
        now: MonoTime,
    ) -> bool {
        self.link.has_room_for_reply(tenant, bytes, now)
    }

    /// Whether the worker that has sent the reply with this key should pause.
    pub fn has_backpressure(&self, order_key: u32, now: MonoTime) -> bool {
        self.link.has_backpressure(order_key, now)
    }

    /// Whether the peer has missed a ping.
    pub fn is_stalled(&self, now: MonoTime) -> bool {
        self.link.is_stalled(now)
    }
}
