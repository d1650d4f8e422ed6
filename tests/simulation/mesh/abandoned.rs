//! Bounds the effects of pops whose client disconnected.
//!
//! Such a pop may take messages, which the broker then requeues without any client seeing them. At
//! quiescence, the cores' statistics show whether that has happened. The audit makes allowances only
//! if it has, and only for the groups that were involved.

use queen_types::MonoTime;

use super::generations::Name;
use super::world::PopParams;
use crate::ensure;

#[derive(Debug)]
struct AbandonedPop {
    name: Name,
    params: PopParams,
    /// It had no messages before this time.
    since: MonoTime,
}

#[derive(Debug, Default)]
pub(crate) struct AbandonedPops {
    /// Abandoned since the last quiescent point.
    unsettled: Vec<AbandonedPop>,
    /// Those that may have taken messages, with the time by which these were requeued.
    settled: Vec<(AbandonedPop, MonoTime)>,
    /// Total number of deliveries that no client has seen.
    unseen: u64,
    quiescent_at: Option<MonoTime>,
}

/// What abandoned pops may have done to the messages of one group.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct UnseenDeliveries {
    pub(crate) auto_acked: bool,
    pub(crate) leased: bool,
    /// A lease may have expired before its message was requeued, which costs an attempt.
    pub(crate) expired: bool,
}

impl AbandonedPops {
    pub(crate) fn add(&mut self, name: Name, params: PopParams, issued: MonoTime) {
        let since = self.quiescent_at.map_or(issued, |at| at.max(issued));
        self.unsettled.push(AbandonedPop { name, params, since });
    }

    /// Attributes new unseen deliveries to the pops abandoned since the last call, and returns
    /// whether there were any. `unseen` is their total at a quiescent point.
    pub(crate) fn settle(&mut self, unseen: u64, now: MonoTime) -> Result<bool, String> {
        let pops = std::mem::take(&mut self.unsettled);
        let before = std::mem::replace(&mut self.unseen, unseen);
        let capacity: u64 = pops.iter().map(|pop| pop.params.batch as u64).sum();
        ensure!(
            (before..=before + capacity).contains(&unseen),
            "unseen deliveries went from {before} to {unseen} with {pops:?}"
        );
        self.quiescent_at = Some(now);
        if unseen > before {
            self.settled.extend(pops.into_iter().map(|pop| (pop, now)));
        }
        Ok(unseen > before)
    }

    /// `lease_ms` is the shortest lease that the queue has had.
    pub(crate) fn unseen_by(&self, name: Name, group: usize, lease_ms: u64) -> UnseenDeliveries {
        let mut unseen = UnseenDeliveries::default();
        for (pop, requeued_by) in &self.settled {
            if (pop.name, pop.params.group) != (name, group) {
                continue;
            }
            if pop.params.auto_ack {
                unseen.auto_acked = true;
            } else {
                unseen.leased = true;
                unseen.expired |= pop.since.after_ms(lease_ms) <= *requeued_by;
            }
        }
        unseen
    }
}
