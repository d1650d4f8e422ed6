//! A row of the route table: the requests that it matches, and the handler that decodes them.

use std::sync::Arc;

use super::intent::{Intent, LocalHandler};
use super::scope;
use crate::dashboard;
use crate::monitoring::activity::ActivityRequest;
use crate::monitoring::connections::ConnectionsRequest;
use crate::monitoring::{BrokerView, health};
use queen_api::openapi::Doc;
use queen_api::{ApiError, ErrorEnvelope, JsonResponse, Request};
use queen_auth::{Access, Class, LinkRisk, Scope};
use queen_catalog::GrantOp;
use queen_catalog::api::PolicyRequest;
use queen_durable::permissions;
use queen_durable::query::Query;
use queen_durable::types::Command as DurableCommand;
use queen_ephemeral::api::{listing, push};
use queen_ephemeral::types::Command;
use queen_http::{Method, ParseError};
use queen_messaging::api::{members, request, subscribe};
use queen_types::limits::UNBUDGETED_BYTES;
use queen_types::{PauseTarget, RequestError, TenantId};

pub(super) const BODY_TOO_LARGE_FOR_ROUTE: ParseError = ParseError {
    text: "this route accepts a request body of at most 16 KiB",
    ..ParseError::BODY_TOO_LARGE
};

/// A row of the route table.
pub(crate) struct Route {
    pub(crate) methods: MethodSet,
    /// A path in which `{name}` matches any one segment, and a final `{*name}` the rest of the
    /// path.
    pub(crate) pattern: &'static str,
    /// The part of `pattern` before its first parameter.
    prefix: &'static str,
    /// `None` if the route needs no token.
    pub(crate) access: Option<Access>,
    /// For a route that names no queue, the classes in which a scope must include all names.
    classes: &'static [Class],
    pub(super) handler: Handler,
    pub(super) body_bytes_max: usize,
    pub(crate) is_audited: bool,
    pub(super) overlaps: bool,
    /// The JSON format of this route's tenant and validation errors.
    pub(crate) envelope: ErrorEnvelope,
    /// `None` if the route is not part of the API.
    pub(crate) doc: Option<&'static Doc>,
}

