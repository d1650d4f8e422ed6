//! The requirements for bearer tokens and for their keys, shared by `config` and `auth`.

use std::time::Duration;

use jsonwebtoken::crypto::CryptoProvider;
use jsonwebtoken::{Algorithm, AlgorithmFamily, DecodingKey, DecodingKeyKind};

/// RFC 7518 section 3.3.
const RSA_BITS_MIN: usize = 2_048;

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
    /// Names of the claims that contain roles.
    pub role_claims: [String; 2],
    /// Name of the claim that binds a token to a tenant.
    pub tenant_claim: String,
    /// Whether only administrators may omit that claim.
    pub requires_tenant: bool,
}

/// Whether `key` has the type and size that `algorithm` requires.
pub fn is_valid_jwt_key(algorithm: Algorithm, key: &DecodingKey) -> bool {
    let provider = CryptoProvider::try_get_default().expect("a provider feature is enabled");
    let has_valid_size = match (key.family(), key.kind()) {
        (_, DecodingKeyKind::RsaModulusExponent { n, .. }) => bit_length(n) >= RSA_BITS_MIN,
        (AlgorithmFamily::Rsa, DecodingKeyKind::SecretOrDer(der)) => {
            (provider.key_utils.rsa_pub_components_from_public_key)(der)
                .is_ok_and(|(n, _)| bit_length(&n) >= RSA_BITS_MIN)
        }
        // The verifier panics on a shorter key (RFC 8032 section 5.1.5).
        (AlgorithmFamily::Ed, DecodingKeyKind::SecretOrDer(bytes)) => bytes.len() == 32,
        _ => true,
    };
    has_valid_size
        && key.family() == algorithm.family()
        && (provider.verifier_factory)(&algorithm, key).is_ok()
}

fn bit_length(big_endian: &[u8]) -> usize {
    let first = big_endian.iter().position(|&byte| byte != 0);
    first.map_or(0, |at| (big_endian.len() - at) * 8 - big_endian[at].leading_zeros() as usize)
}
