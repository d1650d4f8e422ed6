//! `POST /streams/v1/queries`: registers a stream query, or returns the existing one with that
//! name. The query's operators run in the client; the broker stores only a hash of their
//! configuration.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::nonempty_name;
use crate::admin::{AdminContext, AdminOp, LockScope, Target};
use crate::queue::api::validate::name;
use crate::types::Command;
use queen_api::openapi::{Doc, Tag};
use queen_api::{ApiError, JsonResponse, Request};
use queen_auth::Action;
use queen_postgres::DbError;

/// Queries per source queue. The engine loads all of them with the queue.
const SOURCE_QUERIES_MAX: i64 = 1_024;

/// Rows of state that one request deletes.
const RESET_ROWS_MAX: i64 = 100_000;

#[derive(Debug, Deserialize, JsonSchema)]
pub(crate) struct RegisterQuery {
    name: String,
    source_queue: String,
    sink_queue: Option<String>,
    /// Identifies the chain of operators that wrote the state.
    config_hash: String,
    /// If the source or hash differs, accepts it and deletes the state. Cursors do not move.
    reset: Option<bool>,
}

#[derive(Serialize, JsonSchema)]
pub(crate) struct RegisteredQuery<'a> {
    success: bool,
    query_id: String,
    name: &'a str,
    config_hash: &'a str,
    fresh: bool,
    reset: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    code: Option<&'static str>,
}

/// Responds with 409 if the name has a different source or hash and `reset` is not set.
pub fn register(request: &Request<'_>) -> Result<Command, ApiError> {
    let mut query: RegisterQuery = request.json()?;
    for (field, text) in [
        ("name", &query.name),
        ("source_queue", &query.source_queue),
        ("config_hash", &query.config_hash),
    ] {
        name(text.into(), || field.to_owned())?;
    }
    query.sink_queue = nonempty_name("sink_queue", query.sink_queue)?.map(Into::into);
    Ok(Command::admin(query))
}

impl AdminOp for RegisterQuery {
    fn scope(&self) -> LockScope {
        LockScope::StreamQuery {
            name: self.name.as_str().into(),
            source: self.source_queue.as_str().into(),
        }
    }

    /// The name may belong to a query with another source, which this could read or reset.
    fn permissions(&self) -> Vec<(Action, Target<'_>)> {
        let mut permissions = vec![
            (Action::Manage, Target::Queue(&self.source_queue)),
            (Action::Manage, Target::StreamSource(&self.name)),
        ];
        if let Some(sink) = &self.sink_queue {
            permissions.push((Action::Consume, Target::Queue(&self.source_queue)));
            permissions.push((Action::Produce, Target::Queue(sink)));
        }
        permissions
    }

    fn run(&self, context: &mut AdminContext<'_>) -> Result<JsonResponse, DbError> {
        let new_id = context.new_id;
        let reset = self.reset.unwrap_or(false);
        let rows = context.write(
            include_str!("../sql/register.sql"),
            &[
                &new_id,
                &context.tenant_uuid(),
                &self.name,
                &self.source_queue,
                &self.sink_queue,
                &self.config_hash,
                &reset,
                &SOURCE_QUERIES_MAX,
                &RESET_ROWS_MAX,
            ],
        )?;
        if rows.is_empty() {
            let error = format!(
                "the source queue has reached its limit of {SOURCE_QUERIES_MAX} stream queries; delete some"
            );
            let body = json!({"success": false, "error": error, "code": "query_quota_exceeded"});
            return Ok(JsonResponse::new(403, &body));
        }
        let config_hash: &str = rows[0].try_get("config_hash")?;
        if reset && config_hash.is_empty() {
            let error = format!(
                "the reset has deleted {RESET_ROWS_MAX} rows of state; repeat the request to delete the rest"
            );
            let body = json!({"success": false, "error": error, "code": "reset_incomplete"});
            return Ok(JsonResponse::new(503, &body));
        }
        let id: i64 = rows[0].try_get("id")?;
        let success: bool = rows[0].try_get("matches")?;
        let fresh = Some(id) == new_id;
        let conflict = "config_hash mismatch: the query is registered with other operators or another \
            source; use a new name, or set reset to discard its state";
        let response = RegisteredQuery {
            success,
            query_id: id.to_string(),
            name: &self.name,
            config_hash,
            fresh,
            reset: rows[0].try_get("was_reset")?,
            error: (!success).then_some(conflict),
            code: (!success).then_some("query_conflict"),
        };
        Ok(JsonResponse::new(if success { 200 } else { 409 }, &response))
    }
}

pub const DOC: Doc = Doc::new(Tag::Streams, "Register a stream query")
    .bounds(
        "A source queue can have 1,024 queries. A reset deletes up to 100,000 rows of state, and \
         responds with 503 `reset_incomplete` if it must be repeated.",
    )
    .body::<RegisterQuery>()
    .returns::<RegisteredQuery<'_>>();