/// Decodes a route's requests. The variant determines where they are executed.
#[derive(Clone, Copy)]
pub(crate) enum Handler {
    /// Runs on the shard that owns the queue or partition. Admission (the pause switch and the
    /// tenant's grant) is checked before decoding.
    Ephemeral(for<'a> fn(&Request<'a>) -> Result<Command<'a>, RequestError>),
    /// Like `Ephemeral`, but admission is checked after decoding, and not at all for an empty push.
    EphemeralPush,
    /// Like `Ephemeral`, but the query string describes a pop. The core with the client's connection
    /// checks it before the command, and runs it afterwards; see `request::next_pop`.
    ThenPop(for<'a> fn(&Request<'a>) -> Result<Command<'a>, RequestError>),
    /// Makes a call, and waits for its reply on the connection's core.
    RequestReply,
    /// Lists the workers and subscribers of a queue, by the same path as a call.
    Members,
    /// The streamed listing of ephemeral queues.
    Listing,
    /// Reads the sampled activity of every broker.
    Activity(fn(&Request<'_>) -> Result<ActivityRequest, ApiError>),
    /// Examines the sessions of every core of every broker.
    Connections(fn(&Request<'_>) -> Result<ConnectionsRequest, ApiError>),
    /// Runs on the leader's durable engine, which orders all writes.
    Durable(fn(&Request<'_>) -> Result<DurableCommand, ApiError>),
    /// A database read that runs on a query worker of the leader.
    Query(QueryHandler),
    /// Reads this broker's copy of the policies, or changes them through the catalog.
    Policies(fn(&Request<'_>) -> Result<PolicyRequest, ApiError>),
    /// Reads or changes the grants of all tenants through the catalog.
    Grants(fn(&Request<'_>) -> Result<GrantOp, ApiError>),
    /// Reports this broker's own state, from the connection's core.
    System(fn(&BrokerView<'_>) -> JsonResponse),
    /// Like `System`, but rendered on an offload thread. Its path must be in [`is_report`](super::router::is_report).
    Local(LocalHandler),
    /// Pauses or resumes the target for all tenants.
    Pause(PauseTarget),
    /// Like `Pause`, for any of the KV and timer switches.
    PauseKvTimers,
    /// A file of the dashboard.
    Dashboard,
    /// Upgrades the connection to a link from another broker.
    PeerLink,
    /// Upgrades the connection to a client's session, which authenticates the client itself.
    Session,
    /// Turns the connection into a session that sends one topic as Server-Sent Events.
    Subscribe,
}

type QueryHandler = fn(&Request<'_>) -> Result<Box<dyn Query>, ApiError>;

/// A set of HTTP methods, one bit each.
pub(crate) type MethodSet = u16;

pub(crate) const GET: MethodSet = bit(Method::Get) | bit(Method::Head);
/// For pops, where HEAD would consume messages without returning them.
pub(crate) const GET_NO_HEAD: MethodSet = bit(Method::Get);
pub(crate) const POST: MethodSet = bit(Method::Post);
pub(crate) const PUT: MethodSet = bit(Method::Put);
pub(crate) const DELETE: MethodSet = bit(Method::Delete);

pub(super) const fn bit(method: Method) -> MethodSet {
    1 << method as u16
}

/// Defines a route that requires `access` when authentication is enabled.
pub(crate) const fn route(
    methods: MethodSet,
    pattern: &'static str,
    access: Access,
    handler: Handler,
) -> Route {
    Route { access: Some(access), ..public(methods, pattern, handler) }
}

/// Defines a route that never requires a token.
pub(crate) const fn public(methods: MethodSet, pattern: &'static str, handler: Handler) -> Route {
    let mut prefix_len = 0;
    while prefix_len < pattern.len() && pattern.as_bytes()[prefix_len] != b'{' {
        prefix_len += 1;
    }
    Route {
        methods,
        pattern,
        prefix: pattern.split_at(prefix_len).0,
        access: None,
        classes: &Class::ALL,
        handler,
        body_bytes_max: UNBUDGETED_BYTES,
        is_audited: false,
        overlaps: false,
        envelope: ErrorEnvelope::Plain,
        doc: None,
    }
}

impl Route {
    pub(crate) const fn envelope(self, envelope: ErrorEnvelope) -> Route {
        Route { envelope, ..self }
    }

    /// Accepts bodies up to `QUEEN_MAX_BODY_BYTES`. The handler must limit arrays while it parses
    /// them, and must not use `serde_json::Value`, which can take 90 times the size of its text.
    pub(crate) const fn large_body(self) -> Route {
        Route { body_bytes_max: usize::MAX, ..self }
    }

    /// Lets consecutive requests of a connection to this route run concurrently, so that they share
    /// crossings and commits. No earlier row may match its paths.
    pub(crate) const fn overlaps(self) -> Route {
        Route { overlaps: true, ..self }
    }

    /// Marks an administrative change. It is logged with its body, which must have no payloads.
    pub(crate) const fn audited(self) -> Route {
        Route { is_audited: true, ..self }
    }

    pub(crate) const fn covers(self, classes: &'static [Class]) -> Route {
        Route { classes, ..self }
    }

    pub(crate) const fn doc(self, doc: &'static Doc) -> Route {
        Route { doc: Some(doc), ..self }
    }

    #[inline]
    pub(crate) fn pops_next(&self) -> bool {
        matches!(self.handler, Handler::ThenPop(_))
    }

    /// Whether a session can carry its requests. It cannot if the response takes over the connection.
    /// Nor can it administer the broker, because a proxy that blocks such paths sees no frames.
    pub(super) fn is_for_sessions(&self) -> bool {
        let needs_connection = matches!(
            self.handler,
            Handler::RequestReply
                | Handler::Members
                | Handler::Local(_)
                | Handler::Dashboard
                | Handler::PeerLink
                | Handler::Session
                | Handler::Subscribe
        );
        !needs_connection && self.access != Some(Access::Admin)
    }

    /// The name of the route's method, not counting `HEAD`.
    pub(crate) fn method(&self) -> &'static str {
        match self.methods {
            POST => "POST",
            PUT => "PUT",
            DELETE => "DELETE",
            _ => "GET",
        }
    }

    /// Classifies the harm of a browser following a cross-site link to this route.
    pub(super) fn link_risk(&self) -> LinkRisk {
        match (self.access, self.methods) {
            (None, _) => LinkRisk::Harmless,
            (_, GET_NO_HEAD) => LinkRisk::Consumes,
            _ => LinkRisk::Ordinary,
        }
    }

    /// Matches the undecoded path, so an escaped slash stays inside its segment.
    #[inline]
    pub(super) fn matches(&self, path: &[u8]) -> bool {
        if self.prefix.len() == self.pattern.len() {
            return path == self.pattern.as_bytes();
        }
        path.strip_prefix(self.prefix.as_bytes())
            .is_some_and(|rest| segments_match(&self.pattern.as_bytes()[self.prefix.len()..], rest))
    }

    /// Whether any query parameter is an error. The handlers of other routes check their own,
    /// except for probes, metrics and static files, to which tools add parameters.
    #[inline]
    fn rejects_query(&self) -> bool {
        let has_none = |doc: &Doc| doc.queries.iter().all(Option::is_none);
        match (self.methods, self.handler) {
            (_, Handler::Session) => true,
            (POST, _) => self.doc.is_none_or(has_none),
            (GET, Handler::Query(_) | Handler::Policies(_) | Handler::System(_)) => {
                self.access.is_some() && self.doc.is_some_and(has_none)
            }
            _ => false,
        }
    }

    /// Runs the handler, and checks the token's scope. `admit` checks that the tenant may currently
    /// use ephemeral queues.
    #[inline]
    pub(crate) fn decode<'a>(
        &self,
        request: &Request<'a>,
        admit: impl FnOnce(TenantId) -> Result<(), RequestError>,
    ) -> Result<Intent<'a>, ApiError> {
        match request.principal.scope() {
            None => self.run_handler(request, admit),
            Some(scope) => self.decode_within(scope, request, admit),
        }
    }

    /// Not inlined, so that other requests do not pay for moving the intent.
    #[inline(never)]
    fn decode_within<'a>(
        &self,
        scope: &Scope,
        request: &Request<'a>,
        admit: impl FnOnce(TenantId) -> Result<(), RequestError>,
    ) -> Result<Intent<'a>, ApiError> {
        let intent = self.run_handler(request, admit)?;
        scope::check(scope, &intent, self.access, self.classes)?;
        Ok(intent)
    }

    #[inline(always)]
    fn run_handler<'a>(
        &self,
        request: &Request<'a>,
        admit: impl FnOnce(TenantId) -> Result<(), RequestError>,
    ) -> Result<Intent<'a>, ApiError> {
        if request.body.text.len() > self.body_bytes_max {
            return Err((&BODY_TOO_LARGE_FOR_ROUTE).into());
        }
        let wrap = |err: ApiError| err.with_envelope(self.envelope);
        if !request.raw_query.is_empty() && self.rejects_query() {
            request.reject_query().map_err(wrap)?;
        }
        Ok(match self.handler {
            Handler::Ephemeral(decode) | Handler::ThenPop(decode) => {
                admit(request.tenant)?;
                Intent::Ephemeral(decode(request)?)
            }
            Handler::EphemeralPush => {
                let command = push::decode(request.body)?;
                if !matches!(&command, Command::Push(push) if push.payloads.is_empty()) {
                    admit(request.tenant)?;
                }
                Intent::Ephemeral(command)
            }
            Handler::RequestReply => {
                admit(request.tenant)?;
                Intent::RequestReply(Box::new(request::decode(request)?))
            }
            Handler::Members => {
                admit(request.tenant)?;
                Intent::Members(members::decode(request)?)
            }
            Handler::Listing => {
                admit(request.tenant)?;
                Intent::Listing(listing::decode(request)?)
            }
            Handler::Activity(decode) => Intent::Activity(Box::new(decode(request)?)),
            Handler::Connections(decode) => Intent::Connections(Arc::new(decode(request)?)),
            Handler::Durable(decode) => {
                let mut command = decode(request).map_err(wrap)?;
                let scope = request.principal.scope();
                if let Some(scope) = scope {
                    permissions::authorize(&mut command, scope).map_err(|err| wrap(err.into()))?;
                }
                Intent::Durable(Box::new(command), scope.cloned())
            }
            Handler::Query(decode) => Intent::Query(decode(request).map_err(wrap)?, self.envelope),
            Handler::Policies(decode) => Intent::Policies(decode(request)?),
            Handler::Grants(decode) => Intent::Grants(Box::new(decode(request)?)),
            Handler::System(handler) => Intent::System(handler),
            Handler::Local(handler) => Intent::Local(handler),
            Handler::PeerLink => Intent::PeerLink,
            Handler::Session => Intent::Session,
            Handler::Subscribe => Intent::Subscribe(Box::new(subscribe::decode(request)?)),
            Handler::Dashboard => Intent::Asset(dashboard::find(request)?),
            Handler::Pause(target) => {
                Intent::SetEnabled(vec![(target, health::decode_enabled(target, request)?)])
            }
            Handler::PauseKvTimers => Intent::SetEnabled(health::decode_kv_timers(request)?),
        })
    }
}

/// Compares a path with a pattern. A parameter also matches an empty segment, so that the handler
/// rejects the name with 400. The SDKs interpret 404 as a broker without the feature.
#[inline(never)]
fn segments_match(pattern: &[u8], path: &[u8]) -> bool {
    let is_slash = |byte: &u8| *byte == b'/';
    let mut segments = path.split(is_slash);
    let all_match = pattern.split(is_slash).all(|expected| {
        segments.next().is_some_and(|segment| expected.starts_with(b"{") || segment == expected)
    });
    all_match && (segments.next().is_none() || pattern.contains(&b'*'))
}
