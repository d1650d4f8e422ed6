//! Lists KV entries by key prefix. Scans read PostgreSQL, because the engine's cache holds only
//! individual keys.
//!
//! `kv::plan` and `locks::plan` call [`Planner::scan_prefixes`] during validation. The request is
//! blocked while a worker reads the pages, and is then planned again.

use std::sync::Arc;

use tokio_postgres::Row;
use uuid::Uuid;

use crate::queue::planner::{Plan, Planner};
use crate::queue::task::StepOutcome;
use crate::storage::{Params, kv_row_of};
use crate::types::{KvPage, PageRequest};
use queen_postgres::DbError;
use queen_types::limits::KV_READ_BYTES_MAX;

/// Rows that one statement examines. It exceeds every page size, so only expired rows that are not
/// yet deleted can make a page take several steps.
const STEP_ROWS: i64 = 2_048;

pub(crate) struct PrefixScan {
    pub(crate) namespace: Arc<str>,
    pub(crate) prefix: Arc<str>,
    pub(crate) page: PageRequest,
}

impl PrefixScan {
    /// Appends rows that are live at `now_us` to `page`, and charges their values to `bytes_left`.
    ///
    /// Returns `false` if it stopped after [`STEP_ROWS`]. The page is then truncated at the last
    /// examined key, and another step continues it.
    pub(super) fn step<E: From<DbError> + From<tokio_postgres::Error>>(
        &self,
        page: &mut KvPage,
        tenant: Uuid,
        now_us: i64,
        bytes_left: &mut usize,
        query: impl FnOnce(&'static str, Params<'_>) -> Result<Vec<Row>, E>,
    ) -> Result<bool, E> {
        let after = page.next_after.take().unwrap_or(self.page.after.clone());
        let params: Params<'_> = &[
            &tenant,
            &&*self.namespace,
            &&*self.prefix,
            &&*after,
            &now_us,
            &((self.page.limit - page.rows.len()) as i64),
            &(*bytes_left as i64),
            &self.page.keys_only,
            &STEP_ROWS,
        ];
        for row in query(include_str!("sql/page.sql"), params)? {
            let key: Arc<str> = row.try_get::<_, &str>("key")?.into();
            if row.try_get("is_taken")? {
                let entry = kv_row_of(&row)?;
                *bytes_left = bytes_left.saturating_sub(entry.value.len());
                page.rows.push((key.clone(), entry));
            } else if row.try_get("is_live")? {
                page.truncate(page.rows.len(), &self.page.after);
                break;
            }
            if row.try_get("is_last")? {
                page.next_after = Some(key);
                return Ok(false);
            }
        }
        Ok(true)
    }
}

impl Planner<'_> {
    /// Returns one page per scan, read after the request arrived. The first call starts the reads
    /// on a worker and returns `Blocked`; the pages are returned when the request is planned again.
    /// They are truncated after `rows_max` rows in total.
    pub(crate) fn scan_prefixes(
        &mut self,
        mut scans: Vec<PrefixScan>,
        rows_max: usize,
    ) -> Plan<Vec<KvPage>> {
        if self.scratch.kv_pages.len() == scans.len() {
            return Ok(self.scratch.kv_pages.clone());
        }
        let tenant = self.tenant.as_uuid();
        let now_us = self.now_us;
        let mut pages = Vec::<KvPage>::new();
        let mut bytes_left = KV_READ_BYTES_MAX;
        let mut page = KvPage::default();
        self.spawn_bounded_read(move |store| {
            let rows_read: usize = pages.iter().map(|page| page.rows.len()).sum();
            let scan = &mut scans[pages.len()];
            scan.page.limit = scan.page.limit.min(rows_max - rows_read);
            let is_complete =
                scan.step(&mut page, tenant, now_us, &mut bytes_left, |sql, params| {
                    store.read(sql, params)
                })?;
            pages.extend(is_complete.then(|| std::mem::take(&mut page)));
            if pages.len() < scans.len() {
                return Ok(StepOutcome::Continue);
            }
            let pages = std::mem::take(&mut pages);
            Ok(StepOutcome::resume(|_, scratch| scratch.kv_pages = pages))
        })
    }
}
