//! Tests of JWT validation and the token cache.

use jsonwebtoken::{Algorithm, AlgorithmFamily, DecodingKey};
use serde_json::json;

use super::*;
use crate::token_vectors::{JWKS, RSA, RSA_PKCS1, TOKENS};
use crate::{Keys, parse_key, sign_token};
use queen_http::{FieldSlots, HeadScan, ParsedHead, parse_head};

const SECRET: &str = "0123456789abcdef0123456789abcdef";
const NOW_S: u64 = 1_800_000_000;

fn settings() -> TokenSettings {
    TokenSettings {
        algorithm: Algorithm::HS256,
        tenant_claim: "tenant".to_owned(),
        has_tenancy: true,
        requires_tenant: false,
        issuer: None,
        audience: None,
        clock_skew: Duration::from_secs(30),
        skip_paths: vec!["/open".to_owned()],
        role_claims: ["role".to_owned(), "roles".to_owned()],
    }
}

fn secret_key() -> DecodingKey {
    DecodingKey::from_secret(SECRET.as_bytes()).expect("a key")
}

fn auth_with(settings: TokenSettings, key: DecodingKey) -> Authenticator {
    Authenticator::new(Arc::new(TokenVerifier::new(settings, KeyStore::fixed(key))))
}

fn auth() -> Authenticator {
    auth_with(settings(), secret_key())
}

fn signed_with(algorithm: Algorithm, secret: &str, claims: &Value) -> String {
    sign_token(algorithm, secret.as_bytes(), claims).expect("a token")
}

fn signed(claims: &Value) -> String {
    signed_with(Algorithm::HS256, SECRET, claims)
}

/// Authorizes a request with the given header lines at `NOW_S + elapsed_s`.
fn authorize(
    auth: &Authenticator,
    path: &str,
    fields: &str,
    needed: Option<Access>,
    elapsed_s: u64,
) -> Result<Principal, AuthError> {
    let bytes = format!("GET {path} HTTP/1.1\r\nhost: a\r\n{fields}\r\n");
    let mut slots = FieldSlots::default();
    let now = UNIX_EPOCH + Duration::from_secs(NOW_S + elapsed_s);
    match parse_head(bytes.as_bytes(), &mut HeadScan::default(), &mut slots) {
        ParsedHead::Complete { head, .. } => auth.authorize_at(&head, needed, now),
        other => panic!("{other:?}"),
    }
}

fn check(
    auth: &Authenticator,
    token: &str,
    needed: Access,
    elapsed_s: u64,
) -> Result<Principal, AuthError> {
    let field = format!("Authorization: Bearer {token}\r\n");
    authorize(auth, "/", &field, Some(needed), elapsed_s)
}

fn error_for(claims: &Value) -> AuthError {
    check(&auth(), &signed(claims), Access::Authenticated, 0).unwrap_err()
}

#[test]
fn roles_are_combined() {
    for (mut claims, level) in [
        (json!({}), Access::Authenticated),
        (json!({"role": "read-only"}), Access::Read),
        (json!({"role": ["write-only", 5, "nonsense"]}), Access::Write),
        (json!({"roles": ["read-only", "write-only"]}), Access::ReadWrite),
        (json!({"role": "write-only", "roles": "read-only"}), Access::ReadWrite),
        (json!({"role": "ADMIN", "roles": {"admin": true}}), Access::Authenticated),
        (json!({"roles": ["admin"]}), Access::Admin),
    ] {
        claims["exp"] = json!(NOW_S + 60);
        claims["sub"] = json!("me");
        let auth = auth();
        let token = signed(&claims);
        // The second pass hits the cache.
        for _ in 0..2 {
            let caller = check(&auth, &token, level, 0).expect("authorized");
            assert_eq!((caller.level, caller.subject.as_deref()), (level, Some("me")), "{claims}");
            let as_admin = check(&auth, &token, Access::Admin, 0);
            match level {
                Access::Admin => assert_eq!(as_admin, Ok(caller)),
                _ => assert_eq!(as_admin, Err(AuthError::Forbidden { needed: Access::Admin })),
            }
        }
    }
}

