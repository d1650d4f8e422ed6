//! Executes lock operations against the engine's cache and adds their writes to the next commit.
//!
//! Each holder of a lock has a *permit*: a KV row with the key `name#slot`, whose version is the
//! fencing token. The engine runs operations one at a time, so concurrent acquires cannot race.
//!
//! `engine::dispatch` calls [`Planner::locks`], which applies the changed permits through
//! `kv::plan`. The reply is sent after the batch has committed.

use crate::kv::plan::KvChanges;
use crate::kv::scan::PrefixScan;
use crate::queue::planner::{Plan, Planner, collect_all};
use crate::storage::{StateKey, StateKind};
use crate::types::{
    LOCKS_NAMESPACE, LockAction, LockOp, LockOutcome, PageRequest, Permit, PermitValue, Reply,
    split_permit_key,
};
use queen_types::limits::{LOCK_READ_PERMITS_MAX, LOCK_SLOTS_MAX};
use queen_types::{RESPONSE_BUDGET_FULL, RequestError};

/// The size of a holder in a response, without its owner.
const HOLDER_BYTES: usize = 176;

/// The state of a lock, as far as one operation depends on it.
enum Found {
    /// The slot that the operation may change, and its permit.
    Slot(u32, Option<Permit>),
    /// An acquire has found every slot held by others.
    Full(Vec<Permit>),
    /// A `get` reads the permits from PostgreSQL.
    Unread,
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
        let found = collect_all(ops.iter().map(|op| self.find_slot(op)))?;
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
        for (op, found) in ops.iter().zip(found) {
            let outcome = match found {
                Found::Slot(slot, held) => self
                    .change_slot(op, slot, held.as_ref(), &mut changes)
                    .unwrap_or_else(|| LockOutcome::Holders(Vec::from_iter(held))),
                Found::Full(permits) => LockOutcome::Holders(permits),
                Found::Unread => {
                    let rows = pages.next().expect("one page per scan").rows.into_iter();
                    let mut permits = Vec::from_iter(rows.filter_map(|(key, row)| {
                        Some(Permit::from_row(split_permit_key(&key)?.1, row))
                    }));
                    permits.sort_by_key(|permit| permit.slot);
                    LockOutcome::Holders(permits)
                }
            };
            results.push((op.clone(), outcome));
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

    fn find_slot(&mut self, op: &LockOp) -> Plan<Found> {
        match op.action {
            LockAction::Get => Ok(Found::Unread),
            LockAction::Acquire { limit: 1, .. } => self.read_slot(op, 0),
            LockAction::Acquire { limit, .. } => self.search_semaphore(op, limit),
            LockAction::Renew { slot, .. } | LockAction::Release { slot, .. } => {
                self.read_slot(op, slot)
            }
        }
    }

    fn read_slot(&mut self, op: &LockOp, slot: u32) -> Plan<Found> {
        let row = self.live_value(&self.permit_key(op, slot))?;
        Ok(Found::Slot(slot, row.map(|row| Permit::from_row(slot, row))))
    }

    /// Finds the owner's slot, or else the first free one.
    fn search_semaphore(&mut self, op: &LockOp, limit: u32) -> Plan<Found> {
        // Otherwise each request that waits behind the first would ask for every row again.
        self.finish_validation()?;
        let cached = self.cache.semaphore(self.tenant, &op.name).len() as u32;
        if cached < limit {
            let rows = (cached..limit).map(|slot| self.state(&self.permit_key(op, slot)));
            let rows = collect_all(rows)?;
            self.cache.extend_semaphore(self.tenant, &op.name, &rows);
        }
        let now_us = self.now_us;
        let slots = &self.cache.semaphore(self.tenant, &op.name)[..limit as usize];
        let live = slots.iter().map(|slot| slot.as_ref().filter(|one| one.row.is_live(now_us)));
        let owner = op.owner.as_deref();
        let own = live.clone().position(|slot| slot.is_some_and(|one| one.is_owned_by(owner)));
        match own.or_else(|| live.clone().position(|slot| slot.is_none())) {
            Some(slot) => self.read_slot(op, slot as u32),
            None => {
                let permits = Vec::from_iter(live.flatten().cloned());
                self.batch.work += permits.len();
                Ok(Found::Full(permits))
            }
        }
    }

    /// Records an acquire, renewal or release in `changes`. Returns `None` if it is denied.
    fn change_slot(
        &mut self,
        op: &LockOp,
        slot: u32,
        held: Option<&Permit>,
        changes: &mut KvChanges,
    ) -> Option<LockOutcome> {
        let own = held.filter(|permit| permit.is_owned_by(op.owner.as_deref()));
        let with_token = |token| held.filter(|permit| permit.row.version == token);
        let (ttl_us, owner, since) = match op.action {
            LockAction::Get => return None,
            LockAction::Release { token, .. } => {
                with_token(token)?;
                changes.insert(self.permit_key(op, slot), None);
                return Some(LockOutcome::Released);
            }
            LockAction::Acquire { .. } if held.is_some() => {
                return Some(LockOutcome::Granted { permit: own?.clone(), already: true });
            }
            LockAction::Acquire { ttl_us, .. } => (ttl_us, op.owner.as_deref(), None),
            LockAction::Renew { token, ttl_us, .. } => {
                // The owner's token is stale if the response to its last renewal was lost.
                let permit = with_token(token).or(own)?;
                let since = jiff::Timestamp::from_microsecond(permit.since_us).ok();
                (ttl_us, permit.owner.as_deref(), since.map(|time| format!("{time:.6}")))
            }
        };
        let value = PermitValue { owner: owner.map(Box::from), since };
        let json = serde_json::to_string(&value).expect("a permit is serializable");
        let row = self.new_value(json.into(), Some(ttl_us));
        changes.insert(self.permit_key(op, slot), Some(row.clone()));
        Some(LockOutcome::Granted { permit: Permit::from_row(slot, row), already: false })
    }
}
