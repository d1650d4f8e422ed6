//! Decodes `POST /api/v1/kv`, the single-key routes, and the `kv` array of a transaction.

use std::sync::Arc;

use hashbrown::HashSet;
use rust_decimal::Decimal;
use serde_json::value::RawValue;

use super::response::{KvResultView, KvResults};
use super::schema;
use crate::queue::api::validate::check_nesting;
use crate::state::api::{KV, Operation, page_limit};
use crate::types::{
    Command, Increment, KvAction, KvOp, LOCKS_NAMESPACE, PageRequest, parse_counter,
};
use queen_api::openapi::{Batch, Doc, Or, Tag};
use queen_api::{ApiError, Request};
use queen_auth::Access;
use queen_types::limits::{KEY_BYTES_MAX, KV_VALUE_BYTES_MAX};

const OP_NAMES: [&str; 8] =
    ["get", "getMany", "getPrefix", "put", "putIfAbsent", "delete", "incr", "check"];
/// A client with one type for all operations sends those fields that do not apply as `null`. That
/// excludes `expect`: a version that the client failed to read must not make a write unconditional.
const NULLABLE_FIELDS: &[&str] = &[
    "key",
    "keys",
    "prefix",
    "after",
    "limit",
    "keysOnly",
    "value",
    "ttlSeconds",
    "forever",
    "delta",
    "min",
    "max",
];
const BATCH_OPS_MAX: usize = 256;
const TRANSACTION_OPS_MAX: usize = 64;
const BATCH_KEYS_MAX: usize = 1_024;
const TRANSACTION_KEYS_MAX: usize = 256;
/// Maximum size of a value in the namespace of locks, where each row is a permit (one holder of a
/// lock). One lock request can read thousands of them.
const PERMIT_BYTES_MAX: usize = 1_024;

/// `POST /api/v1/kv`. Writes need read-write access, because their results contain stored values.
pub fn batch(request: &Request<'_>) -> Result<Command, ApiError> {
    let ops = decode_all(&KV.batch(request, BATCH_OPS_MAX)?, BATCH_KEYS_MAX)?;
    if ops.iter().any(KvOp::is_write) {
        request.principal.require(Access::ReadWrite)?;
    }
    Ok(Command::Kv { ops, is_single: false })
}

pub fn get(request: &Request<'_>) -> Result<Command, ApiError> {
    single(request, "get")
}

pub fn put(request: &Request<'_>) -> Result<Command, ApiError> {
    single(request, "put")
}

pub fn delete(request: &Request<'_>) -> Result<Command, ApiError> {
    single(request, "delete")
}

/// Decodes a single-key route, whose path has the namespace and key. `name` is the operation.
fn single(request: &Request<'_>, name: &'static str) -> Result<Command, ApiError> {
    if !request.raw_query.is_empty() {
        return Err(KV.invalid(
            "no_query_string",
            "this route takes no query string; use the body, or POST /api/v1/kv",
        ));
    }
    let has_body = name == "put" || (name == "delete" && !request.body.is_empty());
    let body = has_body.then(|| KV.body(request)).transpose()?.map(RawValue::get);
    let op = KV.object(body.filter(|json| *json != "null").unwrap_or("{}"), String::new())?;
    op.reject_fields("field_in_path", |field| matches!(field, "op" | "ns" | "namespace" | "key"))?;
    op.reject_tenant()?;
    let namespace = namespace(&op, "ns", KV.param(request, "ns")?)?;
    let key = key(&op, "key", KV.param(request, "*key")?)?;
    Ok(Command::Kv { ops: vec![decode_action(&op, name, namespace, key)?], is_single: true })
}

/// Decodes the `kv` array of a transaction.
pub(crate) fn in_transaction(array: &RawValue) -> Result<Vec<KvOp>, ApiError> {
    let operations = KV.operations(array, "kv", TRANSACTION_OPS_MAX)?;
    for op in &operations {
        if op.required_text("op", "unknown_op")? == "getPrefix" {
            return Err(op.invalid(
                "op",
                "prefix_in_transaction",
                "cannot be getPrefix in a transaction; use POST /api/v1/kv",
            ));
        }
    }
    decode_all(&operations, TRANSACTION_KEYS_MAX)
}

