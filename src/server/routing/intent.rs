//! The result of decoding a request.

use std::sync::Arc;

use crate::dashboard::Asset;
use crate::monitoring::activity::ActivityRequest;
use crate::monitoring::connections::ConnectionsRequest;
use crate::monitoring::{BrokerState, BrokerView, LocalResponse};
use queen_api::{ApiError, ErrorEnvelope, JsonResponse, Request};
use queen_auth::Scope;
use queen_catalog::GrantOp;
use queen_catalog::api::PolicyRequest;
use queen_durable::query::Query;
use queen_durable::types::Command as DurableCommand;
use queen_ephemeral::api::listing::ListRequest;
use queen_ephemeral::types::Command;
use queen_messaging::api::subscribe::Subscription;
use queen_messaging::types::{ListMembers, NewCall};
use queen_types::PauseTarget;

pub(super) type LocalHandler = fn(&BrokerState, &Request<'_>) -> Result<LocalResponse, ApiError>;

/// A decoded request, ready to execute.
pub(crate) enum Intent<'a> {
    Ephemeral(Command<'a>),
    RequestReply(Box<NewCall>),
    Members(ListMembers),
    Listing(ListRequest),
    Activity(Box<ActivityRequest>),
    Connections(Arc<ConnectionsRequest>),
    /// With the token's scope, against which the engine checks ids.
    Durable(Box<DurableCommand>, Option<Arc<Scope>>),
    Query(Box<dyn Query>, ErrorEnvelope),
    Policies(PolicyRequest),
    Grants(Box<GrantOp>),
    System(fn(&BrokerView<'_>) -> JsonResponse),
    Local(LocalHandler),
    /// Resumes (`true`) or pauses (`false`) one or more targets.
    SetEnabled(Vec<(PauseTarget, bool)>),
    Asset(&'static Asset),
    PeerLink,
    Session,
    Subscribe(Box<Subscription>),
}

// See the size limit of `Command`.
const _: () = assert!(size_of::<Result<Intent<'_>, ApiError>>() <= 128);

impl Intent<'_> {
    /// Whether the client has asked to wait for messages or a reply.
    #[inline]
    pub(crate) fn is_long_poll(&self) -> bool {
        match self {
            Intent::Ephemeral(Command::Pop(pop)) => pop.wait_ms.is_some(),
            Intent::Durable(command, _) => command.is_long_poll(),
            Intent::Query(query, _) => query.is_long_poll(),
            Intent::RequestReply(_) => true,
            _ => false,
        }
    }

    /// Whether the response is about as small as the request, or smaller.
    #[inline]
    pub(crate) fn has_small_response(&self) -> bool {
        match self {
            Intent::Ephemeral(command) => matches!(command, Command::Push(_) | Command::Ack(_)),
            Intent::Durable(command, _) => matches!(**command, DurableCommand::Push(_)),
            _ => false,
        }
    }

    /// Whether the response can deliver messages.
    #[inline]
    pub(crate) fn pops(&self) -> bool {
        match self {
            Intent::Ephemeral(command) => matches!(command, Command::Pop(_)),
            Intent::Durable(command, _) => {
                matches!(**command, DurableCommand::Pop(_) | DurableCommand::AckAndPop { .. })
            }
            _ => false,
        }
    }

    /// Copies what is borrowed from the request.
    pub(crate) fn into_owned(self) -> Intent<'static> {
        match self {
            Intent::Ephemeral(command) => Intent::Ephemeral(command.into_owned()),
            Intent::RequestReply(intent) => Intent::RequestReply(intent),
            Intent::Members(list) => Intent::Members(list),
            Intent::Listing(listing) => Intent::Listing(listing),
            Intent::Activity(request) => Intent::Activity(request),
            Intent::Connections(request) => Intent::Connections(request),
            Intent::Durable(command, scope) => Intent::Durable(command, scope),
            Intent::Query(query, envelope) => Intent::Query(query, envelope),
            Intent::Policies(request) => Intent::Policies(request),
            Intent::Grants(op) => Intent::Grants(op),
            Intent::System(handler) => Intent::System(handler),
            Intent::Local(handler) => Intent::Local(handler),
            Intent::SetEnabled(switches) => Intent::SetEnabled(switches),
            Intent::Asset(asset) => Intent::Asset(asset),
            Intent::PeerLink => Intent::PeerLink,
            Intent::Session => Intent::Session,
            Intent::Subscribe(subscription) => Intent::Subscribe(subscription),
        }
    }
}
