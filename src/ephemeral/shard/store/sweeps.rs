//! The queues that have too many rings (partitions) to visit in one event.
//!
//! A *sweep* visits them in bounded slices, so that other requests can run in between. It brings them
//! up to date, frees them if the queue has been deleted, or measures their depth. `admin::sweep` runs
//! the slices.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, OnceLock};

use crate::shard::keys::{QueueId, RingId};
use crate::shard::queue::LocalQueue;
use crate::shard::queue::depth::DepthScan;
use crate::types::ShardOp;
use queen_types::{MonoTime, limits};

/// The cost of visiting a ring, in the unit of [`limits::EXPIRE_STEP_MAX`].
pub(crate) const RING_VISIT_STEPS: usize = 32;

/// Messages that can be freed in bulk for the cost of one step.
pub(crate) const MESSAGES_PER_STEP: usize = 16;

#[derive(Debug)]
pub(crate) enum Pass {
    /// Brings every ring to at least this version, or frees it if the queue has been dropped.
    Update(u64),
    /// Measures the queue depth and reports it to the coordinating shard.
    Measure { scan: DepthScan, shard: u16, token: u64, cancel_at: Arc<OnceLock<MonoTime>> },
    /// Reports the result of the preceding passes to the shard that coordinates a command.
    Report { shard: u16, token: u64, is_reset: bool },
}

/// The pending passes of one queue, and the progress of the current one.
#[derive(Debug)]
pub(crate) struct Sweep {
    pub(crate) queue: QueueId,
    pub(crate) passes: VecDeque<Pass>,
    pub(crate) current: Option<Pass>,
    /// The last partition that `current` has visited.
    pub(crate) after: Option<Arc<str>>,
}

#[derive(Debug, Default)]
pub(crate) struct Sweeps {
    pub(crate) by_queue_generation: BTreeMap<u64, Sweep>,
    /// The generations of the queues that have a sweep, in round-robin order. Each turn is a slice.
    pub(crate) turns: VecDeque<u64>,
}

impl Sweeps {
    pub(crate) fn is_empty(&self) -> bool {
        self.turns.is_empty()
    }

    /// Postpones this shard's result of `op` if the queue has a sweep, and returns whether it did.
    pub(crate) fn defer(&mut self, generation: u64, op: &ShardOp, shard: u16, token: u64) -> bool {
        let Some(sweep) = self.by_queue_generation.get_mut(&generation) else {
            return false;
        };
        sweep.passes.push_back(match op {
            ShardOp::Depth { group, cancel_at } => Pass::Measure {
                scan: DepthScan::new(group.as_deref()),
                shard,
                token,
                cancel_at: Arc::clone(cancel_at),
            },
            _ => Pass::Report { shard, token, is_reset: matches!(op, ShardOp::Reset) },
        });
        true
    }

    pub(crate) fn get(&mut self, generation: u64) -> &mut Sweep {
        self.by_queue_generation.get_mut(&generation).expect("the queue has a sweep")
    }

    /// Returns the rings for the caller to update now. If there are too many, returns none and
    /// starts or extends a sweep.
    pub(crate) fn update(&mut self, queue: QueueId, local: &mut LocalQueue) -> Vec<RingId> {
        if fits_one_slice(local) {
            local.swept_version = local.version;
            return local.rings();
        }
        let generation = local.shared.generation();
        if !std::mem::replace(&mut local.is_sweeping, true) {
            self.turns.push_back(generation);
            let sweep = Sweep { queue, passes: VecDeque::new(), current: None, after: None };
            self.by_queue_generation.insert(generation, sweep);
        }
        let sweep = self.get(generation);
        match sweep.passes.back_mut() {
            Some(Pass::Update(version)) => *version = local.version,
            _ if local.version > local.swept_version => {
                sweep.passes.push_back(Pass::Update(local.version))
            }
            _ => {}
        }
        Vec::new()
    }
}

/// Whether all local rings of the queue can be visited in the current event.
fn fits_one_slice(local: &LocalQueue) -> bool {
    let rings = local.partitions.len();
    let steps = rings * (RING_VISIT_STEPS + local.groups.len())
        + local.shared.length() as usize / MESSAGES_PER_STEP;
    !local.is_sweeping && (rings <= 1 || steps <= limits::EXPIRE_STEP_MAX)
}
