//! `token`: signs a JWT that a broker with the same `JWT_*` variables accepts.

use std::time::{Duration, UNIX_EPOCH};

use queen_auth::{ALL_TENANTS, Access, Action, Class, SCOPE_CLAIM, Scope, ScopeError};
use queen_types::TenantId;
use serde_json::{Map, Value, json};

use super::{CliError, CliResult, args, output};

#[derive(clap::Args)]
pub(super) struct TokenArgs {
    /// The operations that the token permits. end-user needs --subject, and --produce or --consume
    #[arg(value_parser = ["admin", "read-write", "read-only", "write-only", "end-user"])]
    role: String,
    /// Recorded as the producer of pushed messages, and replaces {sub} in names
    #[arg(long)]
    subject: Option<String>,
    /// Lifetime of the token, such as 90m or 7d
    #[arg(long, default_value = "24h", value_parser = args::duration)]
    ttl: Duration,
    /// Allow pushes to this name. With any of --produce, --consume and --manage, the token can do
    /// only what they list. CLASS is ephemeral, durable or kv. NAME may end in * and contain {sub}
    #[arg(long, value_name = "CLASS:NAME", value_parser = scope_entry)]
    produce: Vec<ScopeEntry>,
    /// Allow pops, acks and reads of this name
    #[arg(long, value_name = "CLASS:NAME", value_parser = scope_entry)]
    consume: Vec<ScopeEntry>,
    /// Allow configuring and deleting this name
    #[arg(long, value_name = "CLASS:NAME", value_parser = scope_entry)]
    manage: Vec<ScopeEntry>,
}

#[derive(Clone)]
struct ScopeEntry {
    class: Class,
    pattern: String,
}

fn scope_entry(text: &str) -> Result<ScopeEntry, &'static str> {
    let entry = text.split_once(':').and_then(|(name, pattern)| {
        Some(ScopeEntry { class: name.parse().ok()?, pattern: pattern.to_owned() })
    });
    entry.ok_or("expected ephemeral:NAME, durable:NAME or kv:NAME")
}

/// Returns null if no option limits the token.
fn scope_claim(args: &TokenArgs) -> Result<Value, CliError> {
    let mut claim = Value::Null;
    for (action, entries) in [
        (Action::Produce, &args.produce),
        (Action::Consume, &args.consume),
        (Action::Manage, &args.manage),
    ] {
        for ScopeEntry { class, pattern } in entries {
            match &mut claim[class.name()][action.name()] {
                Value::Array(patterns) => patterns.push(json!(pattern)),
                absent => *absent = json!([pattern]),
            }
        }
    }
    let subject = args.subject.as_deref().filter(|subject| !subject.is_empty());
    if args.role == Access::EndUser.name() && (claim.is_null() || subject.is_none()) {
        let text = "the role end-user needs --subject, and --produce or --consume";
        return Err(CliError::Usage(text.to_owned()));
    }
    match Scope::parse(&claim, subject).err().filter(|_| !claim.is_null()) {
        None => Ok(claim),
        Some(ScopeError::Malformed) => Err(CliError::Usage(
            "a name must not be empty, may have * only at its end, and needs --subject if it has \
             {sub}"
                .to_owned(),
        )),
        Some(err) => Err(CliError::Usage(err.to_string())),
    }
}

/// Returns null if there is no tenant.
fn tenant_claim(args: &TokenArgs, tenant: Option<&str>) -> Result<Value, CliError> {
    let problem = match tenant {
        Some(ALL_TENANTS) if args.role == Access::EndUser.name() => {
            "an end user belongs to one tenant; give --tenant its UUID"
        }
        Some(text) if text != ALL_TENANTS && TenantId::parse(text).is_none() => {
            "--tenant must be a UUID, or '*' for all tenants"
        }
        _ => return Ok(json!(tenant)),
    };
    Err(CliError::Usage(problem.to_owned()))
}

pub(super) fn issue(args: &TokenArgs, tenant: Option<&str>) -> CliResult {
    let variable = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
    // As in the broker, every value but the secret is trimmed.
    let setting = |name| {
        let value = variable(name).map(|value| queen_wire::text::trim(&value).to_owned());
        value.filter(|value| !value.is_empty())
    };
    let or = |name, default: &str| setting(name).unwrap_or(default.to_owned());
    let now_s = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    let expiry_s = now_s.saturating_add(args.ttl.as_secs());
    let mut claims = Map::from_iter([
        (or("JWT_ROLES_CLAIM", "role"), json!(args.role)),
        (or("JWT_TENANT_CLAIM", "tenant"), tenant_claim(args, tenant)?),
        ("sub".to_owned(), json!(args.subject)),
        ("iss".to_owned(), json!(setting("JWT_ISSUER"))),
        ("aud".to_owned(), json!(setting("JWT_AUDIENCE"))),
        (SCOPE_CLAIM.to_owned(), scope_claim(args)?),
        ("exp".to_owned(), json!(expiry_s)),
    ]);
    claims.retain(|_, value| !value.is_null());
    let token = variable("JWT_SECRET").and_then(|secret| {
        if let Some(warning) = queen_config::padding_warning("JWT_SECRET", &secret) {
            output::warn(format!("warning: {warning}"));
        }
        let algorithm = or("JWT_ALGORITHM", "HS256").to_uppercase().parse().ok()?;
        queen_auth::sign_token(algorithm, secret.as_bytes(), &claims)
    });
    output::line(token.ok_or(CliError::Usage(
        "set JWT_SECRET; only HS256, HS384 and HS512 tokens can be signed".to_owned(),
    ))?)
}
