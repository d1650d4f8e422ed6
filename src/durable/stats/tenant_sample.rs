//! Chooses the queues and groups that monitoring keeps of a tenant, and adds up the others.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use super::gauges::{Backlog, TroubledGroup};
use super::progress::GroupState;

/// Bounds on a tenant's share of the troubled groups.
const GROUPS_MIN: usize = 10;
const GROUPS_MAX: usize = 1_000;

/// The queues and the troubled groups of one tenant.
#[derive(Debug, Default)]
pub struct TenantSample {
    /// Sorted by name.
    pub queues: Vec<(Arc<str>, Backlog)>,
    /// The worst groups: the critical ones first, then by state, and then by lag.
    pub groups: Vec<TroubledGroup>,
    pub omitted: Omitted,
}

/// The sums of the queues and troubled groups for which a [`TenantSample`] has no room.
#[derive(Clone, Copy, Debug, Default)]
pub struct Omitted {
    pub queues: u64,
    pub backlog: Backlog,
    /// The highest fraction of a limit at which pushes are rejected.
    pub fill: Option<f64>,
    /// The queues with [`Backlog::is_missing`].
    pub missing: u64,
    pub groups: u64,
    /// Includes the groups that are kept without their queue.
    pub stuck_groups: StuckGroups,
}

impl Omitted {
    /// Whether any of the queues or groups could need attention.
    pub fn may_hide_problems(&self) -> bool {
        self.groups + self.missing + self.backlog.lag + self.backlog.new_dead_letters > 0
    }

    fn add_queue(&mut self, backlog: &Backlog) {
        self.queues += 1;
        self.backlog.add(backlog);
        self.fill = self.fill.into_iter().chain(rejecting_fill(backlog)).reduce(f64::max);
        self.missing += u64::from(backlog.is_missing);
    }
}

fn rejecting_fill(backlog: &Backlog) -> Option<f64> {
    let max_size = backlog.max_size.filter(|_| !backlog.drops_oldest)?;
    Some(backlog.lag as f64 / max_size as f64)
}

/// The numbers of groups in the state `Stuck`.
#[derive(Clone, Copy, Debug, Default, derive_more::AddAssign)]
pub struct StuckGroups {
    pub all: u64,
    pub critical: u64,
}

impl StuckGroups {
    pub fn among<'a>(groups: impl IntoIterator<Item = &'a TroubledGroup>) -> StuckGroups {
        let mut counts = StuckGroups::default();
        for group in groups.into_iter().filter(|group| group.state == GroupState::Stuck) {
            counts += StuckGroups { all: 1, critical: group.is_critical.into() };
        }
        counts
    }
}

/// Divides the room for queues and groups equally among the tenants that have yet to be sampled.
/// Those with few queues must come first, so that the others get what they leave.
pub(super) struct Room {
    tenants: usize,
    queues: usize,
    groups: usize,
}

impl Room {
    pub(super) fn new(tenants: usize, queues_max: usize) -> Room {
        Room { tenants, queues: queues_max, groups: queues_max }
    }

    /// Starts the sample of the next tenant. The queues in `opened` come before all others.
    pub(super) fn selection<'a>(&self, opened: impl Iterator<Item = &'a str>) -> Selection {
        let queues_max = (self.queues / self.tenants).max(1);
        Selection {
            busiest: Ranking::new(queues_max),
            worst: Ranking::new(queues_max),
            opened: opened.map(str::to_owned).collect(),
            with_broken_group: HashSet::new(),
            groups: Vec::new(),
            groups_max: (self.groups / self.tenants).clamp(GROUPS_MIN, GROUPS_MAX),
            omitted: Omitted::default(),
        }
    }

    pub(super) fn take(&mut self, sample: &TenantSample) {
        self.queues -= sample.queues.len().min(self.queues / self.tenants);
        self.groups = self.groups.saturating_sub(sample.groups.len());
        self.tenants -= 1;
    }
}

/// The queues with the highest ranks. Among equals, it keeps the first names.
struct Ranking<R> {
    queues: BTreeMap<(Reverse<R>, Arc<str>), Backlog>,
    queues_max: usize,
}

impl<R: Ord> Ranking<R> {
    fn new(queues_max: usize) -> Ranking<R> {
        Ranking { queues: BTreeMap::new(), queues_max }
    }

    /// Returns the queue that no longer fits, if any.
    fn add(&mut self, rank: R, name: Arc<str>, backlog: Backlog) -> Option<(Arc<str>, Backlog)> {
        self.queues.insert((Reverse(rank), name), backlog);
        if self.queues.len() <= self.queues_max {
            return None;
        }
        self.queues.pop_last().map(|((_, name), backlog)| (name, backlog))
    }

    fn into_queues(self) -> impl Iterator<Item = (Arc<str>, Backlog)> {
        self.queues.into_iter().map(|((_, name), backlog)| (name, backlog))
    }
}

