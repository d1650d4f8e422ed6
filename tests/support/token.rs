//! JWTs for brokers with authentication enabled.

use queen_auth::{ALL_TENANTS, Algorithm, sign_token};
use serde_json::{Value, json};

/// The `JWT_SECRET` of test brokers.
pub const SECRET: &str = "correct-horse-battery-staple-01234567";

/// Returns an `Authorization` header value. An admin's covers all tenants.
pub fn bearer(role: &str, subject: &str) -> String {
    let mut claims = json!({"role": role, "sub": subject});
    if role == "admin" {
        claims["tenant"] = json!(ALL_TENANTS);
    }
    bearer_with(claims)
}

pub fn bearer_with(mut claims: Value) -> String {
    // The year 2100.
    claims["exp"] = json!(4_102_444_800_u64);
    let token = sign_token(Algorithm::HS256, SECRET.as_bytes(), &claims);
    format!("Bearer {}", token.expect("token"))
}
