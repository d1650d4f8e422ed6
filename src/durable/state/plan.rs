//! Reads and writes KV entries and timers in the engine's cache, adds the writes to the next
//! commit, and maintains each tenant's usage totals, against which quotas are checked.
//!
//! A row must be read during validation before it can be written, because the totals depend on
//! what it replaces.
//!
//! The planning code of `kv`, `locks` and `timers` calls these methods. `storage::commit` then
//! writes the rows and the totals together.

use crate::cache::Load;
use crate::queue::planner::{Plan, Planner};
use crate::storage::{StateKey, StateRow, TenantUsage, Timer};
use crate::types::{DueKind, KvRow};
use queen_types::{RequestError, TenantId};

impl Planner<'_> {
    /// Returns a cached row. If it or the tenant's totals are not cached, requests a load and
    /// returns `Blocked`.
    pub(crate) fn state(&mut self, key: &StateKey) -> Plan<StateRow> {
        self.batch.work += 1;
        let [row, usage] =
            [key, &StateKey::usage(key.tenant)].map(|key| match self.cache.state(key) {
                Some(row) => Ok(row),
                None => self.load(Load::State(key.clone())),
            });
        usage.and(row)
    }

    /// Returns a KV entry unless it is absent or has expired.
    pub(crate) fn live_value(&mut self, key: &StateKey) -> Plan<Option<KvRow>> {
        Ok(match self.state(key)? {
            StateRow::Kv(row) if row.is_live(self.now_us) => Some(row),
            _ => None,
        })
    }

    /// Writes a KV entry, or deletes it.
    pub(crate) fn write_value(&mut self, key: StateKey, row: Option<KvRow>) {
        if let Some(row) = &row {
            self.batch.bytes += row.value.len();
            self.cache.note_due(DueKind::ExpiredKeys, row.expires_us.unwrap_or(i64::MAX));
        }
        if self.replace_state(&key, row.clone().map_or(StateRow::Absent, StateRow::Kv)) {
            self.batch.writes.kv.insert(key, row);
        }
    }

    pub(crate) fn write_timer(&mut self, timer: Timer) {
        self.batch.bytes += timer.record.packed_bytes();
        self.cache.note_due(DueKind::Timers, timer.due_us);
        self.replace_state(&timer.key, timer.summary());
        self.batch.writes.timers.insert(timer.key.clone(), Some(timer));
    }

    pub(crate) fn delete_timer(&mut self, key: StateKey) {
        if self.replace_state(&key, StateRow::Absent) {
            self.batch.writes.timers.insert(key, None);
        }
    }

    /// Replaces a cached row and updates the totals. Returns `false` if it was absent and remains
    /// so.
    fn replace_state(&mut self, key: &StateKey, new: StateRow) -> bool {
        let old = self.cache.replace_state(key, new.clone());
        let before = self.usage_of(key.tenant);
        let mut usage = before;
        usage.replace(&old, &new);
        if usage != before {
            self.cache.replace_state(&StateKey::usage(key.tenant), StateRow::Usage(usage));
            self.batch.writes.usage.insert(key.tenant, usage);
        }
        !matches!((old, new), (StateRow::Absent, StateRow::Absent))
    }

    fn usage_of(&mut self, tenant: TenantId) -> TenantUsage {
        match self.cache.state(&StateKey::usage(tenant)) {
            Some(StateRow::Usage(usage)) => usage,
            _ => TenantUsage::default(),
        }
    }

    /// Rejects changes that grow one of the tenant's totals and leave it over its quota.
    pub(crate) fn check_quotas<'k>(
        &mut self,
        changes: impl Iterator<Item = (&'k StateKey, StateRow)>,
    ) -> Result<(), RequestError> {
        let before = self.usage_of(self.tenant);
        let mut after = before;
        for (key, new) in changes {
            after.replace(&self.cache.state(key).expect("validation loaded the row"), &new);
        }
        let limits = &self.settings.state;
        let check = |total: fn(TenantUsage) -> i64, limit: u64, code, setting| {
            if limit > 0 && total(after) > total(before).max(limit as i64) {
                Err(RequestError::StateQuotaExceeded { code, setting, limit })
            } else {
                Ok(())
            }
        };
        check(|usage| usage.kv_rows, limits.kv_rows, "kv_quota_exceeded", "QUEEN_KV_MAX_ROWS")?;
        check(|usage| usage.kv_bytes, limits.kv_bytes, "kv_quota_exceeded", "QUEEN_KV_MAX_BYTES")?;
        check(
            |usage| usage.timer_rows,
            limits.timer_rows,
            "timers_quota_exceeded",
            "QUEEN_TIMERS_MAX_ROWS",
        )
    }
}
