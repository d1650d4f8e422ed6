//! Executes KV operations against the engine's cache and adds their writes to the next commit.
//!
//! A request's writes are first collected in [`KvChanges`], and applied only if the whole request
//! succeeds. A method that returns `Blocked` lacks data; the engine loads it and calls again.
//!
//! `engine::dispatch` calls [`Planner::kv`]; transactions and locks call its phases separately. The
//! writes go through `state::plan`. The reply is sent after the batch has committed.

use std::collections::BTreeMap;
use std::sync::Arc;

use rust_decimal::Decimal;

use super::scan::PrefixScan;
use crate::queue::planner::{Blocked, Plan, Planner, collect_all};
use crate::storage::{StateKey, StateKind, StateRow};
use crate::types::{
    FailedPrecondition, Increment, KvAction, KvConflict, KvOp, KvOutcome, KvPage, KvResult, KvRow,
    KvWrite, PageRequest, Reply, parse_counter,
};
use queen_types::limits::KV_READ_BYTES_MAX;
use queen_types::{BufferCharge, RESPONSE_BUDGET_FULL, RequestError};

/// Maximum number of uncached keys that a request's `getMany` operations load at a time. The sizes
/// of their values are unknown, so this limits what is loaded beyond the read budget.
const GET_MANY_LOADS_MAX: usize = 128;

/// The rows that a request writes; `None` deletes the key.
pub(crate) type KvChanges = BTreeMap<StateKey, Option<KvRow>>;

/// The writes and results of a request that has been evaluated but not yet applied.
pub(crate) struct ValidatedKv {
    pub(crate) changes: KvChanges,
    /// In request order.
    pub(crate) results: Vec<KvResult>,
    /// Whether memory for the values in `results` could be reserved from the response budget.
    fits_response_budget: bool,
}

/// Limits the bytes of values that all reads of one request return.
struct ReadBudget {
    bytes_left: usize,
    /// Number of `getMany` keys that were not cached and must be loaded.
    misses: usize,
}

impl ReadBudget {
    fn charge(&mut self, row: &KvRow) {
        self.bytes_left = self.bytes_left.saturating_sub(row.value.len());
    }
}

