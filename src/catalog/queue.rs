//! The requests that wait for the catalog thread, and their timeouts and failure replies.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, select};
use hashbrown::HashSet;

use super::status::SyncRequest;
use super::{CatalogStatus, GrantOp, PolicyChange, Shards};
use queen_ephemeral::types::Configure;
use queen_types::limits::{ENGINE_FLUSH_MS, ENGINE_QUEUE_TIMEOUT_MS, ENGINE_REQUESTS_MAX};
use queen_types::{
    PauseTarget, QueueName, RequestError, RequestId, ShutdownToken, TenantId, TenantLedger,
};

const OUTCOME_UNKNOWN_SUFFIX: &str = "; the write may or may not have been committed";

const SHARE_FULL: RequestError = RequestError::Overloaded {
    text: "the tenant has too many pending configuration changes; retry shortly",
};

/// A request older than this fails instead of starting a transaction, so that every reply is sent
/// within 5 s.
const START_DEADLINE_MS: u64 = 2_400;
const _: () = assert!(
    START_DEADLINE_MS
        + queen_types::limits::SESSION_STATEMENT_MS
        + queen_postgres::CANCEL_TIMEOUT_MS
        < 5_000
);
const _: () = assert!(ENGINE_QUEUE_TIMEOUT_MS < START_DEADLINE_MS);

