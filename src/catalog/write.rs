//! Commits queued catalog requests to PostgreSQL, then passes them to the shards, which apply them
//! and reply. Consecutive declarations and removals of ephemeral queues share one transaction.
//!
//! The event loop calls [`Catalog::serve_queued`] in each iteration while it is connected.

use std::time::{Duration, Instant};

use super::event_loop::WRITE_TIMEOUT;
use super::{Catalog, CatalogOp, CatalogRequest, GrantOp, PolicyChange, Shards, StoreItem};
use queen_ephemeral::registry::QueueReservation;
use queen_ephemeral::types::{Configure, Declaration, Tier};
use queen_postgres::DbError;
use queen_types::{NamePattern, QueueName, RequestError, TenantId};

/// A write is retried on a new connection only if it failed this quickly, so that its client gets a
/// reply within 5 s.
const RETRY_WINDOW: Duration = Duration::from_millis(500);

/// Maximum number of declarations of expired (unused) queues that one transaction deletes.
const EXPIRED_STEP_ROWS: usize = 4_096;

/// A request that passed the queue-count limits.
struct Accepted {
    request: CatalogRequest,
    reservation: Option<QueueReservation>,
}

impl<S: Shards> Catalog<S> {
    pub(super) fn serve_queued(&mut self) {
        let mut batch = Vec::new();
        for request in self.queue.take_round() {
            if let CatalogOp::SetEnabled { .. } = request.op {
                // Commit the earlier requests first, to preserve order.
                self.commit(std::mem::take(&mut batch));
                self.set_enabled(request);
            } else if let CatalogOp::Policy(_) | CatalogOp::Grants(_) = request.op {
                self.commit(std::mem::take(&mut batch));
                self.serve_admin(request);
            } else {
                batch.push(request);
            }
        }
        self.commit(batch);
    }

    fn commit(&mut self, batch: Vec<CatalogRequest>) {
        if batch.is_empty() {
            return;
        }
        // Bisection can run many slow transactions in a row, so check for timeouts before each.
        self.queue.expire_queued();
        let started = Instant::now();
        let batch = self.queue.reject_overdue(batch);
        let accepted = self.reserve(batch);
        if accepted.is_empty() {
            return;
        }
        let items: Vec<StoreItem> = accepted.iter().map(|entry| item_of(&entry.request)).collect();
        let result = match &mut self.store {
            Some(store) => store.store(&items, WRITE_TIMEOUT),
            None => Err(DbError::connection("the connection was lost")),
        };
        let Err(err) = result else {
            self.config.status.record_commit(accepted.len());
            return accepted.into_iter().for_each(|entry| self.complete(entry));
        };
        let mut batch: Vec<_> = accepted.into_iter().map(|entry| entry.request).collect();
        match err {
            DbError::Statement { retryable: false, .. } if batch.len() > 1 => {
                // Bisect to isolate the request that fails, so that the others succeed.
                let second_half = batch.split_off(batch.len() / 2);
                self.commit(batch);
                self.commit(second_half);
            }
            DbError::Statement { reason, retryable: false, .. } => {
                let removal = matches!(batch[0].op, CatalogOp::Remove(_));
                self.queue
                    .shards
                    .reject(batch[0].request_id, RequestError::StoreFailed { removal, reason });
            }
            err => self.retry_or_reject(batch, err, started),
        }
    }

    /// Reserves capacity for new queues and rejects the declarations that exceed a limit or lack
    /// a queue that must exist.
    fn reserve(&mut self, batch: Vec<CatalogRequest>) -> Vec<Accepted> {
        let mut accepted = Vec::with_capacity(batch.len());
        for request in batch {
            let reserved = match &request.op {
                CatalogOp::Declare(configure) if configure.must_exist => {
                    self.require_queue(request.tenant, configure.queue.as_str()).map(|()| None)
                }
                CatalogOp::Declare(configure) => {
                    self.queue.shards.reserve(request.tenant, configure.queue.as_str())
                }
                _ => Ok(None),
            };
            match reserved {
                Ok(reservation) => accepted.push(Accepted { request, reservation }),
                Err(err) => self.queue.shards.reject(request.request_id, err),
            }
        }
        accepted
    }

    /// Fails if the queue does not exist, or the shards have yet to apply its removal.
    fn require_queue(&self, tenant: TenantId, queue: &str) -> Result<(), RequestError> {
        let is_implicit = self.queue.shards.tier(tenant, queue) == Some(Tier::Implicit);
        if is_implicit || self.declared.contains(tenant, queue) {
            return Ok(());
        }
        Err(RequestError::QueueNotFound { queue: queue.into() })
    }

    /// Passes a committed change to the shards, which apply it and reply.
    fn complete(&mut self, accepted: Accepted) {
        let CatalogRequest { request_id, tenant, op, .. } = accepted.request;
        match op {
            CatalogOp::Declare(mut configure) => {
                // The queue may have expired before or during the commit.
                self.collect_expired();
                let key = (tenant, name_of(&configure.queue));
                if configure.must_exist
                    && let Err(err) = self.require_queue(tenant, configure.queue.as_str())
                {
                    // The queue was removed during the commit, so its new row must be deleted.
                    self.expired.insert(key);
                    return self.queue.shards.reject(request_id, err);
                }
                self.expired.remove(&key);
                self.declared.put(&declaration_of(tenant, &configure));
                configure.stored = true;
                self.queue.shards.declare(request_id, tenant, configure, accepted.reservation);
            }
            CatalogOp::Remove(queue) => {
                self.declared.remove(tenant, queue.as_str());
                self.queue.shards.remove(request_id, tenant, queue);
            }
            CatalogOp::SetEnabled { .. } | CatalogOp::Policy(_) | CatalogOp::Grants(_) => {
                unreachable!("not batched")
            }
        }
    }