fn decode_all(operations: &[Operation<'_>], keys_max: usize) -> Result<Vec<KvOp>, ApiError> {
    let mut ops = Vec::with_capacity(operations.len());
    let mut keys = 0;
    for operation in operations {
        let op = decode(operation)?;
        keys += match &op.action {
            KvAction::GetPrefix(page) => page.limit,
            _ => op.keys().len(),
        };
        if keys > keys_max {
            return Err(KV.invalid(
                "too_many_keys",
                format_args!("the operations cover more than {keys_max} keys; split the request"),
            ));
        }
        ops.push(op);
    }
    let mut written = HashSet::new();
    let repeated =
        ops.iter().position(move |op| op.is_write() && !written.insert((&op.namespace, &op.key)));
    if let Some(index) = repeated {
        return Err(operations[index].invalid(
            "key",
            "duplicate_key_in_call",
            "is written twice; send one write per key",
        ));
    }
    Ok(ops)
}

fn decode(op: &Operation<'_>) -> Result<KvOp, ApiError> {
    let name = op.required_text("op", "unknown_op")?;
    let Some(name) = OP_NAMES.into_iter().find(|known| *known == name) else {
        return Err(op.invalid(
            "op",
            "unknown_op",
            format_args!("must be one of {}", OP_NAMES.join(", ")),
        ));
    };
    op.reject_tenant()?;
    let namespace = namespace(op, "ns", op.required_text("ns", "bad_namespace")?)?;
    let key = match name {
        "getMany" => Arc::default(),
        "getPrefix" => key(op, "prefix", op.required_text("prefix", "prefix_required")?)?,
        _ => key(op, "key", op.required_text("key", "bad_key")?)?,
    };
    decode_action(op, name, namespace, key)
}

/// The fields that operation `name` accepts. `required` is allowed on reads, but has no effect.
fn fields_of(name: &str) -> &'static [&'static str] {
    match name {
        "get" => &["op", "ns", "key", "required"],
        "getMany" => &["op", "ns", "keys", "required"],
        "getPrefix" => &["op", "ns", "prefix", "after", "limit", "keysOnly", "required"],
        "check" | "delete" => &["op", "ns", "key", "expect", "required"],
        "incr" => &[
            "op",
            "ns",
            "key",
            "delta",
            "min",
            "max",
            "ttlSeconds",
            "forever",
            "expect",
            "required",
        ],
        _ => &["op", "ns", "key", "value", "ttlSeconds", "forever", "expect", "required"],
    }
}

fn decode_action(
    op: &Operation<'_>,
    name: &'static str,
    namespace: Arc<str>,
    key: Arc<str>,
) -> Result<KvOp, ApiError> {
    let action = match name {
        "get" => KvAction::Get,
        "getMany" => {
            let keys = op.texts("keys")?.into_iter().map(|text| self::key(op, "keys", text));
            KvAction::GetMany(keys.collect::<Result<_, _>>()?)
        }
        "getPrefix" => KvAction::GetPrefix(page_request(op)?),
        "check" => KvAction::Check,
        "delete" => KvAction::Delete,
        "incr" => KvAction::Incr(increment(op)?),
        _ => KvAction::Put { ttl_us: lifetime(op)?, value: value(op, &namespace)? },
    };
    let is_read = name.starts_with("get");
    let expect = if is_read { None } else { expected_version(op, name)? };
    let required = !is_read && op.flag("required")?;
    op.reject_unknown_unless_null(fields_of(name), NULLABLE_FIELDS)?;
    Ok(KvOp { name, namespace, key, action, expect, required })
}

pub(super) fn namespace(
    op: &Operation<'_>,
    field: &str,
    text: String,
) -> Result<Arc<str>, ApiError> {
    let is_allowed = |(index, byte)| matches!((index, byte), (..64, b'a'..=b'z' | b'0'..=b'9') | (1..64, b'.' | b'_' | b'-'));
    if text.is_empty() || !text.bytes().enumerate().all(is_allowed) {
        return Err(op.invalid(field, "bad_namespace", "must match [a-z0-9][a-z0-9._-]{0,63}"));
    }
    Ok(text.into())
}

fn key(op: &Operation<'_>, field: &str, text: String) -> Result<Arc<str>, ApiError> {
    if text.len() > KEY_BYTES_MAX {
        return Err(KV.too_large("key_too_large", &op.path(field), KEY_BYTES_MAX));
    }
    if text.is_empty() || text.contains('\0') {
        return Err(op.invalid(field, "bad_key", "must not be empty or contain NUL"));
    }
    Ok(text.into())
}

/// An absent key is returned as the empty string.
pub(super) fn optional_key(op: &Operation<'_>, field: &str) -> Result<Arc<str>, ApiError> {
    let text = op.text(field, "bad_request")?.filter(|text| !text.is_empty());
    text.map_or(Ok(Arc::default()), |text| key(op, field, text))
}

pub(super) fn page_request(op: &Operation<'_>) -> Result<PageRequest, ApiError> {
    Ok(PageRequest {
        after: optional_key(op, "after")?,
        limit: page_limit(op.integer("limit", "bad_request", i64::MIN..=i64::MAX)?),
        keys_only: op.flag("keysOnly")?,
    })
}

