//! The requirements for bearer tokens.

use std::time::Duration;

use jsonwebtoken::Algorithm;

/// JWT validation settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TokenSettings {
    /// The only accepted signature algorithm.
    pub algorithm: Algorithm,
    /// Required `iss` claim.
    pub issuer: Option<String>,
    /// Required `aud` claim.
    pub audience: Option<String>,
    /// Leeway applied to `exp` and `nbf`.
    pub clock_skew: Duration,
    /// Exact paths exempt from authentication, in addition to the public routes.
    pub skip_paths: Vec<String>,
    /// Names or dotted paths of the claims that contain roles.
    pub role_claims: [String; 2],
    /// Name or dotted path of the claim that binds a token to a tenant.
    pub tenant_claim: String,
    /// Whether tenants exist. If not, a token without that claim covers the whole broker.
    pub has_tenancy: bool,
    /// Whether a token without that claim is rejected.
    pub requires_tenant: bool,
}
