//! JWTs for brokers with authentication enabled.

use jsonwebtoken::{Algorithm, EncodingKey, Header};
use serde_json::{Value, json};

/// The `JWT_SECRET` of test brokers.
pub const SECRET: &str = "correct-horse-battery-staple-01234567";

/// Returns an `Authorization` header value.
pub fn bearer(role: &str, subject: &str) -> String {
    bearer_with(json!({"role": role, "sub": subject}))
}

pub fn bearer_with(mut claims: Value) -> String {
    let key = EncodingKey::from_secret(SECRET.as_bytes()).expect("key");
    // The year 2100.
    claims["exp"] = json!(4_102_444_800_u64);
    let token = jsonwebtoken::encode(&Header::new(Algorithm::HS256), &claims, &key);
    format!("Bearer {}", token.expect("token"))
}
