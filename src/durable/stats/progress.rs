//! Loads the lag and progress of consumer groups, and derives their state.
//!
//! The state depends only on stored rows, so it is right as soon as a broker has started.

use std::sync::Arc;
use std::time::Duration;

use schemars::JsonSchema;
use serde::Serialize;
use tokio_postgres::Row;

use crate::query::{QueryContext, QueryResult};

/// A group lags once a message has been available for this many times the stall time.
const LAGGING_FACTOR: u32 = 5;

/// Whether a consumer group keeps up. The first variant that applies is reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, JsonSchema)]
pub enum GroupState {
    /// In some partition, messages were delivered and none was acked for `QUEEN_STALL_MS`. A first
    /// delivery may also use all of its lease, without extensions.
    Stuck,
    /// Messages have been available for that long, and the group has received none.
    Idle,
    /// The group makes progress, but a message has been available for five times as long.
    Lagging,
    Stable,
}

/// Selects groups of the requesting tenant.
#[derive(Default)]
pub(crate) struct GroupSelector<'a> {
    pub(crate) queue: Option<&'a str>,
    pub(crate) group: Option<&'a str>,
    /// `LIKE` patterns for the queues that the request may see.
    pub(crate) patterns: Option<&'a [String]>,
    /// The queue and group after which to start.
    pub(crate) after: (&'a str, &'a str),
    pub(crate) limit: i64,
    pub(crate) offset: i64,
}

impl GroupSelector<'_> {
    /// Returns one row per group and queue, sorted by queue and then by group.
    pub(crate) fn load(&self, context: &mut QueryContext<'_>) -> QueryResult<Arc<[Row]>> {
        context.query_cached(
            include_str!("sql/group_stats.sql"),
            &[
                &context.tenant_uuid(),
                &self.limit,
                &self.offset,
                &self.queue,
                &self.patterns,
                &self.group,
                &self.after.0,
                &self.after.1,
            ],
        )
    }
}

pub(crate) struct Progress {
    pub(crate) state: GroupState,
    /// How long the group, or its stuck partition, has had work and has acked nothing.
    pub(crate) no_progress: Duration,
}

/// Negative values become zero.
pub(super) fn duration(us: i64) -> Duration {
    Duration::from_micros(us.max(0) as u64)
}

impl Progress {
    /// Evaluates a row of [`GroupSelector::load`].
    pub(crate) fn from_row(row: &Row, stall: Duration) -> QueryResult<Progress> {
        let number = |column: &str| row.try_get::<_, i64>(column);
        if number("lag")? == 0 {
            return Ok(Progress { state: GroupState::Stable, no_progress: Duration::ZERO });
        }
        let now_us = number("now_us")?;
        let since = |time_us: i64| duration(now_us - time_us);
        let unacked = row.try_get::<_, Option<i64>>("unacked_us")?.map(since);
        if let Some(no_progress) = unacked.filter(|unacked| *unacked >= stall) {
            return Ok(Progress { state: GroupState::Stuck, no_progress });
        }
        // Time during which the group had nothing to do, or did not exist, is not held against it.
        let waited = duration(number("lag_us")? - number("delay_us")?);
        let available = waited.min(since(number("created_us")?));
        let no_progress = available.min(since(number("acked_us")?));
        let is_idle = no_progress >= stall && since(number("delivered_us")?) >= stall;
        // Nor is the time that a job has taken so far, if its lease allows for that.
        let running = row.try_get::<_, Option<i64>>("running_us")?.map(since);
        let state = if is_idle && running.is_none() {
            GroupState::Idle
        } else if available.saturating_sub(running.unwrap_or_default()) > stall * LAGGING_FACTOR {
            GroupState::Lagging
        } else {
            GroupState::Stable
        };
        Ok(Progress { state, no_progress })
    }
}