impl Planner<'_> {
    pub(crate) fn kv(&mut self, ops: &[KvOp]) -> Plan<Result<Reply, RequestError>> {
        let validated = self.validate_kv(ops)?;
        self.finish_validation()?;
        Ok(match validated {
            Ok(kv) => self.admit_kv(&kv).map(|()| {
                self.apply_kv(kv.changes);
                Reply::Kv(Ok(kv.results))
            }),
            Err(failure) => Ok(Reply::Kv(Err(failure))),
        })
    }

    /// Rejects a request that exceeds the response budget or the tenant's quotas.
    pub(crate) fn admit_kv(&mut self, kv: &ValidatedKv) -> Result<(), RequestError> {
        if !kv.fits_response_budget {
            return Err(RESPONSE_BUDGET_FULL);
        }
        self.check_kv_quotas(&kv.changes)
    }

    pub(crate) fn check_kv_quotas(&mut self, changes: &KvChanges) -> Result<(), RequestError> {
        self.check_quotas(
            changes
                .iter()
                .map(|(key, row)| (key, row.clone().map_or(StateRow::Absent, StateRow::Kv))),
        )
    }

    pub(crate) fn apply_kv(&mut self, changes: KvChanges) {
        for (key, row) in changes {
            self.write_value(key, row);
        }
    }

    /// Evaluates the single-key operations in key order, and then the multi-key reads.
    ///
    /// Of several failed required operations, reports the one with the lowest index, because
    /// clients put once markers and lock guards first.
    pub(crate) fn validate_kv(
        &mut self,
        ops: &[KvOp],
    ) -> Plan<Result<ValidatedKv, Box<FailedPrecondition>>> {
        let tenant = self.tenant;
        let keys = (ops.iter().filter(|op| !op.reads_many()))
            .map(|op| StateKind::Kv.key(tenant, &op.namespace, &op.key));
        collect_all(keys.map(|key| self.state(&key).map(drop)))?;
        let mut pages = self.scan_prefixes(prefix_scans(ops), usize::MAX)?.into_iter();

        let mut order = Vec::from_iter(ops.iter().enumerate());
        order.sort_by_key(|(_, op)| {
            if op.reads_many() { (true, "", "") } else { (false, &*op.namespace, &*op.key) }
        });
        let mut changes = KvChanges::new();
        let mut budget = ReadBudget { bytes_left: KV_READ_BYTES_MAX, misses: 0 };
        let mut results = Vec::from_iter(ops.iter().map(|_| None));
        let mut failed = Vec::new();
        for (index, op) in order {
            let outcome = match &op.action {
                KvAction::Get => {
                    let row = self.current_value(&changes, op, &op.key)?;
                    KvOutcome::Read(row.inspect(|row| budget.charge(row)))
                }
                KvAction::GetMany(_) => self.get_many(&changes, op, &mut budget),
                KvAction::GetPrefix(request) => {
                    let mut page = pages.next().expect("one page per scan");
                    merge_changes(&mut page, &changes, op, request);
                    KvOutcome::Page(truncate(page, request, &mut budget))
                }
                _ => {
                    let write = self.evaluate_write(&mut changes, op)?;
                    failed.extend((op.required && write.conflict.is_some()).then_some(index));
                    KvOutcome::Conditional(write)
                }
            };
            let key = op.key.clone();
            results[index] =
                Some(KvResult { name: op.name, key, outcome, charge: BufferCharge::NONE });
        }
        if budget.misses > 0 {
            return Err(Blocked);
        }
        let mut results: Vec<KvResult> = results.into_iter().flatten().collect();
        if let Some(index) = failed.into_iter().min() {
            let result = results.swap_remove(index);
            return Ok(Err(Box::new(FailedPrecondition { index, result })));
        }
        let charge = self
            .settings
            .responses
            .for_tenant(self.tenant)
            .try_charge_for(self.peer, results.iter().map(KvResult::read_bytes).sum());
        let fits_response_budget = charge.is_some();
        if let Some(first) = results.first_mut() {
            first.charge = charge.unwrap_or_default();
        }
        Ok(Ok(ValidatedKv { changes, results, fits_response_budget }))
    }

    /// Creates a row with a new version.
    pub(crate) fn new_value(&mut self, value: Arc<str>, ttl_us: Option<i64>) -> KvRow {
        KvRow {
            value,
            version: self.cache.allocate_id(),
            expires_us: ttl_us.map(|ttl_us| self.now_us + ttl_us),
            updated_us: self.now_us,
        }
    }

    /// Returns the unexpired value of `key`, taking the request's own `changes` into account.
    fn current_value(
        &mut self,
        changes: &KvChanges,
        op: &KvOp,
        key: &Arc<str>,
    ) -> Plan<Option<KvRow>> {
        let key = StateKind::Kv.key(self.tenant, &op.namespace, key);
        changes.get(&key).map_or_else(|| self.live_value(&key), |row| Ok(row.clone()))
    }

    /// Reads in key order until the budget is spent. Later keys are not loaded, so they are reported
    /// neither as rows nor as missing. The outcome is incomplete if `budget` has misses.
    fn get_many(&mut self, changes: &KvChanges, op: &KvOp, budget: &mut ReadBudget) -> KvOutcome {
        let mut keys = Vec::from_iter(op.keys().iter().zip(0..));
        keys.sort();
        let mut page = KvPage::default();
        let mut missing = BTreeMap::new();
        for (key, position) in keys {
            if budget.bytes_left == 0 || budget.misses == GET_MANY_LOADS_MAX {
                page.truncate(page.rows.len(), &Arc::default());
                break;
            }
            match self.current_value(changes, op, key) {
                Ok(Some(row)) => {
                    budget.charge(&row);
                    page.rows.push((key.clone(), row));
                }
                Ok(None) => {
                    missing.insert(position, key.clone());
                }
                Err(Blocked) => budget.misses += 1,
            }
        }
        let missing = missing.into_values().collect();
        KvOutcome::Many { page, missing }
    }

    /// Evaluates a put, increment, delete or check, and records its write, if any, in `changes`.
    fn evaluate_write(&mut self, changes: &mut KvChanges, op: &KvOp) -> Plan<KvWrite> {
        let current = self.current_value(changes, op, &op.key)?;
        let report = |conflict, row: Option<&KvRow>| {
            let absent = if matches!(op.action, KvAction::Incr(_)) { "0" } else { "null" };
            KvWrite {
                conflict,
                value: Some(row.map_or_else(|| absent.into(), |row| row.value.clone())),
                version: row.map_or(0, |row| row.version),
            }
        };
        let current = current.as_ref();
        if let Some(conflict) = op.expect.and_then(|expect| version_conflict(expect, current)) {
            return Ok(report(Some(conflict), current));
        }
        let new = match &op.action {
            KvAction::Put { value, ttl_us } => Some(self.new_value(value.clone(), *ttl_us)),
            KvAction::Incr(increment) => match add(current, increment) {
                Ok(sum) => {
                    let row = self.new_value(sum.normalize().to_string().into(), increment.ttl_us);
                    Some(KvRow { expires_us: current.unwrap_or(&row).expires_us, ..row })
                }
                Err(conflict) => return Ok(report(Some(conflict), current)),
            },
            KvAction::Delete => None,
            _ => {
                return Ok(KvWrite { value: None, ..report(None, current) });
            }
        };
        let reported = new.as_ref().or(current);
        let deletes_nothing = reported.is_none() && op.expect.is_none();
        let write = report(deletes_nothing.then_some(KvConflict::Absent), reported);
        changes.insert(StateKind::Kv.key(self.tenant, &op.namespace, &op.key), new);
        Ok(write)
    }
}

