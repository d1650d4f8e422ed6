//! Authentication and authorization. The principal and access level come from a bearer token, and
//! the tenant from the token or a header. Tokens are verified on the connection's core.

mod access;
mod crypto;
mod keys;
mod origin;
mod scope;
mod settings;
mod token;
#[cfg(test)]
mod token_vectors;
mod verification_key;

pub use access::Access;
pub use crypto::sign_token;
pub use jsonwebtoken::{Algorithm, AlgorithmFamily, DecodingKey};
pub use keys::{KeyStore, Keys};
pub use origin::{LinkRisk, OriginError, OriginPolicy};
pub use scope::{Action, Class, Pattern, SCOPE_CLAIM, Scope, ScopeDenied, ScopeError};
pub use settings::TokenSettings;
pub use token::{
    ALL_TENANTS, AuthError, Authenticator, Principal, SessionToken, TokenState, TokenVerifier,
    bearer_token,
};
pub use verification_key::parse_key;

use queen_http::Head;
use queen_types::TenantId;

/// Names the tenant when tenancy is enabled.
pub const TENANT_HEADER: &str = "x-queen-tenant";

/// A missing or invalid tenant header.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TenantError {
    #[error("the header x-queen-tenant is required")]
    Missing,
    #[error("the header x-queen-tenant must not be repeated")]
    Repeated,
    #[error("the header x-queen-tenant must be a UUID")]
    Malformed,
}

/// Returns the request's tenant, which is always [`TenantId::DEFAULT`] if tenancy is disabled.
///
/// # Errors
/// Tenancy is enabled and the request does not have exactly one tenant header containing a UUID.
pub fn tenant(head: &Head<'_>, tenancy: bool) -> Result<TenantId, TenantError> {
    if !tenancy {
        return Ok(TenantId::DEFAULT);
    }
    let mut values = head.fields(TENANT_HEADER);
    let value = values.next().ok_or(TenantError::Missing)?;
    if values.next().is_some() {
        return Err(TenantError::Repeated);
    }
    std::str::from_utf8(value).ok().and_then(TenantId::parse).ok_or(TenantError::Malformed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use queen_http::{FieldSlots, HeadScan, ParsedHead, parse_head};

    fn tenant_of(fields: &str, tenancy: bool) -> Result<TenantId, TenantError> {
        let bytes = format!("GET / HTTP/1.1\r\nhost: a\r\n{fields}\r\n");
        let mut slots = FieldSlots::default();
        match parse_head(bytes.as_bytes(), &mut HeadScan::default(), &mut slots) {
            ParsedHead::Complete { head, .. } => tenant(&head, tenancy),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn without_tenancy_the_header_is_ignored() {
        for fields in ["", "x-queen-tenant: nonsense\r\n"] {
            assert_eq!(tenant_of(fields, false), Ok(TenantId::DEFAULT));
        }
    }

    #[test]
    fn with_tenancy_one_uuid_is_required() {
        let uuid = "018f4d3e-2b7c-7e0f-9d6e-0a1b2c3d4e5f";
        let field = format!("X-Queen-Tenant:  {uuid} \r\n");
        let expected = TenantId::parse(uuid).unwrap();
        assert_eq!(tenant_of(&field, true), Ok(expected));
        assert_eq!(tenant_of("", true), Err(TenantError::Missing));
        assert_eq!(tenant_of(&field.repeat(2), true), Err(TenantError::Repeated));
        for value in ["", "x", "\u{e9}", "018f4d3e-2b7c-7e0f-9d6e-0a1b2c3d4e5"] {
            let field = format!("x-queen-tenant: {value}\r\n");
            assert_eq!(tenant_of(&field, true), Err(TenantError::Malformed));
        }
    }
}
