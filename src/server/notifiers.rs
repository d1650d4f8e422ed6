//! Wakes sleeping shard cores from any thread.

use std::sync::Arc;

use queen_runtime::Notifier;
use queen_types::cores_of;

/// One [`Notifier`] per shard core, indexed by core number.
#[derive(Clone, Debug)]
pub(crate) struct CoreNotifiers(Arc<[Notifier]>);

impl CoreNotifiers {
    pub(crate) fn new(notifiers: Vec<Notifier>) -> CoreNotifiers {
        CoreNotifiers(notifiers.into())
    }

    /// Wakes the cores in a bit mask.
    pub(crate) fn wake(&self, cores: u64) {
        for core in cores_of(cores) {
            self.0[usize::from(core)].wake();
        }
    }
}
