//! Verifies the token and the tenant with which a client opens or renews a session.
//!
//! A proxy sees the handshake but no frame, so a frame must not undo what the proxy has decided.

use std::sync::Arc;

use crate::routing::router::Router;
use queen_api::ApiError;
use queen_auth::{self as auth, Access, AuthError, SessionToken, TenantError};
use queen_http::Head;
use queen_types::{RequestError, TenantId};

const TENANT_REQUIRED: &str = "connect needs a UUID as its tenant, or in one x-queen-tenant header";
const HEADER_REQUIRED: &str = "a token without a tenant claim needs the header x-queen-tenant in \
    the handshake; a browser cannot send it, so the proxy must set it";

/// The token and tenant in the headers of a handshake.
pub(super) struct Credentials {
    token: Option<Arc<[u8]>>,
    tenant: Result<TenantId, TenantError>,
    /// Authentication is disabled, or `JWT_SKIP_PATHS` has the route.
    is_exempt: bool,
}

impl Credentials {
    /// Reads the headers, which may be missing because browsers cannot send them.
    ///
    /// # Errors
    /// There is a token, and it does not permit a session.
    pub(super) fn of(router: &Router, head: &Head<'_>) -> Result<Credentials, AuthError> {
        let authenticator = router.authenticator.as_ref().filter(|auth| !auth.skips(head.path));
        let token = match (authenticator, auth::bearer_token(head)) {
            (None, _) | (_, Err(AuthError::Missing)) => None,
            (Some(authenticator), token) => {
                authenticator.authorize(head, Some(Access::Authenticated))?.require_any_role()?;
                Some(token?.into())
            }
        };
        let tenant = auth::tenant(head, router.tenancy);
        Ok(Credentials { token, tenant, is_exempt: authenticator.is_none() })
    }

    /// Verifies the fields of a `connect` frame. Returns no token if the session needs none.
    ///
    /// # Errors
    /// Those of [`Self::authorize`], or there is not exactly one valid tenant.
    pub(super) fn connect(
        &self,
        router: &Router,
        token: Option<&str>,
        tenant: Option<&str>,
    ) -> Result<(TenantId, Option<SessionToken>), ApiError> {
        let text = token.map(|token| token.as_bytes().into()).or_else(|| self.token.clone());
        let authorize = || self.authorize(router, text.ok_or(AuthError::Missing)?);
        let token = if self.is_exempt { None } else { Some(authorize()?) };
        let claim = token.as_ref().and_then(|token| token.principal.tenant());
        let invalid = || RequestError::bad_request(TENANT_REQUIRED);
        let header = match self.tenant {
            Err(TenantError::Missing) => None,
            header => Some(header.map_err(|_| invalid())?),
        };
        let frame = tenant.filter(|_| router.tenancy);
        let frame = frame.map(|text| TenantId::parse(text).ok_or_else(invalid)).transpose()?;
        let tenant = header.or(frame).or(claim).ok_or_else(invalid)?;
        if frame.is_some_and(|frame| frame != tenant) {
            return Err(AuthError::OtherTenantInFrame.into());
        }
        if claim.is_some_and(|claim| claim != tenant) {
            return Err(AuthError::OtherTenant.into());
        }
        Ok((tenant, token))
    }

    /// Verifies the token of a `connect` or `renew` frame.
    ///
    /// # Errors
    /// The token does not permit a session. Or it has no tenant claim, and the handshake had no
    /// tenant header, or another token from which a proxy may have derived that header.
    pub(super) fn authorize(
        &self,
        router: &Router,
        text: Arc<[u8]>,
    ) -> Result<SessionToken, ApiError> {
        let authenticator = router.authenticator.as_ref().expect("the session needs a token");
        let is_replacement = self.token.as_ref().is_some_and(|first| *first != text);
        let token = authenticator.authorize_session(text)?;
        if token.principal.lacks_tenant() {
            if self.tenant == Err(TenantError::Missing) {
                return Err(RequestError::bad_request(HEADER_REQUIRED).into());
            }
            if is_replacement {
                return Err(AuthError::OtherToken.into());
            }
        }
        Ok(token)
    }
}