#[test]
fn roles_are_found_by_path_and_split_at_spaces() {
    for (path, mut claims, level) in [
        ("realm_access.roles", json!({"realm_access": {"roles": ["x", "admin"]}}), Access::Admin),
        ("realm_access.roles", json!({"realm_access": "admin"}), Access::Authenticated),
        ("clients.a.b.roles", json!({"clients": {"a.b": {"roles": ["read-only"]}}}), Access::Read),
        ("https://a.example/roles", json!({"https://a.example/roles": ["admin"]}), Access::Admin),
        ("scope", json!({"scope": "openid read-write"}), Access::ReadWrite),
        ("groups", json!({"groups": ["billing admin"]}), Access::Authenticated),
    ] {
        claims["exp"] = json!(NOW_S + 60);
        let role_claims = [path.to_owned(), "roles".to_owned()];
        let auth = auth_with(TokenSettings { role_claims, ..settings() }, secret_key());
        let caller = check(&auth, &signed(&claims), Access::Authenticated, 0).expect("authorized");
        assert_eq!(caller.level, level, "{claims}");
    }
}

#[test]
fn public_routes_and_skip_paths_need_no_token() {
    let auth = auth();
    assert_eq!(authorize(&auth, "/", "", None, 0), Ok(Principal::UNCHECKED));
    let admin = Some(Access::Admin);
    assert_eq!(authorize(&auth, "/open", "", admin, 0), Ok(Principal::UNCHECKED));
    for path in ["/open/", "/Open", "/ope", "/"] {
        assert_eq!(authorize(&auth, path, "", admin, 0), Err(AuthError::Missing));
    }
}

#[test]
fn authorization_header_is_validated() {
    let auth = auth();
    let token = signed(&json!({"exp": NOW_S + 1}));
    let check = |fields: &str| authorize(&auth, "/", fields, Some(Access::Authenticated), 0);
    assert!(check(&format!("authorization: bearer   {token} \r\n")).is_ok());
    assert_eq!(check("x: y\r\n"), Err(AuthError::Missing));
    let twice = format!("authorization: Bearer {token}\r\n").repeat(2);
    for malformed in [&twice, "authorization: Bearer\r\n", "authorization: Bearer  \r\n"] {
        assert_eq!(check(malformed), Err(AuthError::MalformedHeader), "{malformed}");
    }
    for other in ["", "Basic YTpi", token.as_str()] {
        let field = format!("authorization: {other}\r\n");
        assert_eq!(check(&field), Err(AuthError::Missing), "{other}");
    }
    let long = "a".repeat(limits::TOKEN_BYTES_MAX + 1);
    let long = check(&format!("authorization: Bearer {long}\r\n"));
    assert_eq!(long, Err(AuthError::TooLong));
}

#[test]
fn validity_period_applies_to_cached_tokens() {
    let auth = auth();
    let token = signed(&json!({"exp": NOW_S + 100, "nbf": NOW_S + 40}));
    let check = |elapsed_s| check(&auth, &token, Access::Authenticated, elapsed_s).map(|_| ());
    assert_eq!(check(9), Err(AuthError::NotYetValid));
    assert_eq!(check(10), Ok(()));
    assert_eq!(check(129), Ok(()));
    assert_eq!(check(130), Err(AuthError::Expired));
    // The clock steps backwards.
    assert_eq!(check(0), Err(AuthError::NotYetValid));
}

#[test]
fn forged_tokens_are_rejected() {
    let claims = json!({"exp": NOW_S + 60, "role": "admin"});
    let auth = auth();
    let err = |token: &str| check(&auth, token, Access::Authenticated, 0).unwrap_err();
    let other_key = signed_with(Algorithm::HS256, "another", &claims);
    assert_eq!(err(&other_key), AuthError::Signature);
    let other_algorithm = signed_with(Algorithm::HS512, SECRET, &claims);
    assert_eq!(err(&other_algorithm), AuthError::WrongAlgorithm);
    let token = signed(&claims);
    let (rest, signature) = token.rsplit_once('.').expect("three parts");
    // {"alg":"none"}
    let none = format!("eyJhbGciOiJub25lIn0.{}.", rest.split_once('.').expect("two parts").1);
    assert!(check(&auth, &none, Access::Authenticated, 0).is_err());
    assert_eq!(err(&format!("{rest}.")), AuthError::Signature);
    assert_eq!(err(rest), AuthError::Malformed);
    assert_eq!(err("x"), AuthError::Malformed);
    let reversed: String = signature.chars().rev().collect();
    let forged = format!("{rest}.{reversed}");
    assert!(check(&auth, &forged, Access::Authenticated, 0).is_err());
    assert!(check(&auth, &token, Access::Authenticated, 0).is_ok());
}

