//! `token`: signs a JWT that a broker with the same `JWT_*` variables accepts.

use std::time::{Duration, UNIX_EPOCH};

use serde_json::{Map, json};

use super::{CliError, CliResult, args, output};

#[derive(clap::Args)]
pub(super) struct TokenArgs {
    #[arg(value_parser = ["admin", "read-write", "read-only", "write-only"])]
    role: String,
    /// Recorded as the producer of pushed messages
    #[arg(long)]
    subject: Option<String>,
    /// Lifetime of the token
    #[arg(long, default_value = "24h", value_parser = args::duration)]
    ttl: Duration,
}

pub(super) fn issue(args: &TokenArgs, tenant: Option<&str>) -> CliResult {
    let variable = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
    let or = |name, default: &str| variable(name).unwrap_or(default.to_owned());
    let now_s = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    let expiry_s = now_s.saturating_add(args.ttl.as_secs());
    let mut claims = Map::from_iter([
        (or("JWT_ROLES_CLAIM", "role"), json!(args.role)),
        (or("JWT_TENANT_CLAIM", "tenant"), json!(tenant)),
        ("sub".to_owned(), json!(args.subject)),
        ("iss".to_owned(), json!(variable("JWT_ISSUER"))),
        ("aud".to_owned(), json!(variable("JWT_AUDIENCE"))),
        ("exp".to_owned(), json!(expiry_s)),
    ]);
    claims.retain(|_, value| !value.is_null());
    let token = variable("JWT_SECRET").and_then(|secret| {
        let algorithm = or("JWT_ALGORITHM", "HS256").to_uppercase().parse().ok()?;
        queen_auth::sign_token(algorithm, secret.as_bytes(), &claims)
    });
    output::line(token.ok_or(CliError::Usage(
        "set JWT_SECRET; only HS256, HS384 and HS512 tokens can be signed".to_owned(),
    ))?)
}
