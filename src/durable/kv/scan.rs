//! Prefix scans. They read PostgreSQL, because the cache holds only individual keys.

use std::sync::Arc;

use tokio_postgres::Row;
use uuid::Uuid;

use crate::durable::admin::Scope;
use crate::durable::queue::planner::{Plan, Planner};
use crate::durable::queue::task::{Step, Task, TaskKind};
use crate::durable::storage::{Params, kv_row_of};
use crate::durable::types::{KvPage, PageRequest};
use crate::limits::KV_READ_BYTES_MAX;
use crate::postgres::DbError;

pub(crate) struct PrefixScan {
    pub(crate) namespace: Arc<str>,
    pub(crate) prefix: Arc<str>,
    pub(crate) page: PageRequest,
}

impl PrefixScan {
    /// Reads the rows that are live at `now_us`, and charges their values to `bytes_left`. The
    /// first row is always read, so that a client that pages makes progress.
    pub(super) fn run(
        &self,
        tenant: Uuid,
        now_us: i64,
        bytes_left: &mut usize,
        query: impl FnOnce(&'static str, Params<'_>) -> Result<Vec<Row>, DbError>,
    ) -> Result<KvPage, DbError> {
        let (limit, bytes) = (self.page.limit as i64, (*bytes_left).max(1) as i64);
        let params: Params<'_> = &[
            &tenant,
            &&*self.namespace,
            &&*self.prefix,
            &&*self.page.after,
            &now_us,
            &limit,
            &bytes,
            &self.page.keys_only,
        ];
        let mut page = KvPage::default();
        for row in query(include_str!("sql/page.sql"), params)? {
            if !row.try_get::<_, bool>("is_taken")? {
                page.next_after = page.rows.last().map(|(key, _)| key.clone());
                break;
            }
            let entry = kv_row_of(&row)?;
            *bytes_left = bytes_left.saturating_sub(entry.value.len());
            page.rows
                .push((row.try_get::<_, &str>("key")?.into(), entry));
        }
        Ok(page)
    }
}

impl Planner<'_> {
    /// Returns one page per scan. Each page is a snapshot taken after the request arrived.
    pub(crate) fn scan_prefixes(&mut self, scans: Vec<PrefixScan>) -> Plan<Vec<KvPage>> {
        if self.scratch.kv_pages.len() == scans.len() {
            return Ok(self.scratch.kv_pages.clone());
        }
        let (tenant, now_us) = (self.tenant.as_uuid(), self.now_us);
        let (mut pages, mut bytes_left) = (Vec::new(), KV_READ_BYTES_MAX);
        self.spawn(Task::new(
            TaskKind::BoundedRead,
            Scope::None,
            move |store| {
                pages.push(scans[pages.len()].run(
                    tenant,
                    now_us,
                    &mut bytes_left,
                    |sql, params| store.read(sql, params),
                )?);
                if pages.len() < scans.len() {
                    return Ok(Step::Continue);
                }
                let pages = std::mem::take(&mut pages);
                Ok(Step::resume(|_, scratch| scratch.kv_pages = pages))
            },
        ))
    }
}