/// Returns the TTL in microseconds, or `None` for `"forever": true`.
fn lifetime(op: &Operation<'_>) -> Result<Option<i64>, ApiError> {
    let is_forever = op.raw("forever").is_some_and(|raw| raw.get() == "true");
    if is_forever == op.non_null("ttlSeconds").is_some() {
        return Err(op.invalid(
            "ttlSeconds",
            "expiry_not_specified",
            "or \"forever\": true is required, but not both",
        ));
    }
    op.ttl_us()
}

fn expected_version(op: &Operation<'_>, name: &str) -> Result<Option<i64>, ApiError> {
    op.reject_null("expect", "bad_expect")?;
    match (name, op.integer("expect", "bad_expect", 0..=i64::MAX)?) {
        ("putIfAbsent", None | Some(0)) => Ok(Some(0)),
        ("putIfAbsent", _) => {
            Err(op.invalid("expect", "bad_expect", "must be 0 or absent for putIfAbsent"))
        }
        ("check", None) => Err(op.invalid("expect", "bad_expect", "is required for check")),
        (_, expect) => Ok(expect),
    }
}

fn increment(op: &Operation<'_>) -> Result<Increment, ApiError> {
    let ttl_us = lifetime(op)?;
    op.reject_fields("bad_request", |field| field == "expect")?;
    let number = |field, parse: fn(&str) -> Option<Decimal>| {
        op.convert(field, "bad_request", "a number of at most 28 digits", parse)
    };
    let delta = number("delta", parse_counter)?;
    Ok(Increment {
        delta: delta.ok_or_else(|| op.invalid("delta", "bad_request", "is required"))?,
        range: number("min", parse_bound)?.unwrap_or(Decimal::MIN)
            ..=number("max", parse_bound)?.unwrap_or(Decimal::MAX),
        ttl_us,
    })
}

/// Parses the `min` or `max` of an `incr`, clamped to the range of a `Decimal`.
fn parse_bound(json: &str) -> Option<Decimal> {
    let end = 2_f64.powi(96);
    match json.parse::<f64>().ok()? {
        bound if bound > end => Some(Decimal::MAX),
        bound if bound < -end => Some(Decimal::MIN),
        _ => parse_counter(json),
    }
}

/// Returns the JSON text of `value` as sent. Whitespace is removed only if it exceeds the size
/// limit.
fn value(op: &Operation<'_>, namespace: &str) -> Result<Arc<str>, ApiError> {
    let max_bytes = match namespace {
        LOCKS_NAMESPACE => PERMIT_BYTES_MAX,
        _ => KV_VALUE_BYTES_MAX,
    };
    let raw = op.raw("value").ok_or_else(|| op.invalid("value", "bad_request", "is required"))?;
    let json = check_nesting(raw.into(), || op.path("value"))
        .map_err(|err| KV.invalid("bad_request", err.message))?;
    if json.len() <= max_bytes {
        return Ok(json.into());
    }
    let mut in_string = false;
    let mut is_escaped = false;
    let significant = json.chars().filter(|&character| {
        in_string ^= character == '"' && !is_escaped;
        is_escaped = character == '\\' && !is_escaped;
        in_string || !character.is_ascii_whitespace()
    });
    let compact: String = significant.take(max_bytes + 1).collect();
    if compact.len() > max_bytes {
        return Err(KV.too_large("value_too_large", &op.path("value"), max_bytes));
    }
    Ok(compact.into())
}

pub const BATCH: Doc = Doc::new(Tag::State, "Run KV operations")
    .bounds(
        "256 operations on 1,024 keys, with values of up to 64 KiB. Multi-key reads stop after \
         4 MiB, and prefix reads examine 2,048 rows per statement.",
    )
    .note("Writes need read-write access.")
    .body::<Batch<schema::KvOperation>>()
    .returns::<KvResults<'_>>();
pub const GET: Doc = Doc::new(Tag::State, "Get a key")
    .bounds("One key of up to 512 bytes, with a value of up to 64 KiB.")
    .note("The version is also returned as `ETag`.")
    .returns::<KvResultView<'_>>();
pub const PUT: Doc = Doc::new(Tag::State, "Set a key")
    .bounds("One key of up to 512 bytes, with a value of up to 64 KiB.")
    .body::<schema::KvPut>()
    .returns::<Or<KvResultView<'_>, KvResults<'_>>>();
pub const DELETE: Doc = Doc::new(Tag::State, "Delete a key")
    .bounds("One key of up to 512 bytes, with a value of up to 64 KiB.")
    .optional_body::<schema::KvCondition>()
    .returns::<Or<KvResultView<'_>, KvResults<'_>>>();
