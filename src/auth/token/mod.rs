//! Verifies JWT bearer tokens (RFC 7519, RFC 6750). The broker does not issue tokens.

use std::cell::{Cell, RefCell, RefMut};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use hashbrown::HashMap;
use jsonwebtoken::Validation;
use jsonwebtoken::errors::{Error, ErrorKind};
use serde_json::{Map, Value};

use super::access::Access;
use super::crypto;
use super::keys::KeyStore;
use super::scope::{Action, Class, SCOPE_CLAIM, Scope, ScopeDenied, ScopeError};
use super::settings::TokenSettings;
use queen_http::Head;
use queen_types::TenantId;
use queen_types::limits;

/// Capacity of each core's cache of verified tokens.
const CACHED_TOKENS_MAX: usize = 1_024;

/// The tenant claim of a token that may act for any tenant.
pub const ALL_TENANTS: &str = "*";

/// Verifies signatures and claims. Shared by all cores.
#[derive(Debug)]
pub struct TokenVerifier {
    settings: TokenSettings,
    keys: Arc<KeyStore>,
    validation: Validation,
}

impl TokenVerifier {
    pub fn new(settings: TokenSettings, keys: Arc<KeyStore>) -> TokenVerifier {
        crypto::install_provider();
        let mut validation = Validation::new(settings.algorithm);
        // Verified tokens are cached, so expiry is checked per request in `principal_at`.
        validation.validate_exp = false;
        // Without an audience of our own, any `aud` is rejected (RFC 7519 section 4.1.3).
        if let Some(audience) = &settings.audience {
            validation.set_audience(&[audience]);
            validation.required_spec_claims.insert("aud".to_owned());
        }
        if let Some(issuer) = &settings.issuer {
            validation.set_issuer(&[issuer]);
            validation.required_spec_claims.insert("iss".to_owned());
        }
        TokenVerifier { settings, keys, validation }
    }

    /// Why the key set cannot be reloaded, if that has lasted.
    pub fn key_set_failure(&self) -> Option<String> {
        self.keys.failure()
    }

    /// Performs all checks that do not depend on the current time.
    fn verify(&self, token: &[u8]) -> Result<VerifiedToken, AuthError> {
        if token.len() > limits::TOKEN_BYTES_MAX {
            return Err(AuthError::TooLong);
        }
        let keys = self.keys.current();
        let header = jsonwebtoken::decode_header(token)?;
        let key = keys.find(header.kid.as_deref()).ok_or(AuthError::UnknownKey)?;
        let claims: Map<String, Value> = jsonwebtoken::decode(token, key, &self.validation)?.claims;
        let subject: Option<Arc<str>> = match claims.get("sub") {
            None | Some(Value::Null) => None,
            Some(Value::String(text)) if text.len() <= limits::SUBJECT_BYTES_MAX => {
                Some(text.as_str().into())
            }
            Some(_) => return Err(AuthError::Claim("sub")),
        };
        let scope = claims.get(SCOPE_CLAIM).map(|claim| Scope::parse(claim, subject.as_deref()));
        let scope = scope.transpose().map_err(AuthError::InvalidScope)?.map(Arc::new);
        let role_claims = self.settings.role_claims.iter();
        let roles = role_claims.filter_map(|path| find_claim(&claims, path));
        let level = roles.fold(Access::Authenticated, add_roles);
        if level == Access::EndUser
            && (scope.is_none() || subject.as_deref().is_none_or(str::is_empty))
        {
            return Err(AuthError::IncompleteEndUser);
        }
        Ok(VerifiedToken {
            expires_at: time_claim(&claims, "exp")?.ok_or(AuthError::Claim("exp"))?,
            not_before: time_claim(&claims, "nbf")?.unwrap_or_default(),
            principal: Principal { level, subject, tenant: self.tenant(&claims, level)?, scope },
        })
    }

    fn tenant(&self, claims: &Map<String, Value>, level: Access) -> Result<TenantClaim, AuthError> {
        match find_claim(claims, &self.settings.tenant_claim).map(Value::as_str) {
            None if self.settings.has_tenancy => Ok(TenantClaim::Missing),
            None => Ok(TenantClaim::All),
            // An end user is not trusted, and would have separate quotas in every tenant.
            Some(Some(ALL_TENANTS)) if level != Access::EndUser => Ok(TenantClaim::All),
            Some(text) => {
                text.and_then(TenantId::parse).map(TenantClaim::One).ok_or(AuthError::InvalidTenant)
            }
        }
    }
}