fn version_conflict(expect: i64, current: Option<&KvRow>) -> Option<KvConflict> {
    match (expect, current) {
        (0, None) => None,
        (0, Some(_)) => Some(KvConflict::Exists),
        (_, None) => Some(KvConflict::Absent),
        (_, Some(row)) => (row.version != expect).then_some(KvConflict::Version),
    }
}

/// Adds `delta` to a counter. A sum that is out of range or would need rounding is a `Limit`
/// conflict.
fn add(
    current: Option<&KvRow>,
    Increment { delta, range, .. }: &Increment,
) -> Result<Decimal, KvConflict> {
    let json = current.map_or("0", |row| &row.value);
    if !json.starts_with(|first: char| first == '-' || first.is_ascii_digit()) {
        return Err(KvConflict::Type);
    }
    let counter = parse_counter(json).ok_or(KvConflict::Limit)?;
    let is_exact = |sum: &Decimal| {
        sum.checked_sub(counter) == Some(*delta) && sum.checked_sub(*delta) == Some(counter)
    };
    counter
        .checked_add(*delta)
        .filter(|sum| is_exact(sum) && range.contains(sum))
        .ok_or(KvConflict::Limit)
}

fn prefix_scans(ops: &[KvOp]) -> Vec<PrefixScan> {
    // Extra rows take the place of those that the request itself deletes.
    let deletes = ops.iter().filter(|op| matches!(op.action, KvAction::Delete)).count();
    let scans = ops.iter().filter_map(|op| match &op.action {
        KvAction::GetPrefix(page) => Some(PrefixScan {
            namespace: op.namespace.clone(),
            prefix: op.key.clone(),
            page: PageRequest { limit: page.limit + deletes, ..page.clone() },
        }),
        _ => None,
    });
    scans.collect()
}

/// Applies the request's own changes to the key range that a page covers.
fn merge_changes(page: &mut KvPage, changes: &KvChanges, op: &KvOp, request: &PageRequest) {
    for (StateKey { scope, name, .. }, row) in changes {
        let is_covered = *scope == op.namespace
            && name.starts_with(&*op.key)
            && *name > request.after
            && page.next_after.as_ref().is_none_or(|last| name <= last);
        if is_covered {
            let start = page.rows.partition_point(|(key, _)| key < name);
            let end = page.rows.partition_point(|(key, _)| key <= name);
            let row = row.clone().map(|row| {
                if request.keys_only { KvRow { value: Arc::default(), ..row } } else { row }
            });
            page.rows.splice(start..end, row.map(|row| (name.clone(), row)));
        }
    }
}

/// Ends a page at its limit, or after the row that exhausts the budget.
fn truncate(mut page: KvPage, request: &PageRequest, budget: &mut ReadBudget) -> KvPage {
    let end = page.rows.iter().enumerate().position(|(index, (_, row))| {
        let is_beyond = index == request.limit || (budget.bytes_left == 0 && !request.keys_only);
        if !is_beyond {
            budget.charge(row);
        }
        is_beyond
    });
    if let Some(end) = end {
        page.truncate(end, &request.after);
    }
    page
}