    /// Forgets the declarations of expired queues, so that the deletion of their rows does not
    /// affect a new queue of the same name.
    pub(super) fn collect_expired(&mut self) {
        for queue in self.queue.shards.take_expired() {
            self.declared.remove(queue.tenant, &queue.name);
            self.expired.insert((queue.tenant, queue.name.to_string()));
        }
    }

    /// Deletes the rows of some expired queues.
    pub(super) fn remove_expired(&mut self) -> Result<(), DbError> {
        self.collect_expired();
        let expired = self.expired.iter().take(EXPIRED_STEP_ROWS).cloned();
        let items =
            Vec::from_iter(expired.map(|(tenant, queue)| StoreItem::Remove { tenant, queue }));
        if let Some(store) = self.store.as_mut().filter(|_| !items.is_empty()) {
            self.queue.expire_queued();
            store.store(&items, WRITE_TIMEOUT)?;
            self.config.status.record_commit(items.len());
            items.iter().for_each(|_| drop(self.expired.pop_first()));
        }
        Ok(())
    }

    /// Handles a transient error. Catalog writes are idempotent, so a batch whose connection is lost
    /// or read-only is retried once.
    fn retry_or_reject(&mut self, batch: Vec<CatalogRequest>, err: DbError, started: Instant) {
        let reason = err.to_string();
        let connection_lost = !matches!(err, DbError::Statement { .. });
        let needs_connection = connection_lost || err.is_read_only();
        self.handle_error(err);
        let may_retry =
            started.elapsed() < RETRY_WINDOW && batch.iter().all(|request| !request.is_retry);
        if needs_connection && may_retry {
            return self.queue.retry(batch);
        }
        let outcome_unknown = connection_lost && batch.iter().any(|request| request.op.is_write());
        for request in batch {
            self.queue.fail(request, reason.clone(), outcome_unknown);
        }
    }

    /// Serves a policy or grant request. Replies once a change is in effect on this broker.
    fn serve_admin(&mut self, request: CatalogRequest) {
        self.queue.expire_queued();
        let Some(request) = self.queue.reject_overdue(vec![request]).pop() else {
            return;
        };
        let Some(store) = &mut self.store else {
            return self.queue.fail(request, "the connection was lost".to_owned(), false);
        };
        let started = Instant::now();
        let result = match &request.op {
            CatalogOp::Policy(change) => {
                store.change_policy(request.tenant, change, WRITE_TIMEOUT).map(|outcome| {
                    let pattern = match &**change {
                        PolicyChange::Put(policy, _) => Some(&policy.pattern),
                        PolicyChange::Delete { .. } => None,
                    };
                    self.apply_commit(request.tenant, pattern);
                    self.queue.shards.reply_policy(request.request_id, change, outcome);
                })
            }
            CatalogOp::Grants(op) => store.grants(op, WRITE_TIMEOUT).map(|reply| {
                if let GrantOp::Put { tenant, .. } | GrantOp::Delete(tenant) = **op {
                    self.apply_commit(tenant, None);
                }
                self.queue.shards.reply_grants(request.request_id, &reply);
            }),
            _ => unreachable!("not a policy or grant request"),
        };
        if let Err(err) = result {
            self.retry_or_reject(vec![request], err, started);
        }
    }

    /// Counts a committed policy or grant change, and applies it by reading it back.
    fn apply_commit(&mut self, tenant: TenantId, pattern: Option<&NamePattern>) {
        self.config.status.record_commit(1);
        if let Err(err) = self.sync_tenant(tenant, pattern) {
            self.handle_error(err);
        }
    }

    /// A pause switch takes effect on this broker even if it cannot be saved.
    fn set_enabled(&mut self, request: CatalogRequest) {
        self.queue.expire_queued();
        for request in self.queue.reject_overdue(vec![request]) {
            let CatalogOp::SetEnabled { target, enabled } = request.op else {
                unreachable!("declarations are batched");
            };
            self.queue.set_enabled_locally(target, enabled);
            self.save_switches();
            self.queue.shards.reply_enabled(request.request_id, target, enabled);
        }
    }

    /// Saves the locally changed pause switches, stopping at the first error.
    pub(super) fn save_switches(&mut self) {
        while let Some(store) = &mut self.store
            && let Some((&target, &enabled)) = self.queue.unsaved_switches.first_key_value()
        {
            if let Err(err) = store.set_switch(target, enabled, WRITE_TIMEOUT) {
                return self.handle_error(err);
            }
            self.queue.unsaved_switches.remove(&target);
            self.config.status.record_commit(1);
            self.config.status.set_mirrored(self.queue.unsaved_switches.is_empty());
        }
    }
}

fn item_of(request: &CatalogRequest) -> StoreItem {
    let tenant = request.tenant;
    match &request.op {
        CatalogOp::Declare(configure) => StoreItem::Declare(declaration_of(tenant, configure)),
        CatalogOp::Remove(queue) => StoreItem::Remove { tenant, queue: name_of(queue) },
        CatalogOp::SetEnabled { .. } | CatalogOp::Policy(_) | CatalogOp::Grants(_) => {
            unreachable!("not batched")
        }
    }
}

fn name_of(queue: &QueueName<'_>) -> String {
    queue.as_str().to_owned()
}

fn declaration_of(tenant: TenantId, configure: &Configure<'_>) -> Declaration {
    Declaration {
        tenant,
        queue: name_of(&configure.queue),
        options: configure.options_as_sent.clone().into_owned(),
    }
}
