//! Runs the [`Exclusion`] rule, and applies the placement that results. It has a thread of its own,
//! because the heartbeat thread blocks when the database is lost.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use super::view::BrokerInfo;
use super::{Cluster, Exclusion};
use queen_types::Placement;

pub(super) struct LinkMonitor {
    pub(super) cluster: Arc<Cluster>,
    /// The lock keeps the placements of this thread and the heartbeat thread in order.
    pub(super) on_placement: Mutex<Box<dyn Fn(Placement) + Send>>,
}

impl LinkMonitor {
    /// Runs until `exiting` is set. While the broker is alone, it waits to be unparked.
    pub(super) fn run(&self, exiting: &AtomicBool) {
        while !exiting.load(Ordering::Relaxed) {
            self.cluster.exclusion().tick();
            self.apply(false);
            let is_peer = |broker: &BrokerInfo| broker.incarnation != self.cluster.incarnation;
            let has_peers =
                self.cluster.state().view.iter().flat_map(|view| &view.brokers).any(is_peer);
            if has_peers {
                #[expect(clippy::disallowed_methods, reason = "an unpark must not shorten a tick")]
                thread::sleep(Duration::from_millis(Exclusion::TICK_MS));
            } else {
                thread::park();
            }
        }
    }

    /// Publishes the current assessment to the other threads. A new view is always passed to
    /// `on_placement`, which also prepares a change of leaders.
    pub(super) fn apply(&self, is_new_view: bool) {
        let on_placement = self.on_placement.lock().expect("not poisoned");
        let next = Arc::new(self.cluster.exclusion().assess());
        let previous = self.cluster.assessment.load_full();
        if next == previous && !is_new_view {
            return;
        }
        for &broker in next.excluded.iter().filter(|it| !previous.excluded.contains(it)) {
            let address = self.cluster.state().numbered(broker).map(|it| it.address.clone());
            let broker = self.cluster.broker_id(broker);
            tracing::warn!(broker, address, "excluding a broker whose links have failed");
        }
        if next.placement != previous.placement || is_new_view {
            on_placement(next.placement.clone());
        }
        self.cluster.assessment.store(next);
        self.cluster.wake_subscribers();
        self.cluster.refresh();
    }
}
