//! Executes the administrative routes: policies, grants, pause switches, and reports from this
//! broker's memory. Changes go to the catalog thread, which stores them in PostgreSQL.

use bytes::BytesMut;

use super::handler::{Handled, RequestHandler};
use super::streamed::begin_public;
use crate::api::ApiError;
use crate::catalog::GrantOp;
use crate::catalog::api::PolicyRequest;
use crate::http::{ResponseHead, ResponseStyle, write_response};
use crate::net::CallOutcome;
use crate::runtime;
use crate::server::routing::router::{LocalResponse, Route};
use crate::server::system::health;
use crate::types::{PauseTarget, RequestId, TenantId};

impl RequestHandler {
    pub(crate) fn call_policies(
        &self,
        tenant: TenantId,
        request: PolicyRequest,
        client: RequestId,
        style: ResponseStyle,
        out: &mut BytesMut,
    ) -> Handled {
        let result = self
            .core
            .borrow_mut()
            .policies(runtime::now(), client, tenant, request);
        self.finish_iteration();
        match result {
            Ok(Some(response)) => {
                response.write(style, out);
                CallOutcome::Responded(None)
            }
            Ok(None) => CallOutcome::Forwarded,
            Err(err) => self.reject(err.into(), style, out),
        }
    }

    pub(crate) fn call_grants(
        &self,
        op: Box<GrantOp>,
        client: RequestId,
        style: ResponseStyle,
        out: &mut BytesMut,
    ) -> Handled {
        let sent = self.core.borrow().grants(client, op);
        match sent {
            Ok(()) => CallOutcome::Forwarded,
            Err(err) => self.reject(err.into(), style, out),
        }
    }

    /// Changes a pause switch. Without a database, only ephemeral queues can be paused, and only on
    /// this broker.
    pub(crate) fn call_set_enabled(
        &self,
        switches: &[(PauseTarget, bool)],
        client: RequestId,
        style: ResponseStyle,
        out: &mut BytesMut,
    ) -> Handled {
        let sent = self.core.borrow().set_enabled(client, switches);
        let (target, enabled) = switches[0];
        match sent {
            Some(Ok(())) => CallOutcome::Forwarded,
            Some(Err(err)) => self.reject(err.into(), style, out),
            None if target != PauseTarget::Ephemeral => {
                self.reject(self.no_database().into(), style, out)
            }
            None => {
                self.registry.set_paused(!enabled);
                if !enabled {
                    self.core.borrow_mut().reject_all_waiters(runtime::now());
                    self.finish_iteration();
                }
                health::ephemeral_response(enabled, &self.status).write(style, out);
                CallOutcome::Responded(None)
            }
        }
    }

    /// Writes the result of a `Handler::Local` route.
    pub(crate) fn write_local(
        &self,
        route: &Route,
        result: Result<LocalResponse, ApiError>,
        style: ResponseStyle,
        out: &mut BytesMut,
    ) -> Handled {
        // Public routes bypass the response budget, so that anonymous clients cannot exhaust it.
        // Without authentication they could do so through any other route.
        let is_public = route.access.is_none() && self.router.authenticator.is_some();
        match result {
            Ok(LocalResponse { content_type, body }) if is_public => {
                return begin_public(content_type, body, style, out);
            }
            Ok(LocalResponse { content_type, body }) => {
                let head = ResponseHead::new(200, content_type, style);
                write_response(out, &head, |out| out.extend_from_slice(&body));
            }
            Err(err) => err.write(style, out),
        }
        CallOutcome::Responded(None)
    }
}
