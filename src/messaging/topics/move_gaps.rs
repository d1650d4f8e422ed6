//! Decides when the topics and queues of this broker need a gap because the members have changed.
//!
//! Brokers adopt a placement at different times, so a former owner may accept messages after
//! the consumers have left. A gap therefore follows when the census shows that every broker has
//! adopted the placement. An owner that was evicted or excluded takes no part in the census. It
//! normally learns of its removal within [`REPEAT_MS`], so another gap follows then.
//!
//! Those gaps are for what has moved. After a join, all topics and queues get one: the new broker may
//! have served any of them by itself, and it cannot know what a process that it replaces has accepted.

use std::sync::Arc;

use queen_types::{MonoTime, MovedQueues, Placement};

const REPEAT_MS: u64 = 5_000;

#[derive(Debug, Default)]
pub(crate) struct MoveGaps {
    current: Arc<Placement>,
    /// The latest placement in which each topic had one owner. `None` if any may have had two.
    settled: Option<Arc<Placement>>,
    awaits_census: bool,
    awaits_lost_owner: bool,
    /// A broker has joined since the end of the last census.
    has_join: bool,
    /// When a gap is due even without the census.
    repeat_at: Option<MonoTime>,
}

impl MoveGaps {
    #[inline]
    pub(crate) fn due_at(&self) -> MonoTime {
        self.repeat_at.unwrap_or(MonoTime::NEVER)
    }

    /// If a gap is due, returns the topics and queues that need it. `is_adopted` is the result of the
    /// census for `placement`.
    pub(crate) fn poll(
        &mut self,
        now: MonoTime,
        placement: &Arc<Placement>,
        is_adopted: bool,
    ) -> Option<MovedQueues> {
        if self.current != *placement {
            self.follow(now, placement);
        }
        let has_census_ended = is_adopted && std::mem::take(&mut self.awaits_census);
        if self.repeat_at.take_if(|at| *at <= now).is_some() {
            self.awaits_lost_owner = false;
        } else if !has_census_ended {
            return None;
        }
        let settled = self.settled.clone().filter(|_| !self.has_join);
        let moved = MovedQueues { settled, current: Arc::clone(placement) };
        self.has_join &= self.awaits_census;
        if !self.awaits_census && !self.awaits_lost_owner {
            self.settled = Some(Arc::clone(placement));
            self.repeat_at = None;
        }
        Some(moved)
    }

    fn follow(&mut self, now: MonoTime, next: &Arc<Placement>) {
        let previous = std::mem::replace(&mut self.current, Arc::clone(next));
        if previous.local.is_none() && !next.has_other_brokers() {
            self.settled = Some(Arc::clone(next));
            return;
        }
        self.awaits_census = true;
        self.repeat_at = Some(now.after_ms(REPEAT_MS));
        self.awaits_lost_owner |= previous.loses_owner(next);
        self.has_join |= previous.last_joined != next.last_joined;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use queen_types::{BrokerNumber, PlacementKey, TenantId};

    /// Which of broker 1's topics get a gap.
    fn poll(
        gaps: &mut MoveGaps,
        ms: u64,
        owners: &[BrokerNumber],
        is_adopted: bool,
    ) -> &'static str {
        let placement = Arc::new(Placement {
            owners: owners.to_vec(),
            local: Some(1),
            last_joined: *owners.last().unwrap(),
            incarnations: owners.iter().map(|&owner| (owner, owner as u64)).collect(),
        });
        let Some(moved) = gaps.poll(MonoTime::ZERO.after_ms(ms), &placement, is_adopted) else {
            return "none";
        };
        let keys =
            (0..100).map(|number| PlacementKey::new(TenantId::DEFAULT, &format!("q{number}")));
        let results =
            Vec::from_iter(keys.filter(|&key| placement.owns(key)).map(|key| moved.contains(key)));
        match (results.contains(&true), results.contains(&false)) {
            (true, true) => "moved",
            (true, false) => "all",
            (false, _) => "none",
        }
    }

    #[test]
    fn first_broker_needs_a_gap_only_when_another_joins() {
        let gaps = &mut MoveGaps::default();
        assert_eq!(poll(gaps, 0, &[1], true), "none");
        assert_eq!(poll(gaps, 0, &[1, 2], false), "none");
        assert_eq!(poll(gaps, 0, &[1, 2], true), "all");
        assert_eq!(gaps.due_at(), MonoTime::NEVER);
    }

    #[test]
    fn slow_census_does_not_delay_the_gap_for_long() {
        let gaps = &mut MoveGaps::default();
        assert_eq!(poll(gaps, 0, &[1, 2], false), "none");
        assert_eq!(poll(gaps, REPEAT_MS, &[1, 2], false), "all");
        assert_eq!(poll(gaps, 60_000, &[1, 2], true), "all");
        assert_eq!(poll(gaps, 90_000, &[1, 2], true), "none");
    }

    #[test]
    fn lost_owner_causes_gaps_until_it_has_returned() {
        let gaps = &mut MoveGaps::default();
        assert_eq!(poll(gaps, 0, &[1, 2, 3], true), "all");
        assert_eq!(poll(gaps, 0, &[1, 3], true), "moved");
        assert_eq!(poll(gaps, 1, &[1, 3], true), "none");
        assert_eq!(poll(gaps, REPEAT_MS, &[1, 3], true), "moved");
        assert_eq!(poll(gaps, 60_000, &[1, 3, 4], true), "all");
        assert_eq!(gaps.due_at(), MonoTime::NEVER);
    }
}
