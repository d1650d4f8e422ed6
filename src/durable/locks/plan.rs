//! Executes lock operations against the engine's cache and adds their writes to the next commit.
//!
//! Each holder of a lock has a *permit*: a KV row with the key `name#slot`, whose version is the
//! fencing token. The engine runs operations one at a time, so concurrent acquires cannot race.
//!
//! `engine::dispatch` calls [`Planner::locks`], which applies the changed permits through
//! `kv::plan`. The reply is sent after the batch has committed.

use serde::{Deserialize, Serialize};

use crate::kv::plan::KvChanges;
use crate::kv::scan::PrefixScan;
use crate::queue::planner::{Plan, Planner, collect_all};
use crate::storage::{StateKey, StateKind};
use crate::types::{
    KvRow, LOCKS_NAMESPACE, LockAction, LockOp, LockOutcome, PageRequest, Permit, Reply,
};
use queen_types::limits::{LOCK_READ_PERMITS_MAX, LOCK_SLOTS_MAX};
use queen_types::{RESPONSE_BUDGET_FULL, RequestError};

/// The size of a holder in a response, without its owner.
const HOLDER_BYTES: usize = 176;

/// The KV value of a permit.
#[derive(Default, Serialize, Deserialize)]
struct PermitValue {
    owner: Option<Box<str>>,
    /// When the permit was acquired. Absent until the first renewal; the row's update time is used.
    #[serde(skip_serializing_if = "Option::is_none")]
    since: Option<String>,
}

/// Parses a permit. A row that a client wrote through the KV routes may have no owner.
fn permit_of(slot: u32, row: KvRow) -> Permit {
    let PermitValue { owner, since } = serde_json::from_str(&row.value).unwrap_or_default();
    let since = since.and_then(|text| text.parse::<jiff::Timestamp>().ok());
    Permit {
        slot,
        owner,
        since_us: since.map_or(row.updated_us, jiff::Timestamp::as_microsecond),
        row,
    }
}

/// The memory of the permits in a result. The rest of a result is proportional to its operation.
fn result_bytes(outcome: &LockOutcome) -> usize {
    match outcome {
        LockOutcome::Granted { permit, .. } => permit.row.value.len(),
        LockOutcome::Released => 0,
        LockOutcome::Holders(permits) => {
            permits.iter().map(|permit| HOLDER_BYTES + permit.row.value.len()).sum()
        }
    }
}

impl Planner<'_> {
    pub(crate) fn locks(&mut self, ops: &[LockOp]) -> Plan<Result<Reply, RequestError>> {
        let held = collect_all(ops.iter().map(|op| self.held_permits(op)))?;
        let scans = ops.iter().filter(|op| op.action == LockAction::Get).map(|op| PrefixScan {
            namespace: LOCKS_NAMESPACE.into(),
            prefix: format!("{}#", op.name).into(),
            page: PageRequest { after: "".into(), limit: LOCK_SLOTS_MAX, keys_only: false },
        });
        let mut pages = self.scan_prefixes(scans.collect(), LOCK_READ_PERMITS_MAX)?.into_iter();
        self.finish_validation()?;
        // The protocol cannot mark a result as partial, and an omitted holder looks like a free slot.
        if pages.as_slice().iter().any(|page| page.next_after.is_some()) {
            return Ok(Err(RequestError::TooManyLockHolders));
        }

        let mut changes = KvChanges::new();
        let mut results = Vec::new();
        for (op, mut held) in ops.iter().zip(held) {
            if op.action == LockAction::Get {
                let rows = pages.next().expect("one page per scan").rows.into_iter();
                held.extend(rows.filter_map(|(key, row)| {
                    Some(permit_of(key.split_once('#')?.1.parse().ok()?, row))
                }));
                held.sort_by_key(|permit| permit.slot);
            }
            let outcome = self.change_lock(op, &held, &mut changes);
            results.push((op.clone(), outcome.unwrap_or(LockOutcome::Holders(held))));
        }
        let bytes = results.iter().map(|(_, outcome)| result_bytes(outcome)).sum();
        let budget = self.settings.responses.for_tenant(self.tenant);
        let Some(charge) = budget.try_charge_for(self.peer, bytes) else {
            return Ok(Err(RESPONSE_BUDGET_FULL));
        };
        Ok(self.check_kv_quotas(&changes).map(|()| {
            self.apply_kv(changes);
            Reply::Locks(results, charge)
        }))
    }

    fn permit_key(&self, op: &LockOp, slot: u32) -> StateKey {
        StateKind::Kv.key(self.tenant, &LOCKS_NAMESPACE.into(), &op.key(slot))
    }

    /// The permits in the slots that an operation may change, in slot order.
    fn held_permits(&mut self, op: &LockOp) -> Plan<Vec<Permit>> {
        let rows = collect_all(op.slots().map(|slot| self.live_value(&self.permit_key(op, slot))))?;
        Ok(op.slots().zip(rows).filter_map(|(slot, row)| Some(permit_of(slot, row?))).collect())
    }

    /// Records an acquire, renewal or release in `changes`. Returns `None` if it is denied, or for
    /// a `get`.
    fn change_lock(
        &mut self,
        op: &LockOp,
        held: &[Permit],
        changes: &mut KvChanges,
    ) -> Option<LockOutcome> {
        let own = held.iter().find(|permit| op.owner.is_some() && permit.owner == op.owner);
        let with_token = |token| held.iter().find(|permit| permit.row.version == token);
        let (slot, ttl_us, owner, since) = match op.action {
            LockAction::Get => return None,
            LockAction::Release { slot, token } => {
                with_token(token)?;
                changes.insert(self.permit_key(op, slot), None);
                return Some(LockOutcome::Released);
            }
            LockAction::Acquire { ttl_us, .. } => {
                if let Some(permit) = own {
                    return Some(LockOutcome::Granted { permit: permit.clone(), already: true });
                }
                let is_free =
                    |slot: &u32| held.get(*slot as usize).is_none_or(|permit| permit.slot != *slot);
                (op.slots().find(is_free)?, ttl_us, &op.owner, None)
            }
            LockAction::Renew { slot, token, ttl_us } => {
                // The owner's token is stale if the response to its last renewal was lost.
                let permit = with_token(token).or(own)?;
                let since = jiff::Timestamp::from_microsecond(permit.since_us).ok();
                (slot, ttl_us, &permit.owner, since.map(|time| format!("{time:.6}")))
            }
        };
        let value = PermitValue { owner: owner.clone(), since };
        let json = serde_json::to_string(&value).expect("a permit is serializable");
        let row = self.new_value(json.into(), Some(ttl_us));
        changes.insert(self.permit_key(op, slot), Some(row.clone()));
        Some(LockOutcome::Granted { permit: permit_of(slot, row), already: false })
    }
}