#[test]
fn invalid_claims_are_rejected() {
    let long = "a".repeat(limits::SUBJECT_BYTES_MAX + 1);
    for (name, claims) in [
        ("exp", json!({})),
        ("exp", json!({"exp": null})),
        ("exp", json!({"exp": "1900000000"})),
        ("exp", json!({"exp": -1})),
        ("exp", json!({"exp": 1e300})),
        ("nbf", json!({"exp": NOW_S + 60, "nbf": "0"})),
        ("sub", json!({"exp": NOW_S + 60, "sub": 5})),
        ("sub", json!({"exp": NOW_S + 60, "sub": long})),
    ] {
        let err = error_for(&claims);
        // jsonwebtoken rejects a missing `exp` first, which maps to `Malformed`.
        let is_named = err == AuthError::Claim(name);
        assert!(is_named || (name, err) == ("exp", AuthError::Malformed), "{claims}: {err:?}");
    }
    assert_eq!(error_for(&json!([])), AuthError::Malformed);
    let fraction = signed(&json!({"exp": NOW_S as f64 + 0.5, "sub": null}));
    let caller = check(&auth(), &fraction, Access::Authenticated, 0).expect("authorized");
    assert_eq!(caller.subject.as_deref(), None);
}

#[test]
fn issuer_and_audience_must_match() {
    let mut settings = settings();
    settings.issuer = Some("us".to_owned());
    settings.audience = Some("queen".to_owned());
    let auth = auth_with(settings, secret_key());
    let err = |mut claims: Value| {
        claims["exp"] = json!(NOW_S + 60);
        check(&auth, &signed(&claims), Access::Authenticated, 0).err()
    };
    assert_eq!(err(json!({"iss": "us", "aud": "queen"})), None);
    assert_eq!(err(json!({"iss": "us", "aud": ["x", "queen"]})), None);
    let wrong_issuer = json!({"iss": "them", "aud": "queen"});
    assert_eq!(err(wrong_issuer), Some(AuthError::WrongIssuer));
    let wrong_audience = json!({"iss": "us", "aud": "x"});
    assert_eq!(err(wrong_audience), Some(AuthError::WrongAudience));
    assert_eq!(err(json!({"iss": "us"})), Some(AuthError::WrongAudience));
    for claims in [json!({"aud": "queen"}), json!({"iss": 5, "aud": "queen"})] {
        assert_eq!(err(claims.clone()), Some(AuthError::WrongIssuer), "{claims}");
    }
    // The issuer is ignored unless it is configured.
    let token = signed(&json!({"exp": NOW_S + 60, "iss": "y"}));
    assert!(check(&self::auth(), &token, Access::Authenticated, 0).is_ok());
}

#[test]
fn token_cache_is_bounded() {
    let auth = auth();
    for number in 0..=CACHED_TOKENS_MAX {
        let token = signed(&json!({"exp": NOW_S + 60, "sub": number.to_string()}));
        let caller = check(&auth, &token, Access::Authenticated, 0).expect("authorized");
        assert_eq!(caller.subject.as_deref(), Some(number.to_string().as_str()));
        assert!(auth.verified.borrow().len() <= CACHED_TOKENS_MAX);
    }
    assert_eq!(auth.verified.borrow().len(), 1);
    // Expired tokens are cached; malformed ones are not.
    let expired = signed(&json!({"exp": NOW_S - 60}));
    let check = |token: &str| check(&auth, token, Access::Authenticated, 0).unwrap_err();
    assert_eq!(check(&expired), AuthError::Expired);
    assert_eq!(check("a.b.c"), AuthError::Malformed);
    assert_eq!(auth.verified.borrow().len(), 2);
    // A cache hit skips verification.
    let token = auth.verified.borrow_mut().remove(expired.as_bytes());
    let token = token.expect("token is cached");
    auth.verified.borrow_mut().insert((*b"x").into(), token);
    assert_eq!(check("x"), AuthError::Expired);
}

