//! Parses and validates the key that verifies signatures, so that a bad key fails when it is loaded.

use std::ops::RangeInclusive;

use base64::prelude::{BASE64_STANDARD, Engine};
use jsonwebtoken::{Algorithm, AlgorithmFamily, DecodingKey, DecodingKeyKind};
use ring::agreement::{self, EphemeralPrivateKey, UnparsedPublicKey};
use ring::rand::SystemRandom;
use spki::der::Decode;
use spki::der::asn1::UintRef;
use spki::{ObjectIdentifier, SubjectPublicKeyInfoRef};

use super::crypto::trim_zeros;

/// The minimum is from RFC 7518 section 3.3, and the maximum is that of `ring`.
const RSA_MODULUS_BITS: RangeInclusive<usize> = 2_048..=8_192;
/// The limits of `ring`.
const RSA_EXPONENT_BITS: RangeInclusive<usize> = 2..=33;

/// Key types (RFC 3279 section 2.3, RFC 8410 section 3).
const RSA: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.2.840.113549.1.1.1");
const ELLIPTIC_CURVE: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.2.840.10045.2.1");
const ED_25519: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.3.101.112");

/// Parses an HMAC secret or a PEM public key. Returns `None` if it does not suit `algorithm`.
pub fn parse_key(algorithm: Algorithm, text: &str) -> Option<DecodingKey> {
    let key = if algorithm.family() == AlgorithmFamily::Hmac {
        DecodingKey::from_secret(text.as_bytes()).ok()?
    } else {
        // Some environments cannot contain line breaks, so accept them escaped.
        parse_public_key(&text.trim().replace("\\n", "\n"))?
    };
    check_key(algorithm, &key).is_ok().then_some(key)
}

/// Accepts SubjectPublicKeyInfo (RFC 7468 section 13) and PKCS #1 (RFC 8017 appendix A.1.1).
fn parse_public_key(pem: &str) -> Option<DecodingKey> {
    if let Some(der) = decode_pem(pem, "RSA PUBLIC KEY") {
        return parse_rsa_key(&der);
    }
    let der = decode_pem(pem, "PUBLIC KEY")?;
    let info = SubjectPublicKeyInfoRef::from_der(&der).ok()?;
    let key = info.subject_public_key.as_bytes()?;
    match info.algorithm.oid {
        RSA => parse_rsa_key(key),
        ELLIPTIC_CURVE => Some(DecodingKey::from_ec_der(key)),
        ED_25519 => Some(DecodingKey::from_ed_der(key)),
        _ => None,
    }
}

/// The PEM reader of rustls cannot be used, because it skips `RSA PUBLIC KEY` sections.
fn decode_pem(pem: &str, label: &str) -> Option<Vec<u8>> {
    let rest = pem.strip_prefix(&format!("-----BEGIN {label}-----"))?;
    let (body, _) = rest.split_once(&format!("-----END {label}-----"))?;
    BASE64_STANDARD.decode(body.split_whitespace().collect::<String>()).ok()
}

fn parse_rsa_key(der: &[u8]) -> Option<DecodingKey> {
    let [modulus, exponent] = Vec::<UintRef<'_>>::from_der(der).ok()?[..] else {
        return None;
    };
    Some(DecodingKey::from_rsa_raw_components(modulus.as_bytes(), exponent.as_bytes()))
}

