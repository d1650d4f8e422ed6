//! Tokens, key sets, stored and compressed data, message ids and connection strings.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use queen_auth::{
    Access, Algorithm, Authenticator, DecodingKey, KeyStore, Keys, TokenSettings, TokenVerifier,
};
use queen_durable::spool;
use queen_durable::types::{PayloadFormat, Record, SegmentWriter, records, transaction_ids};
use queen_ephemeral::types::MessageId;
use queen_postgres::{ConnectOptions, ConnectSettings};
use serde_json::Value;

use crate::Check;
use crate::http::with_head;

const SECRET: &[u8] = b"0123456789abcdef0123456789abcdef";
const CLAIMS: &str = r#"{"exp":4102444800,"nbf":1.5,"sub":"a","roles":["admin"],"tenant":"018f4d3e-2b7c-7e0f-9d6e-0a1b2c3d4e5f"}"#;
const KEY_SET: &str = r#"{"keys":[{"kty":"RSA","use":"sig","kid":"a","n":"AAH_","e":"AQAB"},
    {"kty":"EC","crv":"P-256","alg":"ES256","x":"AQAB","y":"AQAB"},
    {"kty":"OKP","crv":"Ed25519","x":"Gb9ECWmEzf6FQbrBZ9w7lshQhqowtrbLDFw4rXAxZuE"}]}"#;
const ZSTD_FRAMES: [&[u8]; 2] = [
    b"\x28\xb5\x2f\xfd\x20\x01\x09\0\x001",
    b"\x28\xb5\x2f\xfd\x20\xdb\x35\x02\x00\xf2\x06\x0f\x0e\xc0\x25\x1d\xfe\xce\x34\x29\xdb\x26\
      \x52\x16\x5c\x2d\x38\xc3\x6c\x6f\xc7\x13\xb1\xc6\x87\x5b\x7b\xc2\xdb\xcd\x2e\xd2\xa9\xb9\
      \x80\x9e\x56\xc0\x87\xb3\xb8\x57\x71\xe7\xe8\x22\x9c\xc0\xdc\x31\xde\xd8\x1a\x3d\x14\x4b\
      \x88\x07\x5c\xcd\x45\x08\x01\x00\x6e\x82\xd3\x10\x05",
];

pub(crate) fn checks() -> Vec<Check> {
    vec![
        Check::new(forged_token, sign(CLAIMS.as_bytes(), &[0; 32])),
        Check::new(signed_claims, [CLAIMS]),
        Check::new(key_set, [KEY_SET]),
        Check::new(segment, [SegmentWriter::pack(&[record(), record()])]),
        Check::new(
            |data| _ = (spool::parse_header(data), spool::body_at(data, 0)),
            [b"\x01\0\0\0\x43\xbe\xb7\xe8a"],
        ),
        Check::new(zstd, ZSTD_FRAMES),
        Check::new(message_id, ["e:1f:a:b:17"]),
        Check::new(
            connection_string,
            [
                "postgres://u:p%40@a:1,[::1]:2/d?sslmode=disable&connect_timeout=5",
                r"host=a,/b port = 1 password='c \' d'",
            ],
        ),
    ]
}

pub(crate) fn record() -> Record {
    Record {
        message_id: Default::default(),
        transaction_id: "t".into(),
        created_us: 1,
        trace_id: Some(Default::default()),
        producer: Some("a".into()),
        encrypted: false,
        lifetime: Default::default(),
        payload: "{}".into(),
    }
}

fn sign(claims: &[u8], secret: &[u8]) -> Option<String> {
    let claims: Value = serde_json::from_slice(claims).ok()?;
    queen_auth::sign_token(Algorithm::HS256, secret, &claims)
}

fn is_accepted(token: &[u8]) -> bool {
    let settings = TokenSettings {
        algorithm: Algorithm::HS256,
        issuer: None,
        audience: None,
        clock_skew: Duration::from_secs(30),
        skip_paths: Vec::new(),
        role_claims: ["role".into(), "roles".into()],
        tenant_claim: "tenant".into(),
        has_tenancy: true,
        requires_tenant: true,
    };
    let keys = KeyStore::fixed(DecodingKey::from_secret(SECRET).unwrap());
    let authenticator = Authenticator::new(Arc::new(TokenVerifier::new(settings, keys)));
    let request = [b"GET / HTTP/1.0\r\nauthorization: Bearer ", token, b"\r\n\r\n"].concat();
    with_head(&request, |head, _| {
        authenticator.authorize(head, Some(Access::Authenticated)).is_ok()
    }) == Some(true)
}

fn forged_token(data: &[u8]) {
    assert!(!is_accepted(data));
}

fn signed_claims(data: &[u8]) {
    if let Some(token) = sign(data, SECRET) {
        assert!(is_accepted(token.as_bytes()) || data != CLAIMS.as_bytes());
    }
}

fn key_set(data: &[u8]) {
    for algorithm in [Algorithm::RS256, Algorithm::ES256, Algorithm::EdDSA] {
        let _ = Keys::parse(data, algorithm);
    }
}

/// The two readers agree, and records survive a round trip.
fn segment(data: &[u8]) {
    let decoded = Vec::from_iter(records(&Bytes::copy_from_slice(data)));
    let ids = Vec::from_iter(transaction_ids(data));
    assert!(decoded.iter().enumerate().all(|(index, record)| record.transaction_id == ids[index]));
    assert!(records(&SegmentWriter::pack(&decoded)).eq(decoded));
}

fn zstd(data: &[u8]) {
    let format = PayloadFormat { zstd: true, client_encrypted: false, bytes: 0 };
    assert!(
        format.decode(&Bytes::copy_from_slice(data), 1 << 20).is_ok()
            || !ZSTD_FRAMES.contains(&data)
    );
}

fn message_id(data: &[u8]) {
    if let Some(id) = str::from_utf8(data).ok().and_then(MessageId::parse) {
        assert_eq!(MessageId::parse(&id.to_string()), Some(id));
    }
}

fn connection_string(data: &[u8]) {
    let _ = ConnectOptions::parse(&ConnectSettings {
        database_url: Some(String::from_utf8_lossy(data).into()),
        ..ConnectSettings::default()
    });
}
