//! Decodes requests to `POST /api/v1/locks`.
//!
//! A lock has numbered *slots*, one per allowed holder. A *permit* is an occupied slot.

mod response;
mod schema;

use self::response::LockResults;
pub(crate) use self::response::response;
use crate::state::api::{LOCKS, Operation};
use crate::types::{Command, LockAction, LockOp};
use queen_api::openapi::{Batch, Doc, Tag};
use queen_api::{ApiError, Request};
use queen_auth::Access;
use queen_types::limits::LOCK_SLOTS_MAX;

const OPS_MAX: usize = 64;
const REQUEST_SLOTS_MAX: usize = 4_096;
const NAME_BYTES_MAX: usize = 256;

/// Acquires, renews, releases or reads locks. Everything but `get` needs read-write access.
pub fn batch(request: &Request<'_>) -> Result<Command, ApiError> {
    let mut ops: Vec<LockOp> = Vec::new();
    for operation in LOCKS.batch(request, OPS_MAX)? {
        let op = decode(&operation)?;
        if ops.iter().any(|other| other.name == op.name) {
            return Err(operation.invalid(
                "name",
                "duplicate_in_call",
                "is used twice; send one operation per lock",
            ));
        }
        if op.action != LockAction::Get {
            request.principal.require(Access::ReadWrite)?;
        }
        ops.push(op);
    }
    if ops.iter().map(|op| op.slots().len()).sum::<usize>() > REQUEST_SLOTS_MAX {
        return Err(LOCKS.invalid(
            "too_many_keys",
            format_args!(
                "the operations cover more than {REQUEST_SLOTS_MAX} slots; split the request"
            ),
        ));
    }
    Ok(Command::Locks(ops))
}

fn decode(op: &Operation<'_>) -> Result<LockOp, ApiError> {
    op.reject_tenant()?;
    let ttl_us =
        || op.ttl_us()?.ok_or_else(|| op.invalid("ttlSeconds", "ttl_required", "is required"));
    let token = || {
        op.integer("token", "bad_token", 1..=i64::MAX)?
            .ok_or_else(|| op.invalid("token", "token_required", "is required"))
    };
    let slots = LOCK_SLOTS_MAX as i64;
    let slot =
        || op.integer("slot", "bad_slot", 0..=slots - 1).map(|slot| slot.unwrap_or(0) as u32);
    let action = match &*op.required_text("op", "unknown_op")? {
        "acquire" => LockAction::Acquire {
            ttl_us: ttl_us()?,
            limit: op.integer("limit", "bad_limit", 1..=slots)?.unwrap_or(1) as u32,
        },
        "renew" => LockAction::Renew { token: token()?, slot: slot()?, ttl_us: ttl_us()? },
        "release" => LockAction::Release { token: token()?, slot: slot()? },
        "get" => LockAction::Get,
        _ => return Err(op.invalid("op", "unknown_op", "must be acquire, renew, release or get")),
    };
    op.reject_unknown(&["op", "name", "owner", "ttlSeconds", "limit", "slot", "token"])?;
    let name = label(op, "name", "bad_name")?.filter(|name| !name.contains('#'));
    Ok(LockOp {
        name: name
            .ok_or_else(|| op.invalid("name", "bad_name", "is required and must not contain #"))?
            .into(),
        owner: label(op, "owner", "bad_owner")?,
        action,
    })
}

/// Reads a lock name or an owner.
fn label(op: &Operation<'_>, field: &str, reason: &str) -> Result<Option<Box<str>>, ApiError> {
    let expected =
        format_args!("a string of 1 to {NAME_BYTES_MAX} bytes without control characters");
    op.convert(field, reason, expected, |json| {
        let text: Box<str> = serde_json::from_str(json).ok()?;
        ((1..=NAME_BYTES_MAX).contains(&text.len()) && !text.contains(char::is_control))
            .then_some(text)
    })
}

pub const DOC: Doc = Doc::new(Tag::State, "Run lock operations")
    .bounds(
        "64 different locks and 4,096 slots. The `get` operations read up to 4,096 holders and \
         4 MiB of their data. The holders are charged to `QUEEN_RESPONSE_BUFFER_BYTES`.",
    )
    .note("All operations except `get` need read-write access.")
    .body::<Batch<schema::LockOperation>>()
    .returns::<LockResults<'_>>();