#[test]
fn only_the_configured_algorithm_is_accepted() {
    for (algorithm, pem, _) in TOKENS {
        let key = parse_key(algorithm, pem).expect("a key");
        let mut settings = settings();
        settings.algorithm = algorithm;
        let auth = auth_with(settings, key);
        for (signed_by, _, token) in TOKENS {
            let check = check(&auth, token, Access::Admin, 0);
            if signed_by == algorithm {
                let subject = format!("{algorithm:?}");
                assert_eq!(check.expect("authorized").subject, Some(subject.into()));
            } else {
                assert_eq!(check, Err(AuthError::WrongAlgorithm), "{signed_by:?}");
            }
        }
        // Algorithm confusion attack: the public key is used as an HMAC secret.
        let confused = signed_with(Algorithm::HS256, pem, &json!({"exp": NOW_S + 60}));
        if algorithm != Algorithm::HS256 {
            let check = check(&auth, &confused, Access::Authenticated, 0);
            assert_eq!(check, Err(AuthError::WrongAlgorithm));
        }
    }
}

#[test]
fn every_key_format_accepts_only_the_signed_token() {
    for (algorithm, pem, token) in TOKENS {
        let mut keys = vec![parse_key(algorithm, pem).expect("a key")];
        if pem == RSA {
            keys.push(parse_key(algorithm, RSA_PKCS1).expect("a PKCS #1 key"));
        }
        for (_, jwk) in JWKS.iter().filter(|(same_key, _)| *same_key == pem) {
            let document = format!(r#"{{"keys": [{jwk}]}}"#);
            let set = Keys::parse(document.as_bytes(), algorithm).expect("a key set");
            keys.push(set.find(None).expect("a JWK").clone());
        }
        let (message, signature) = token.rsplit_once('.').expect("three parts");
        let (header, _) = message.split_once('.').expect("two parts");
        let forgeries = [
            // The claims are `{}`.
            format!("{header}.e30.{signature}"),
            format!("{message}.AAAA{}", &signature[4..]),
            format!("{message}.{}", &signature[..20]),
            format!("{message}.{}", "A".repeat(signature.len())),
            format!("{message}."),
        ];
        for key in keys {
            let auth = auth_with(TokenSettings { algorithm, ..settings() }, key);
            assert!(check(&auth, token, Access::Admin, 0).is_ok(), "{algorithm:?}");
            for forged in &forgeries {
                assert_eq!(check(&auth, forged, Access::Admin, 0), Err(AuthError::Signature));
            }
        }
    }
}

#[test]
fn only_hmac_tokens_can_be_signed() {
    for (algorithm, key, _) in TOKENS {
        let token = sign_token(algorithm, key.as_bytes(), &json!({"exp": NOW_S + 60}));
        assert_eq!(token.is_some(), algorithm.family() == AlgorithmFamily::Hmac);
        if let Some(token) = token {
            let key = parse_key(algorithm, key).expect("a key");
            let auth = auth_with(TokenSettings { algorithm, ..settings() }, key);
            assert!(check(&auth, &token, Access::Authenticated, 0).is_ok(), "{algorithm:?}");
        }
    }
}

#[test]
fn only_end_users_are_exempt_from_the_role_of_an_operation() {
    let may_write =
        |level| Principal::new(level, None).require_unless_end_user(Access::Write).is_ok();
    assert_eq!([Access::EndUser, Access::Write, Access::Read].map(may_write), [true, true, false]);
}

#[test]
fn restored_principal_keeps_its_scope() {
    let scope = Scope::parse(&serde_json::json!({"kv": {"consume": ["a"]}}), None).unwrap();
    let principal = Principal::new(Access::Write, None).with_scope(Some(Arc::new(scope)));
    let may_read = |name| principal.permit(Class::Kv, Action::Consume, name).is_ok();
    assert_eq!(["a", "b"].map(may_read), [true, false]);
}
