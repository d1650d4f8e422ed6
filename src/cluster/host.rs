//! The [`Host`] trait, through which this crate executes and answers requests without knowing
//! their contents.

use std::io;
use std::rc::Rc;

use bytes::Bytes;
use uuid::Uuid;

use super::link::{CHUNK_BYTES, Link};
use super::view::BrokerInfo;
use super::{LinkEvent, MessageLink, PeerRequest, PeerResponse, frame};
use queen_types::{BufferBudgets, LogGroup, RequestId, TenantId};

/// The callbacks through which forwarding uses the server on one core.
pub trait Host {
    /// Executes a request on this broker and responds to it, now or later.
    fn execute(&self, request_id: RequestId, request: &PeerRequest, decoded: Decoded);

    /// Returns a future that decodes the request, if that is too expensive for this core.
    fn prepare(&self, request: &PeerRequest) -> Option<Preparation>;

    /// Cancels a request passed to [`Self::execute`].
    fn cancel(&self, request_id: RequestId);

    /// Stops a request passed to [`Self::execute`] from waiting for messages, because its client
    /// has closed its sending side, or the broker that forwarded it is stopping.
    fn on_half_close(&self, request_id: RequestId);

    /// Whether a request passed to [`Self::execute`] is an unfinished pop that may wait for messages.
    fn is_long_poll(&self, _request_id: RequestId) -> bool {
        false
    }

    /// Releases, on this broker, a lease whose messages did not reach the client.
    fn release(&self, lease_id: Uuid);

    /// Passes the leader's response on to the client.
    fn on_leader_response(&self, request_id: RequestId, response: PeerResponse);

    /// Responds with an error.
    fn fail(&self, request_id: RequestId, payload: &[u8], error: LeaderError);

    fn on_link_event(&self, _event: LinkEvent) {}

    /// Handles a one-way message. Returns `false` if it is malformed, which closes its link.
    fn on_message(&self, _link: u32, _fields: &[u8], _body: Bytes) -> bool {
        false
    }

    /// Whether the host still expects messages on a link that this core has opened.
    fn uses_link(&self, _link: u32) -> bool {
        false
    }

    fn budgets(&self) -> BufferBudgets;

    /// The tenant of a request, or `None` if the broker has no tenants.
    fn tenant(&self, _payload: &[u8]) -> Option<TenantId> {
        None
    }

    /// Whether one of the partitions with these hashes may have a push that the leader does not know
    /// of, in this broker's spool (the disk buffer for pushes that cannot be committed yet) or on its
    /// way there.
    fn has_unannounced_push(&self, log_group: LogGroup, partitions: &[u64]) -> bool;
}

/// The [`Host`]'s decoded form of an expensive request. It travels with the request within one
/// broker, so that the core never decodes it.
pub type Decoded = Option<Box<dyn std::any::Any + Send>>;

/// The future returned by [`Host::prepare`].
pub type Preparation = std::pin::Pin<Box<dyn Future<Output = Decoded>>>;

/// Why a [`LeaderClient`](crate::LeaderClient) has no response for a request.
#[derive(Debug)]
pub enum LeaderError {
    /// Not executed, because too many bytes are in transit.
    Overloaded,
    /// Not executed, for the given reason.
    Unavailable(String),
    /// A long poll or waiting query that shutdown has cancelled. It may have been executed.
    Stopping,
    /// Sent, but the link closed for the given reason before the response arrived.
    OutcomeUnknown(String),
}

/// Reports a new link to `host`, and returns its id.
pub(super) fn open_link(link: &Rc<Link>, broker: Option<&BrokerInfo>, host: &dyn Host) -> u32 {
    let link = MessageLink::new(link, broker);
    let id = link.id;
    host.on_link_event(LinkEvent::Opened(link));
    id
}

/// Passes a received message to `host`.
pub(super) fn receive(host: &dyn Host, link: u32, fields: Bytes, body: Bytes) -> io::Result<()> {
    // A small body would keep the whole read buffer alive.
    let body = if body.len() <= CHUNK_BYTES { Bytes::copy_from_slice(&body) } else { body };
    if host.on_message(link, &fields, body) { Ok(()) } else { Err(frame::protocol_error()) }
}
