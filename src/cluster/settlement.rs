//! Detects when a placement of the ephemeral queues has *settled*: every broker has adopted it.
//! Until then, a queue that has moved may have two owners.

use queen_types::{BrokerNumber, Placement};

/// Identifies a placement among all those of a cluster, because owners are only removed between two
/// joins. The view's version cannot: it stays the same when a broker begins to stop.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct PlacementId {
    pub(super) joins: BrokerNumber,
    pub(super) owners: i32,
}

impl PlacementId {
    pub(super) fn of(placement: &Placement) -> PlacementId {
        PlacementId { joins: placement.last_joined, owners: placement.owners.len() as i32 }
    }
}

#[derive(Default)]
pub(super) struct Settlement {
    /// The latest placement that this broker has seen settle. `None` until it has joined.
    settled: Option<Placement>,
}

impl Settlement {
    pub(super) fn on_adopted(&mut self, placement: &Placement) {
        // If there are other brokers, they owned every queue before this broker joined.
        self.settled.get_or_insert_with(|| Placement {
            local: placement.local.filter(|_| !placement.has_other_brokers()),
            ..placement.clone()
        });
    }

    /// Compares this broker's placement with those of the other brokers. If it has just settled,
    /// returns the previous settled placement.
    pub(super) fn observe(
        &mut self,
        current: &Placement,
        adopted: &[Option<PlacementId>],
    ) -> Option<Placement> {
        let is_settled = adopted.iter().all(|id| *id == Some(PlacementId::of(current)));
        let settled = self.settled.as_mut().filter(|settled| is_settled && *settled != current)?;
        Some(std::mem::replace(settled, current.clone()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use queen_types::{PlacementKey, TenantId};

    fn placement(owners: &[BrokerNumber], local: BrokerNumber) -> Placement {
        let last_joined = owners.iter().copied().fold(local, BrokerNumber::max);
        Placement { owners: owners.to_vec(), local: Some(local), last_joined, incarnations: vec![] }
    }

    #[test]
    fn lone_broker_has_nothing_to_settle() {
        let mut settlement = Settlement::default();
        let alone = placement(&[7], 7);
        settlement.on_adopted(&alone);
        assert_eq!(settlement.observe(&alone, &[]), None);
    }

    #[test]
    fn new_broker_keeps_no_queue_even_if_the_others_leave_without_adopting() {
        let mut settlement = Settlement::default();
        let joined = placement(&[1, 2], 2);
        settlement.on_adopted(&joined);
        assert_eq!(settlement.observe(&joined, &[None]), None);
        let alone = placement(&[2], 2);
        settlement.on_adopted(&alone);
        let previous = settlement.observe(&alone, &[]).unwrap();
        let key = |number| PlacementKey::new(TenantId::DEFAULT, &format!("q{number}"));
        assert!(!(0..100).any(|number| previous.keeps(&alone, key(number))));
    }

    #[test]
    fn placement_settles_once_when_the_stopping_broker_has_adopted_it() {
        let mut settlement = Settlement::default();
        let before = placement(&[1, 2], 2);
        let after = placement(&[2], 2);
        let [old, new] = [&before, &after].map(|placement| [Some(PlacementId::of(placement))]);
        settlement.on_adopted(&before);
        assert!(settlement.observe(&before, &old).is_some());
        settlement.on_adopted(&after);
        assert_eq!(settlement.observe(&after, &old), None);
        assert_eq!(settlement.observe(&after, &new), Some(before));
        assert_eq!(settlement.observe(&after, &new), None);
    }
}
