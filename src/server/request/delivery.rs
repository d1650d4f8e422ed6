//! Tracks popped messages until the last byte of their response has been written to the socket.

use uuid::Uuid;

use crate::cluster::RemoteDelivery;
use crate::ephemeral::types::{Popped, Reply};
use crate::server::core::exchange::popped_by;
use crate::types::Charge;

/// Messages to requeue, without charging an attempt, if their response cannot be written.
#[derive(Debug)]
pub enum UnsentDelivery {
    Ephemeral(Popped),
    /// Ephemeral messages from a queue on another broker.
    Remote(RemoteDelivery),
    Durable {
        lease_id: Uuid,
    },
}

impl UnsentDelivery {
    pub(crate) fn from_lease(lease_id: Option<Uuid>) -> Option<UnsentDelivery> {
        lease_id.map(|lease_id| UnsentDelivery::Durable { lease_id })
    }

    /// Returns `None` if the reply delivers no messages.
    #[inline]
    pub(crate) fn from_ephemeral(reply: Reply) -> Option<UnsentDelivery> {
        popped_in(reply).map(Self::from)
    }
}

/// Returns the messages that a reply delivers, if any.
#[inline]
pub(crate) fn popped_in(reply: Reply) -> Option<Popped> {
    match reply {
        Reply::Popped(popped) if !popped.messages.is_empty() => Some(popped),
        Reply::Exchanged(exchanged) => popped_by(*exchanged),
        _ => None,
    }
}

impl From<Popped> for UnsentDelivery {
    /// Releases the messages' share of the response budget, which now counts the encoded response.
    fn from(popped: Popped) -> UnsentDelivery {
        UnsentDelivery::Ephemeral(Popped {
            charge: Charge::NONE,
            ..popped
        })
    }
}