/// A [`TenantSample`] that is being taken. It has two rankings, so that busy queues cannot displace
/// a quiet one with a backlog, nor the reverse.
pub(super) struct Selection {
    busiest: Ranking<u64>,
    /// By whether a queue is opened, whether it is urgent, its pending messages and dead letters, and
    /// its stored messages.
    worst: Ranking<(bool, bool, u64, u64)>,
    opened: HashSet<String>,
    /// The queues of the stuck and failing `groups`.
    with_broken_group: HashSet<String>,
    groups: Vec<TroubledGroup>,
    groups_max: usize,
    omitted: Omitted,
}

impl Selection {
    /// A queue's groups must be added before the queue.
    pub(super) fn add_groups(&mut self, groups: Vec<TroubledGroup>) {
        if groups.is_empty() {
            return;
        }
        self.groups.extend(groups);
        self.groups.sort_by_key(|one| (!one.is_critical, one.state, Reverse(one.lag)));
        let omitted = self.groups.split_off(self.groups_max.min(self.groups.len()));
        self.omitted.groups += omitted.len() as u64;
        self.omitted.stuck_groups += StuckGroups::among(&omitted);
        let broken = self.groups.iter().filter(|group| group.state <= GroupState::Failing);
        self.with_broken_group = broken.map(|group| group.queue.clone()).collect();
    }

    /// `recent_messages` is the queue's traffic, if it has been used recently.
    pub(super) fn add_queue(&mut self, name: &str, backlog: Backlog, recent_messages: Option<u64>) {
        let left_over = match recent_messages {
            Some(messages) => self.busiest.add(messages, name.into(), backlog),
            None => Some((name.into(), backlog)),
        };
        let Some((name, backlog)) = left_over else { return };
        let is_urgent = self.with_broken_group.contains(&*name)
            || backlog.is_missing
            || backlog.new_dead_letters > 0
            || rejecting_fill(&backlog).is_some_and(|fill| fill > 0.5);
        let waiting = backlog.lag + backlog.dead_letters;
        let rank = (self.opened.contains(&*name), is_urgent, waiting, backlog.depth);
        if let Some((_, backlog)) = self.worst.add(rank, name, backlog) {
            self.omitted.add_queue(&backlog);
        }
    }

    pub(super) fn finish(self) -> TenantSample {
        let Selection { busiest, worst, mut groups, mut omitted, .. } = self;
        let mut queues = Vec::from_iter(busiest.into_queues().chain(worst.into_queues()));
        queues.sort_unstable_by(|left, right| left.0.cmp(&right.0));
        let is_kept = |name: &str| queues.binary_search_by_key(&name, |(name, _)| name).is_ok();
        omitted.stuck_groups += StuckGroups::among(groups.iter().filter(|it| !is_kept(&it.queue)));
        queues.shrink_to_fit();
        groups.shrink_to_fit();
        TenantSample { queues, groups, omitted }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn lagging(lag: u64) -> Backlog {
        Backlog { lag, depth: lag, ..Backlog::default() }
    }

    fn stuck(queue: &str) -> TroubledGroup {
        TroubledGroup {
            queue: queue.to_owned(),
            group: String::new(),
            state: GroupState::Stuck,
            is_critical: false,
            lag: 1,
            no_progress: Duration::ZERO,
            oldest_age: Duration::ZERO,
            attempts: 1,
            partition: String::new(),
        }
    }

    #[test]
    fn queues_that_matter_are_kept_and_the_others_are_added_up() {
        let mut selection = Room::new(1, 5).selection(["opened"].into_iter());
        selection.add_groups(vec![stuck("stuck"); GROUPS_MIN + 2]);
        for lag in 10..20 {
            selection.add_queue(&format!("quiet{lag}"), lagging(lag), None);
            selection.add_queue(&format!("busy{lag}"), lagging(0), Some(lag));
        }
        selection.add_queue("stuck", lagging(1), None);
        selection.add_queue("opened", lagging(0), None);
        selection.add_queue("full", Backlog { max_size: Some(2), ..lagging(2) }, None);
        selection.add_queue("slow", lagging(99), Some(1));
        let TenantSample { queues, groups, omitted } = selection.finish();
        let names = Vec::from_iter(queues.iter().map(|(name, _)| &**name)).join(" ");
        assert_eq!(names, "busy15 busy16 busy17 busy18 busy19 full opened quiet19 slow stuck");
        assert_eq!((omitted.queues, omitted.backlog.lag), (14, (10..19).sum()));
        assert_eq!((groups.len(), omitted.groups, omitted.stuck_groups.all), (GROUPS_MIN, 2, 2));
    }

    #[test]
    fn tenant_with_many_queues_gets_only_what_the_others_leave() {
        let mut room = Room::new(3, 30);
        let kept = [4, 100, 1_000].map(|queues| {
            let mut selection = room.selection([].into_iter());
            (0..queues).for_each(|lag| selection.add_queue(&lag.to_string(), lagging(lag), None));
            let sample = selection.finish();
            room.take(&sample);
            sample.queues.len()
        });
        assert_eq!(kept, [4, 13, 13]);
    }
}