/// Reads a NumericDate claim (RFC 7519 section 2) as time since the Unix epoch.
fn time_claim(
    claims: &Map<String, Value>,
    name: &'static str,
) -> Result<Option<Duration>, AuthError> {
    let Some(value) = claims.get(name).filter(|value| !value.is_null()) else {
        return Ok(None);
    };
    let seconds = value.as_f64().ok_or(AuthError::Claim(name))?;
    let since_epoch = Duration::try_from_secs_f64(seconds);
    since_epoch.map(Some).map_err(|_| AuthError::Claim(name))
}

/// Finds a claim by its name, or by a path such as `realm_access.roles`. Names can contain dots
/// too, as in `https://example.com/roles`, so each dot is tried as the separator.
fn find_claim<'a>(claims: &'a Map<String, Value>, path: &str) -> Option<&'a Value> {
    let nested = |dot: usize| find_claim(claims.get(&path[..dot])?.as_object()?, &path[dot + 1..]);
    claims.get(path).or_else(|| path.match_indices('.').find_map(|(dot, _)| nested(dot)))
}

/// Extends `current` by the roles in `claim`: a string of space-separated roles (RFC 6749 section
/// 3.3), or an array. Its items are not split, so that a group `billing admin` grants nothing.
fn add_roles(current: Access, claim: &Value) -> Access {
    let words = claim.as_str().into_iter().flat_map(|text| text.split(' '));
    let items = claim.as_array().into_iter().flatten().filter_map(Value::as_str);
    words.chain(items).map(Access::from_role).fold(current, Access::join)
}

/// A token with a valid signature. Times are relative to the Unix epoch.
#[derive(Debug)]
struct VerifiedToken {
    expires_at: Duration,
    not_before: Duration,
    principal: Principal,
}

impl VerifiedToken {
    fn principal_at(&self, now: SystemTime, skew: Duration) -> Result<Principal, AuthError> {
        let now = now.duration_since(UNIX_EPOCH).unwrap_or_default();
        if now >= self.expires_at.saturating_add(skew) {
            return Err(AuthError::Expired);
        }
        if now.saturating_add(skew) < self.not_before {
            return Err(AuthError::NotYetValid);
        }
        Ok(self.principal.clone())
    }
}

/// The tenants for which a token may act.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TenantClaim {
    One(TenantId),
    All,
    /// Only a trusted header can assign the tenant.
    Missing,
}

/// The identity and access level of a caller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Principal {
    level: Access,
    subject: Option<Arc<str>>,
    tenant: TenantClaim,
    scope: Option<Arc<Scope>>,
}

impl Principal {
    /// The principal of requests that are exempt from authentication.
    pub const UNCHECKED: Principal =
        Principal { level: Access::Admin, subject: None, tenant: TenantClaim::All, scope: None };

    /// Restores a principal that another broker has authenticated.
    pub fn new(level: Access, subject: Option<Arc<str>>) -> Principal {
        Principal { level, subject, tenant: TenantClaim::Missing, scope: None }
    }

    pub fn with_scope(self, scope: Option<Arc<Scope>>) -> Principal {
        Principal { scope, ..self }
    }

    /// `None` if the token is not limited to certain names.
    #[inline]
    pub fn scope(&self) -> Option<&Arc<Scope>> {
        self.scope.as_ref()
    }

    /// Checks the token's scope, if it has one. The role must be checked separately.
    #[inline]
    pub fn permit(&self, class: Class, action: Action, name: &str) -> Result<(), ScopeDenied> {
        self.scope.as_ref().map_or(Ok(()), |scope| scope.permit(class, action, name))
    }

    /// The tenant to which the token is bound. Only the broker that received the request knows it.
    pub fn tenant(&self) -> Option<TenantId> {
        match self.tenant {
            TenantClaim::One(tenant) => Some(tenant),
            TenantClaim::All | TenantClaim::Missing => None,
        }
    }

    /// Whether only a trusted header can assign the tenant.
    pub fn lacks_tenant(&self) -> bool {
        self.tenant == TenantClaim::Missing
    }