#[derive(Clone, Debug)]
pub enum CatalogOp {
    /// Stores the options of an ephemeral queue.
    Declare(Configure<'static>),
    /// Deletes an ephemeral queue and its stored options.
    Remove(QueueName<'static>),
    Policy(Box<PolicyChange>),
    Grants(Box<GrantOp>),
    /// Sets a pause switch for all tenants and brokers.
    SetEnabled {
        target: PauseTarget,
        enabled: bool,
    },
}

impl CatalogOp {
    pub(super) fn is_write(&self) -> bool {
        !matches!(self, CatalogOp::Grants(op) if matches!(**op, GrantOp::List { .. }))
    }
}

#[derive(Clone, Debug)]
pub struct CatalogRequest {
    pub request_id: RequestId,
    pub tenant: TenantId,
    pub op: CatalogOp,
    sent_at: Instant,
    /// A first attempt lost its connection and may have been committed.
    pub(super) is_retry: bool,
}

impl CatalogRequest {
    pub fn new(request_id: RequestId, tenant: TenantId, op: CatalogOp) -> CatalogRequest {
        CatalogRequest { request_id, tenant, op, sent_at: Instant::now(), is_retry: false }
    }
}

pub(super) struct CatalogQueue<S> {
    inbox: Receiver<CatalogRequest>,
    requests: VecDeque<CatalogRequest>,
    status: Arc<CatalogStatus>,
    has_tenancy: bool,
    /// Whether a full channel left messages to the shards unsent, so that the flush must be
    /// retried.
    has_unsent: bool,
    pub(super) shards: S,
    /// A pending request from another thread to poll the database now.
    pub(super) sync_request: Option<SyncRequest>,
    /// The error of the last connection attempt. While it is set, requests expire immediately.
    pub(super) unavailable: Option<String>,
    /// Switches in effect on this broker but not yet in the database; `true` means enabled.
    pub(super) unsaved_switches: BTreeMap<PauseTarget, bool>,
}

impl<S: Shards> CatalogQueue<S> {
    pub(super) fn new(
        inbox: Receiver<CatalogRequest>,
        shards: S,
        status: Arc<CatalogStatus>,
        has_tenancy: bool,
    ) -> Self {
        CatalogQueue {
            inbox,
            requests: VecDeque::new(),
            status,
            has_tenancy,
            has_unsent: false,
            shards,
            sync_request: None,
            unavailable: None,
            unsaved_switches: BTreeMap::new(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    /// Waits up to `timeout` for a new request. Returns `false` if `exit` is closed.
    pub(super) fn wait(&mut self, mut timeout: Duration, exit: &Receiver<()>) -> bool {
        self.status.pulse.record();
        if self.has_unsent {
            timeout = timeout.min(Duration::from_millis(ENGINE_FLUSH_MS));
        }
        let inbox = if self.requests.len() < ENGINE_REQUESTS_MAX {
            &self.inbox
        } else {
            &crossbeam_channel::never()
        };
        let mut first = None;
        select! {
            recv(inbox) -> request => first = request.ok(),
            recv(self.status.sync_requests.1) -> request => self.sync_request = request.ok(),
            recv(exit) -> _ => return false,
            default(timeout) => {}
        }
        self.receive(first);
        true
    }

    /// Queues `first` and the requests in the inbox, and rejects those beyond their tenant's share.
    fn receive(&mut self, first: Option<CatalogRequest>) {
        let capacity = ENGINE_REQUESTS_MAX.saturating_sub(self.requests.len());
        let received = first.into_iter().chain(self.inbox.try_iter()).take(capacity);
        if !self.has_tenancy {
            return self.requests.extend(received);
        }
        for request_id in admit_fairly(&mut self.requests, received) {
            self.shards.reject(request_id, SHARE_FULL);
        }
    }

    pub(super) fn take_round(&mut self) -> VecDeque<CatalogRequest> {
        take_round(&mut self.requests)
    }

    /// Queues `batch` ahead of new requests, but behind earlier retries.
    pub(super) fn retry(&mut self, batch: Vec<CatalogRequest>) {
        let start = self.requests.partition_point(|request| request.is_retry);
        for (index, mut request) in (start..).zip(batch) {
            request.is_retry = true;
            self.requests.insert(index, request);
        }
    }

    /// Fails the requests that exceeded the queue timeout, or all if the database is unavailable.
    pub(super) fn expire_queued(&mut self) {
        self.status.pulse.record();
        self.receive(None);
        let timeout = match self.unavailable {
            Some(_) => Duration::ZERO,
            None => Duration::from_millis(ENGINE_QUEUE_TIMEOUT_MS),
        };
        let is_overdue = |request: &mut CatalogRequest| request.sent_at.elapsed() >= timeout;
        while let Some(request) = self.requests.pop_front_if(is_overdue) {
            self.time_out(request);
        }
        self.flush();
    }

    /// The periodic callback of a blocking call: expires requests and returns `false` on shutdown.
    pub(super) fn keep_waiting(&mut self, shutdown: &ShutdownToken) -> bool {
        self.expire_queued();
        !shutdown.is_cancelled()
    }

    /// Fails the requests past [`START_DEADLINE_MS`] and returns the rest.
    pub(super) fn reject_overdue(&mut self, mut batch: Vec<CatalogRequest>) -> Vec<CatalogRequest> {
        for request in batch.extract_if(.., |request| {
            request.sent_at.elapsed() >= Duration::from_millis(START_DEADLINE_MS)
        }) {
            self.time_out(request);
        }
        batch
    }

    fn time_out(&mut self, request: CatalogRequest) {
        let reason = self.unavailable.as_deref();
        let reason = reason.unwrap_or("timed out waiting for PostgreSQL").to_owned();
        let outcome_unknown = request.is_retry && request.op.is_write();
        self.fail(request, reason, outcome_unknown);
    }

    /// Replies to a request that has failed. A pause switch still takes effect locally.
    pub(super) fn fail(
        &mut self,
        request: CatalogRequest,
        mut reason: String,
        outcome_unknown: bool,
    ) {
        if outcome_unknown {
            reason.push_str(OUTCOME_UNKNOWN_SUFFIX);
        }
        if let CatalogOp::SetEnabled { target, enabled } = request.op {
            self.set_enabled_locally(target, enabled);
            self.shards.reply_enabled(request.request_id, target, enabled);
        } else if let CatalogOp::Policy(_) | CatalogOp::Grants(_) = request.op {
            let error = RequestError::DurableUnavailable {
                outcome_unknown,
                reason: format!("the database is unavailable: {reason}"),
            };
            self.shards.reject(request.request_id, error);
        } else {
            self.shards.reject(request.request_id, RequestError::CatalogUnavailable { reason });
        }
    }

    pub(super) fn set_enabled_locally(&mut self, target: PauseTarget, enabled: bool) {
        self.unsaved_switches.insert(target, enabled);
        self.status.set_mirrored(false);
        self.shards.set_enabled(target, enabled);
    }

    /// Applies the database's switches. Unsaved local changes take precedence.
    pub(super) fn apply_stored_pauses(&mut self, paused: &[PauseTarget]) {
        for &target in PauseTarget::ALL {
            if !self.unsaved_switches.contains_key(&target) {
                self.shards.set_enabled(target, !paused.contains(&target));
            }
        }
        self.status.set_mirrored(self.unsaved_switches.is_empty());
    }

    pub(super) fn flush(&mut self) {
        self.has_unsent = self.shards.flush();
    }
}

/// Appends the received requests that fit their tenant's share, and returns the ids of the others.
fn admit_fairly(
    requests: &mut VecDeque<CatalogRequest>,
    received: impl Iterator<Item = CatalogRequest>,
) -> Vec<RequestId> {
    let mut counts = TenantLedger::default();
    for request in requests.iter() {
        counts.add(Some(request.tenant), 1);
    }
    let mut rejected = Vec::new();
    for request in received {
        if counts.fits(Some(request.tenant), 1, ENGINE_REQUESTS_MAX) {
            counts.add(Some(request.tenant), 1);
            requests.push_back(request);
        } else {
            rejected.push(request.request_id);
        }
    }
    rejected
}

/// Takes each tenant's requests up to its first for a policy or grant. Such a request has its own
/// transaction and reloads the rules, so tenants take turns.
fn take_round(requests: &mut VecDeque<CatalogRequest>) -> VecDeque<CatalogRequest> {
    let mut served = HashSet::new();
    let mut round = VecDeque::new();
    for request in std::mem::take(requests) {
        if served.contains(&request.tenant) {
            requests.push_back(request);
            continue;
        }
        if let CatalogOp::Policy(_) | CatalogOp::Grants(_) = request.op {
            served.insert(request.tenant);
        }
        round.push_back(request);
    }
    round
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(tenant: u128) -> CatalogRequest {
        let op = CatalogOp::Policy(Box::new(PolicyChange::Delete { name: "p".into() }));
        CatalogRequest::new(RequestId::NONE, TenantId::from_u128(tenant), op)
    }

    #[test]
    fn pending_requests_leave_room_for_other_tenants() {
        let mut requests = VecDeque::new();
        let mut count_admitted = |tenant| {
            let received = std::iter::repeat_n(request(tenant), ENGINE_REQUESTS_MAX);
            ENGINE_REQUESTS_MAX - admit_fairly(&mut requests, received).len()
        };
        assert_eq!(count_admitted(1), ENGINE_REQUESTS_MAX / 2);
        assert_eq!(count_admitted(1), 0);
        assert_eq!(count_admitted(2), ENGINE_REQUESTS_MAX / 4);
    }

    #[test]
    fn tenants_take_turns_to_change_policies() {
        let mut requests = VecDeque::from([1, 1, 1, 2, 2].map(request));
        for tenants in [&[1, 2][..], &[1, 2], &[1], &[]] {
            let round = take_round(&mut requests);
            assert_eq!(Vec::from_iter(round.iter().map(|one| one.tenant.as_u128())), tenants);
        }
    }
}