/// Checks that `key` has the type and size that `algorithm` requires.
pub(super) fn check_key(algorithm: Algorithm, key: &DecodingKey) -> Result<(), &'static str> {
    let require = |condition: bool, reason| condition.then_some(()).ok_or(reason);
    require(key.family() == algorithm.family(), "its type does not suit the algorithm")?;
    match key.kind() {
        DecodingKeyKind::RsaModulusExponent { n, e } => {
            let is_valid = is_odd_with_size(n, RSA_MODULUS_BITS);
            require(is_valid, "its modulus must be odd and have 2048 to 8192 bits")?;
            let is_valid = is_odd_with_size(e, RSA_EXPONENT_BITS);
            require(is_valid, "its exponent must be odd and have 2 to 33 bits")
        }
        DecodingKeyKind::SecretOrDer(bytes) => {
            let is_valid = match algorithm {
                Algorithm::ES256 => is_on_curve(&agreement::ECDH_P256, bytes),
                Algorithm::ES384 => is_on_curve(&agreement::ECDH_P384, bytes),
                // RFC 8032 section 5.1.5.
                Algorithm::EdDSA => bytes.len() == 32,
                _ => algorithm.family() == AlgorithmFamily::Hmac,
            };
            require(is_valid, "it is not a point on the algorithm's curve")
        }
    }
}

fn is_odd_with_size(big_endian: &[u8], bits: RangeInclusive<usize>) -> bool {
    let digits = trim_zeros(big_endian);
    let (Some(first), Some(last)) = (digits.first(), digits.last()) else {
        return false;
    };
    last % 2 == 1 && bits.contains(&(digits.len() * 8 - first.leading_zeros() as usize))
}

/// `ring` validates a point only when it uses it, so this performs a key agreement.
fn is_on_curve(curve: &'static agreement::Algorithm, point: &[u8]) -> bool {
    let point = UnparsedPublicKey::new(curve, point);
    EphemeralPrivateKey::generate(curve, &SystemRandom::new())
        .and_then(|private_key| agreement::agree_ephemeral(private_key, &point, |_| ()))
        .is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::token_vectors::{P_256, RSA_PKCS1, TOKENS};

    fn pem(label: &str, der: &[u8]) -> String {
        format!("-----BEGIN {label}-----\n{}\n-----END {label}-----", BASE64_STANDARD.encode(der))
    }

    #[test]
    fn line_breaks_do_not_matter() {
        for line_break in ["\r\n", "\\n", " ", ""] {
            let key = P_256.replace('\n', line_break);
            assert!(parse_key(Algorithm::ES256, &key).is_some(), "{key}");
        }
    }

    #[test]
    fn malformed_keys_are_rejected() {
        let public_keys = TOKENS.iter().filter(|(_, key, _)| key.starts_with('-'));
        let public_keys = public_keys.map(|&(algorithm, key, _)| (algorithm, "PUBLIC KEY", key));
        for (algorithm, label, key) in
            public_keys.chain([(Algorithm::RS256, "RSA PUBLIC KEY", RSA_PKCS1)])
        {
            let der = decode_pem(key, label).unwrap();
            assert!(parse_key(algorithm, &pem(label, &der)).is_some());
            for length in 0..der.len() {
                assert!(parse_key(algorithm, &pem(label, &der[..length])).is_none(), "{length}");
            }
            for label in ["PRIVATE KEY", "CERTIFICATE"] {
                assert!(parse_key(algorithm, &pem(label, &der)).is_none(), "{label}");
            }
        }
    }

    #[test]
    fn point_outside_the_curve_is_rejected() {
        let mut der = decode_pem(P_256, "PUBLIC KEY").unwrap();
        *der.last_mut().unwrap() ^= 1;
        assert!(parse_key(Algorithm::ES256, &pem("PUBLIC KEY", &der)).is_none());
    }

    #[test]
    fn unusable_rsa_keys_are_rejected() {
        let is_valid = |modulus: &[u8], exponent: &[u8]| {
            let key = DecodingKey::from_rsa_raw_components(modulus, exponent);
            check_key(Algorithm::RS256, &key).is_ok()
        };
        assert!(is_valid(&[0xff; 1_024], &[3]));
        assert!(!is_valid(&[0xff; 1_025], &[3]));
        assert!(!is_valid(&[0xfe; 256], &[3]));
        for exponent in [&[][..], &[1], &[4], &[2, 0, 0, 0, 1]] {
            assert!(!is_valid(&[0xff; 256], exponent), "{exponent:?}");
        }
    }
}