    /// Checks that the caller may read or change something that all tenants share.
    ///
    /// # Errors
    /// [`AuthError::NeedsAllTenants`] if it acts for only one.
    pub fn require_all_tenants(&self) -> Result<(), AuthError> {
        if self.tenant == TenantClaim::All { Ok(()) } else { Err(AuthError::NeedsAllTenants) }
    }

    pub fn level(&self) -> Access {
        self.level
    }

    /// The subject of the token, at most [`SUBJECT_BYTES_MAX`](limits::SUBJECT_BYTES_MAX) bytes.
    pub fn subject(&self) -> Option<&Arc<str>> {
        self.subject.as_ref()
    }

    /// The subject, if the role is `end-user`.
    #[inline]
    pub fn end_user(&self) -> Option<&Arc<str>> {
        self.subject.as_ref().filter(|_| self.level == Access::EndUser)
    }

    /// Checks that the caller may open a session, each of whose operations needs a role of its own.
    pub fn require_any_role(&self) -> Result<(), AuthError> {
        self.require(Access::EndUser).or_else(|_| self.require(Access::Write))
    }

    /// Like [`Self::require`], for an operation of a session that an end user may perform too.
    pub fn require_unless_end_user(&self, needed: Access) -> Result<(), AuthError> {
        if self.level == Access::EndUser { Ok(()) } else { self.require(needed) }
    }

    /// Checks that the caller has the `needed` access level.
    ///
    /// # Errors
    /// [`AuthError::Forbidden`] if it does not.
    pub fn require(&self, needed: Access) -> Result<(), AuthError> {
        if self.level.includes(needed) {
            return Ok(());
        }
        Err(match self.level {
            Access::EndUser => AuthError::NotForEndUsers,
            _ => AuthError::Forbidden { needed },
        })
    }
}

/// An authentication or authorization failure. The message is sent to the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AuthError {
    #[error("a token is required; send Authorization: Bearer <token>")]
    Missing,
    #[error("expected exactly one Authorization header of the form Bearer <token>")]
    MalformedHeader,
    #[error("token exceeds {} bytes", limits::TOKEN_BYTES_MAX)]
    TooLong,
    #[error("token is not a well-formed JWT, or lacks the claim exp")]
    Malformed,
    #[error(
        "token claim {0} is missing or invalid; exp and nbf must be Unix times in seconds, \
         and sub a string of at most {max} bytes",
        max = limits::SUBJECT_BYTES_MAX
    )]
    Claim(&'static str),
    #[error("token algorithm does not match JWT_ALGORITHM")]
    WrongAlgorithm,
    #[error("token signature does not match the configured key")]
    Signature,
    #[error("token claim iss is missing or does not match JWT_ISSUER")]
    WrongIssuer,
    #[error(
        "token claim aud does not match JWT_AUDIENCE; use a token that was issued for this broker, \
         and set JWT_AUDIENCE to its audience"
    )]
    WrongAudience,
    #[error("token has expired; request a new one")]
    Expired,
    #[error("token is not valid yet (nbf); retry later, or check the clocks and JWT_CLOCK_SKEW")]
    NotYetValid,
    #[error("token header kid matches no usable key from JWT_JWKS_URL")]
    UnknownKey,
    #[error(
        "the token's tenant claim (JWT_TENANT_CLAIM) must be a UUID, or * unless its role is end-user"
    )]
    InvalidTenant,
    #[error(transparent)]
    InvalidScope(ScopeError),
    #[error("a token with the role end-user needs the claims sub and {SCOPE_CLAIM}")]
    IncompleteEndUser,
    #[error("an end user's session keeps its subject and its role; open another session")]
    OtherUser,
    #[error(
        "an end user may only call, publish, subscribe and list members, over a session; leave the rest to a backend"
    )]
    NotForEndUsers,
    #[error(
        "token has no tenant claim (JWT_TENANT_CLAIM); add one with the tenant's UUID, or with * \
         for all tenants, as `queen token --tenant` does"
    )]
    MissingTenant,
    #[error("token is bound to another tenant; check x-queen-tenant and QUEEN_TENANCY_HEADER")]
    OtherTenant,
    #[error("the tenant in connect differs from x-queen-tenant, which a proxy may have set")]
    OtherTenantInFrame,
    #[error("a token without a tenant claim cannot replace the handshake's token; reconnect")]
    OtherToken,
    #[error("this route affects all tenants; use a token whose tenant claim is *")]
    NeedsAllTenants,
    /// The token is valid but its roles are insufficient.
    #[error("insufficient permissions: requires the role {}", .needed.name())]
    Forbidden { needed: Access },
}

