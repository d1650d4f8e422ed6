//! Decides, for each request of an anonymous connection, whether the connection is admitted.

use std::time::Duration;

use super::{ConnectionTask, Dispatch};
use crate::limit::{PausedGrace, TOO_MANY_CONNECTIONS};
use crate::{AdmissionPolicy, Deferral, HttpService};
use queen_http::{Head, ResponseStyle};
use queen_runtime as runtime;
use queen_types::TenantId;

/// How long after its accept a connection waits at the limit. Its client may have closed another
/// connection just before, which this core or another has yet to notice.
const WAIT_MS: u64 = 50;
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The request has been rejected, or is to be tried again after `retry`.
pub(super) struct NotAdmitted {
    pub(super) dispatch: Dispatch,
    pub(super) retry: Option<Deferral>,
}

impl<S: HttpService> ConnectionTask<S> {
    /// Applies only to the first request, or a client could avoid eviction by pipelining.
    pub(super) fn pause_grace(&self) -> Option<PausedGrace> {
        if self.handle.outbox.borrow().request_count() > 0 {
            return None;
        }
        self.handle.limit_entry.borrow().as_ref()?.pause_grace(runtime::now())
    }

    /// Succeeds if the request may be dispatched, whether or not the connection is then admitted.
    #[cold]
    pub(super) fn admit(&self, head: &Head<'_>) -> Result<(), NotAdmitted> {
        let policy = self.core.service().admission_policy(head);
        let entry = self.handle.limit_entry.borrow();
        // There is no entry after an upgrade.
        let Some(entry) = entry.as_ref().filter(|_| policy != AdmissionPolicy::Anonymous) else {
            return Ok(());
        };
        if entry.try_admit() {
            self.handle.is_admitted.set(true);
            if !self.core.budgets.requests.has_tenancy() {
                self.handle.charge.set_tenant(TenantId::DEFAULT);
            }
        } else if policy == AdmissionPolicy::Required {
            let now = runtime::now();
            if now < self.handle.accepted_at.after_ms(WAIT_MS) {
                let retry: Deferral = Box::pin(runtime::sleep(POLL_INTERVAL));
                return Err(NotAdmitted { dispatch: Dispatch::Incomplete, retry: Some(retry) });
            }
            entry.log_rejection(now);
            let dispatch = self.reject(&TOO_MANY_CONNECTIONS, ResponseStyle::of(head));
            return Err(NotAdmitted { dispatch, retry: None });
        }
        Ok(())
    }
}
