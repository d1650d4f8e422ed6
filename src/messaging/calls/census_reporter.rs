//! Sends the reports of one shard for the [census](super::census).

use std::sync::Arc;

use hashbrown::HashMap;

use super::census::{PlacementId, Report, id_of};
use super::workers::Workers;
use crate::bus::{Bus, Input};
use crate::message::Message;
use crate::types::ShardRoute;
use queen_types::{BrokerNumber, MonoTime};

/// How often a shard checks whether its workers have been confirmed.
const POLL_MS: u64 = 10;

#[derive(Debug, Default)]
pub(crate) struct Reporter {
    /// The last report to each broker, and the route that it took.
    sent: HashMap<BrokerNumber, (PlacementId, ShardRoute)>,
    /// When to send the reports that are missing.
    pub(crate) due_at: MonoTime,
}

impl Reporter {
    /// Reports to the brokers that have confirmed this shard's workers. Must be repeated when a link
    /// has opened or the placement has changed.
    pub(crate) fn report(&mut self, bus: &mut Bus, now: MonoTime, workers: &Workers) {
        let placement = Arc::clone(&bus.registry.placement());
        let id = id_of(&placement);
        self.due_at = MonoTime::NEVER;
        self.sent.retain(|_, (sent, _)| *sent == id);
        let (incarnation, shard, shards) = (bus.incarnation, bus.core, bus.shards);
        let report = Report { incarnation, shard, shards, placement: id };
        for &broker in &placement.owners {
            let remote = (placement.local != Some(broker)).then_some(broker);
            let route = remote.map_or(Some(ShardRoute::Core(shard)), |broker| bus.to_peer(broker));
            let Some(route) = route.filter(|&route| self.sent.get(&broker) != Some(&(id, route)))
            else {
                continue;
            };
            if workers.has_unconfirmed_broadcast(&placement, remote) {
                self.due_at = now.after_ms(POLL_MS);
                continue;
            }
            self.sent.insert(broker, (id, route));
            match remote {
                Some(_) => bus.send(route, Message::Census(report)),
                None => bus.post_to_all(|| Input::Census(report)),
            }
        }
    }
}