impl AuthError {
    /// Whether the token is valid but does not permit the request.
    pub fn is_forbidden(self) -> bool {
        matches!(
            self,
            AuthError::Forbidden { .. }
                | AuthError::MissingTenant
                | AuthError::OtherTenant
                | AuthError::OtherTenantInFrame
                | AuthError::OtherToken
                | AuthError::OtherUser
                | AuthError::NotForEndUsers
                | AuthError::NeedsAllTenants
        )
    }
}

impl From<Error> for AuthError {
    fn from(error: Error) -> AuthError {
        match error.kind() {
            ErrorKind::InvalidSignature => AuthError::Signature,
            ErrorKind::InvalidAlgorithm | ErrorKind::InvalidAlgorithmName => {
                AuthError::WrongAlgorithm
            }
            ErrorKind::InvalidIssuer => AuthError::WrongIssuer,
            ErrorKind::InvalidAudience => AuthError::WrongAudience,
            ErrorKind::MissingRequiredClaim(name) | ErrorKind::InvalidClaimFormat(name) => {
                match name.as_str() {
                    "iss" => AuthError::WrongIssuer,
                    "aud" => AuthError::WrongAudience,
                    _ => AuthError::Malformed,
                }
            }
            // Key errors cannot occur here: keys are validated when they are loaded.
            _ => AuthError::Malformed,
        }
    }
}

/// The result of [`Authenticator::token_state`].
#[derive(Clone, Copy, Debug)]
pub enum TokenState<'a> {
    /// The token's signature has already been verified on this core.
    Cached,
    /// The token is not cached, so its signature has to be verified.
    Unverified(&'a [u8]),
    /// There is no well-formed bearer token.
    Missing,
}

/// The verified token of a session, which outlives the request that presented it.
#[derive(Debug)]
pub struct SessionToken {
    pub principal: Principal,
    text: Arc<[u8]>,
    /// Relative to the Unix epoch, and including the clock skew.
    expires_at: Duration,
    keys_version: u64,
}

/// Per-core token checker. Caches verified tokens, because verifying a signature costs more than
/// serving a request.
#[derive(Debug)]
pub struct Authenticator {
    verifier: Arc<TokenVerifier>,
    /// Keyed by the raw token, and cleared when full.
    verified: RefCell<HashMap<Box<[u8]>, VerifiedToken>>,
    /// The version of the keys that verified the cached tokens.
    keys_version: Cell<u64>,
}

impl Authenticator {
    pub fn new(verifier: Arc<TokenVerifier>) -> Authenticator {
        Authenticator { verifier, verified: RefCell::default(), keys_version: Cell::new(0) }
    }

