//! What a queue's home shard tells the monitoring about its service, about once per second.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{Member, UserFailures};
use queen_metrics::{CallOutcome, CallStats, CallTally};
use queen_types::{MonoTime, TenantId};

/// The name under which services beyond a limit are combined.
pub const OTHER_SERVICES: &str = "*";

#[derive(Debug)]
pub struct ServiceReport {
    pub tenant: TenantId,
    pub name: Arc<str>,
    pub calls: RecentCalls,
    /// `None` if the queue does not exist.
    pub state: Option<(ServiceLoad, Vec<WorkerReport>)>,
    /// At most 20, oldest first.
    pub oldest_calls: Vec<RunningCall>,
    /// Whether the service's latest queue was declared. It may have been deleted since.
    pub is_declared: bool,
}

/// The calls since the previous report.
#[derive(Debug, Default)]
pub struct RecentCalls {
    pub stats: CallStats,
    pub user_failures: UserFailures,
    /// Only end users have called this name, so they may have made it up.
    pub is_only_from_users: bool,
    pub last_error: Option<CallError>,
    /// The message of the last unexpected error of a handler, and its time.
    pub last_handler_error: Option<(Box<str>, MonoTime)>,
}

#[derive(Clone, Debug)]
pub struct CallError {
    pub outcome: CallOutcome,
    /// Set for an application error.
    pub code: Option<Box<str>>,
    pub at: MonoTime,
}

/// The current counts of a service.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, derive_more::AddAssign)]
pub struct ServiceLoad {
    pub workers: u64,
    pub slots: u64,
    /// See [`WorkerReport`].
    pub avoided_workers: u64,
    pub running: u64,
    pub waiting: u64,
    /// The part of `waiting` that exceeds the shares of end users.
    pub deferred: u64,
    /// The running and the waiting calls that have used half of their time without any reply. Each
    /// counts an end user once.
    pub late_running: u64,
    pub late_waiting: u64,
}

#[derive(Debug)]
pub struct WorkerReport {
    pub member: Arc<Member>,
    pub slots: u32,
    /// Whether other workers are preferred, because its recent calls have failed or timed out.
    pub is_avoided: bool,
    pub running: u32,
    pub totals: WorkerTotals,
}

/// A call that has a slot.
#[derive(Debug)]
pub struct RunningCall {
    /// The time since its arrival at the service.
    pub age: Duration,
    pub worker: Arc<Member>,
    /// `None` for a new call, and empty until the caller's shard has responded.
    pub caller: Option<Arc<OnceLock<CallerName>>>,
    /// The parts that its worker has sent, if it is a stream.
    pub parts: Option<u32>,
    /// It has been cancelled or has timed out, but its handler has not ended.
    pub is_cancelled: bool,
}

/// Describes a caller to operators.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CallerName {
    /// The client of a session, like [`Member::client`], or `None` for an HTTP request.
    pub client: Option<Box<str>>,
    pub subject: Option<Arc<str>>,
}

/// Running totals since a worker has registered.
#[derive(Clone, Copy, Debug, Default)]
pub struct WorkerTotals {
    pub tally: CallTally,
    /// The handlers that have ended, and the sum of their times.
    pub handlers: u64,
    pub handler_us: u64,
}

impl RecentCalls {
    /// `detail` is the code of an application error, or the message of an unexpected one.
    #[inline]
    pub(crate) fn count(
        &mut self,
        now: MonoTime,
        outcome: CallOutcome,
        detail: Option<Box<str>>,
        end_user: Option<&Arc<str>>,
    ) {
        self.stats.outcomes[outcome] += 1;
        if outcome.is_failure() || detail.is_some() {
            self.record_error(now, outcome, detail, end_user);
        }
    }

    /// Must accompany the count of a [`CallOutcome::Cancelled`].
    pub(crate) fn classify_cancellation(&mut self, is_early: bool, end_user: Option<&Arc<str>>) {
        self.stats.early_cancellations += u64::from(is_early);
        match end_user {
            Some(_) if is_early => self.user_failures.early_cancellations += 1,
            Some(subject) => self.user_failures.count(subject, CallOutcome::Cancelled),
            None => {}
        }
    }

    #[cold]
    fn record_error(
        &mut self,
        now: MonoTime,
        outcome: CallOutcome,
        mut detail: Option<Box<str>>,
        end_user: Option<&Arc<str>>,
    ) {
        if let Some(subject) = end_user {
            self.user_failures.count(subject, outcome);
        }
        if let Some(message) = detail.take_if(|_| outcome == CallOutcome::HandlerError) {
            self.last_handler_error = Some((message, now));
        }
        self.last_error = Some(CallError { outcome, code: detail, at: now });
    }
}
