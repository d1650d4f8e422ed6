//! The response to lock operations.

use std::sync::Arc;

use schemars::JsonSchema;
use serde::Serialize;

use crate::query::api::{AsString, MicroTimestamp};
use crate::types::{LOCKS_NAMESPACE, LockAction, LockOp, LockOutcome, Permit};
use queen_api::JsonResponse;

pub(crate) fn response(results: &[(LockOp, LockOutcome)]) -> JsonResponse {
    let results = results
        .iter()
        .enumerate()
        .map(|(index, (op, outcome))| LockResult::new(index, op, outcome));
    JsonResponse::ok(&LockResults { results: results.collect() })
}

#[derive(Serialize, JsonSchema)]
pub(super) struct LockResults<'a> {
    results: Vec<LockResult<'a>>,
}

#[derive(Default, Serialize, JsonSchema)]
struct LockResult<'a> {
    index: usize,
    op: &'static str,
    name: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    acquired: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    renewed: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    released: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    held: Option<bool>,
    /// `held` or `lost`.
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    slot: Option<u32>,
    #[serde(flatten)]
    grant: Option<LockGrant<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    holders: Option<Vec<LockHolder<'a>>>,
}

impl<'a> LockResult<'a> {
    fn new(index: usize, op: &'a LockOp, outcome: &'a LockOutcome) -> Self {
        let mut result = LockResult { index, name: &op.name, ..LockResult::default() };
        let mut is_applied = true;
        match outcome {
            LockOutcome::Granted { permit, already } => {
                result.slot = Some(permit.slot);
                result.grant = Some(LockGrant::new(op, permit, *already));
            }
            LockOutcome::Released => {}
            LockOutcome::Holders(permits) => {
                is_applied = false;
                let holders = permits.iter().map(|permit| LockHolder::new(op, permit));
                result.holders = Some(holders.collect());
            }
        }
        match op.action {
            LockAction::Acquire { .. } => LockResult {
                op: "acquire",
                acquired: Some(is_applied),
                reason: (!is_applied).then_some("held"),
                ..result
            },
            LockAction::Renew { slot, .. } => LockResult {
                op: "renew",
                renewed: Some(is_applied),
                reason: (!is_applied).then_some("lost"),
                slot: Some(slot),
                ..result
            },
            LockAction::Release { slot, .. } => LockResult {
                op: "release",
                released: Some(is_applied),
                reason: (!is_applied).then_some("lost"),
                slot: Some(slot),
                ..result
            },
            LockAction::Get => LockResult {
                op: "get",
                held: result.holders.as_ref().map(|holders| !holders.is_empty()),
                ..result
            },
        }
    }
}

#[derive(Serialize, JsonSchema)]
struct LockGrant<'a> {
    /// The fencing token.
    token: i64,
    owner: Option<&'a str>,
    /// A KV operation that fails a transaction if the lock has been lost.
    guard: LockGuard,
    /// The owner held the lock before this request.
    #[serde(skip_serializing_if = "Option::is_none")]
    already: Option<bool>,
}

impl<'a> LockGrant<'a> {
    fn new(op: &LockOp, permit: &'a Permit, already: bool) -> Self {
        LockGrant {
            token: permit.row.version,
            owner: permit.owner.as_deref(),
            guard: LockGuard {
                op: "check",
                ns: LOCKS_NAMESPACE,
                key: AsString(op.key(permit.slot)),
                expect: permit.row.version,
                required: true,
            },
            already: already.then_some(true),
        }
    }
}

#[derive(Serialize, JsonSchema)]
struct LockGuard {
    op: &'static str,
    ns: &'static str,
    key: AsString<Arc<str>>,
    expect: i64,
    required: bool,
}

#[derive(Serialize, JsonSchema)]
struct LockHolder<'a> {
    slot: u32,
    owner: Option<&'a str>,
    #[serde(flatten)]
    details: Option<PermitDetails>,
}

// Only `get` reports these.
#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct PermitDetails {
    token: i64,
    since: MicroTimestamp,
    expires_at: Option<MicroTimestamp>,
    renewed_at: MicroTimestamp,
}

impl<'a> LockHolder<'a> {
    fn new(op: &LockOp, permit: &'a Permit) -> Self {
        let details = (op.action == LockAction::Get).then(|| PermitDetails {
            token: permit.row.version,
            since: MicroTimestamp(permit.since_us),
            expires_at: permit.row.expires_us.map(MicroTimestamp),
            renewed_at: MicroTimestamp(permit.row.updated_us),
        });
        LockHolder { slot: permit.slot, owner: permit.owner.as_deref(), details }
    }
}