    /// Reports whether the request's token still needs a signature check, without performing it.
    pub fn token_state<'a>(&self, head: &Head<'a>) -> TokenState<'a> {
        match bearer_token(head) {
            Ok(token) if self.is_cached(token) => TokenState::Cached,
            Ok(token) => TokenState::Unverified(token),
            Err(_) => TokenState::Missing,
        }
    }

    pub fn is_cached(&self, token: &[u8]) -> bool {
        self.cache().contains_key(token)
    }

    /// The principal of the request's token, if that is valid and has a role other than `end-user`.
    pub fn trusted_principal(&self, head: &Head<'_>) -> Option<Principal> {
        let token = bearer_token(head).ok()?;
        let principal = self.authorize_token(token, Access::EndUser, SystemTime::now()).ok()?;
        (principal.level != Access::EndUser).then_some(principal)
    }

    /// Like [`Self::authorize`], for the token of a session.
    pub fn authorize_session(&self, text: Arc<[u8]>) -> Result<SessionToken, AuthError> {
        let principal = self.authorize_token(&text, Access::Authenticated, SystemTime::now())?;
        principal.require_any_role()?;
        let expires_at = self.verified.borrow().get(&*text).map(|token| token.expires_at);
        Ok(SessionToken {
            principal,
            text,
            expires_at: expires_at
                .unwrap_or_default()
                .saturating_add(self.verifier.settings.clock_skew),
            keys_version: self.keys_version.get(),
        })
    }

    /// Whether a session may continue. The signature is verified again only if the keys have changed.
    pub fn is_still_valid(&self, token: &mut SessionToken) -> bool {
        let now = SystemTime::now();
        let version = self.verifier.keys.version();
        if std::mem::replace(&mut token.keys_version, version) != version {
            return self.principal(&token.text, now).is_ok();
        }
        now.duration_since(UNIX_EPOCH).unwrap_or_default() < token.expires_at
    }

    /// Whether `path` is in `JWT_SKIP_PATHS`.
    pub fn skips(&self, path: &[u8]) -> bool {
        let mut skipped = self.verifier.settings.skip_paths.iter();
        skipped.any(|skipped| skipped.as_bytes() == path)
    }

    /// Starts a reload of the keys if `token` names an unknown one, as it does after a rotation.
    /// The returned function tells whether the reload has finished.
    pub fn reload_keys_for(&self, token: &[u8]) -> Option<impl Fn() -> bool + use<>> {
        let keys = &self.verifier.keys;
        let token = Some(token).filter(|token| token.len() <= limits::TOKEN_BYTES_MAX)?;
        let header = jsonwebtoken::decode_header(token).ok()?;
        keys.current()
            .find(header.kid.as_deref())
            .is_none()
            .then(|| Arc::clone(keys).request_reload())
    }

    /// Empties the cache first if the keys have changed, because one may have been revoked.
    fn cache(&self) -> RefMut<'_, HashMap<Box<[u8]>, VerifiedToken>> {
        let mut cache = self.verified.borrow_mut();
        let version = self.verifier.keys.version();
        if self.keys_version.replace(version) != version {
            cache.clear();
        }
        cache
    }

    /// Authenticates a request and checks its access level. `needed` is `None` for public routes.
    ///
    /// # Errors
    /// The token is missing, invalid or expired, or does not grant `needed`.
    pub fn authorize(
        &self,
        head: &Head<'_>,
        needed: Option<Access>,
    ) -> Result<Principal, AuthError> {
        self.authorize_at(head, needed, SystemTime::now())
    }

    fn authorize_at(
        &self,
        head: &Head<'_>,
        needed: Option<Access>,
        now: SystemTime,
    ) -> Result<Principal, AuthError> {
        let Some(needed) = needed else {
            return Ok(Principal::UNCHECKED);
        };
        if self.skips(head.path) {
            return Ok(Principal::UNCHECKED);
        }
        self.authorize_token(bearer_token(head)?, needed, now)
    }

    fn authorize_token(
        &self,
        token: &[u8],
        needed: Access,
        now: SystemTime,
    ) -> Result<Principal, AuthError> {
        let principal = self.principal(token, now)?;
        principal.require(needed)?;
        if self.verifier.settings.requires_tenant && principal.lacks_tenant() {
            return Err(AuthError::MissingTenant);
        }
        Ok(principal)
    }

    fn principal(&self, token: &[u8], now: SystemTime) -> Result<Principal, AuthError> {
        let skew = self.verifier.settings.clock_skew;
        let mut verified = self.cache();
        if let Some(token) = verified.get(token) {
            return token.principal_at(now, skew);
        }
        let entry = self.verifier.verify(token)?;
        let principal = entry.principal_at(now, skew);
        if verified.len() >= CACHED_TOKENS_MAX {
            verified.clear();
        }
        verified.insert(token.into(), entry);
        principal
    }
}

/// Extracts the token from the `Authorization` header (RFC 6750 section 2.1).
pub fn bearer_token<'a>(head: &Head<'a>) -> Result<&'a [u8], AuthError> {
    const SCHEME: &[u8] = b"Bearer";
    let mut values = head.fields("authorization");
    let value = values.next().ok_or(AuthError::Missing)?;
    if values.next().is_some() {
        return Err(AuthError::MalformedHeader);
    }
    let end = memchr::memchr(b' ', value).unwrap_or(value.len());
    let (scheme, token) = value.split_at(end);
    if !scheme.eq_ignore_ascii_case(SCHEME) {
        return Err(AuthError::Missing);
    }
    match token.trim_ascii() {
        b"" => Err(AuthError::MalformedHeader),
        token => Ok(token),
    }
}

#[cfg(test)]
mod tests;
