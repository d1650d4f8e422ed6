//! Remembers which of the collected partitions had a reader.
//!
//! A full implicit queue drops old messages only from partitions that a reader has asked for and left.
//! A late reply often arrives after its partition was collected, and would otherwise stay for good.

use std::hash::BuildHasher;

use hashbrown::{DefaultHashBuilder, HashSet};

use crate::registry::{RegistryConfig, SharedQueue};

const GENERATION_NAMES_MIN: u64 = 1_000;
/// Two full generations of one kind take about 600 KB.
const GENERATION_NAMES_MAX: u64 = 28_000;
/// Between these, a generation has one name for this many bytes of the shard's share.
const BROKER_BYTES_PER_NAME: u64 = 1_024;

/// The most recent names, as hashes. A forgotten partition keeps its messages.
#[derive(Debug)]
pub(crate) struct LeftPartitions {
    hasher: DefaultHashBuilder,
    generation_names: usize,
    /// Partitions that had deliveries are far more common, and must not displace the others.
    served: Generations,
    unserved: Generations,
}

#[derive(Debug, Default)]
struct Generations {
    newer: HashSet<u64>,
    older: HashSet<u64>,
}

impl LeftPartitions {
    pub(crate) fn new(config: &RegistryConfig) -> LeftPartitions {
        let names = config.broker_bytes / u64::from(config.shards) / BROKER_BYTES_PER_NAME;
        LeftPartitions {
            hasher: DefaultHashBuilder::default(),
            generation_names: names.clamp(GENERATION_NAMES_MIN, GENERATION_NAMES_MAX) as usize,
            served: Generations::default(),
            unserved: Generations::default(),
        }
    }

    fn hash(&self, queue: &SharedQueue, partition: &str) -> u64 {
        self.hasher.hash_one((queue.tenant().id(), queue.name(), partition))
    }

    pub(crate) fn insert(&mut self, queue: &SharedQueue, partition: &str, had_deliveries: bool) {
        let hash = self.hash(queue, partition);
        let names = if had_deliveries { &mut self.served } else { &mut self.unserved };
        if names.newer.len() >= self.generation_names {
            names.older = std::mem::take(&mut names.newer);
        }
        names.newer.insert(hash);
    }

    pub(crate) fn contains(&self, queue: &SharedQueue, partition: &str) -> bool {
        let hash = self.hash(queue, partition);
        let kinds = [&self.served, &self.unserved];
        kinds.iter().any(|names| names.newer.contains(&hash) || names.older.contains(&hash))
    }
}
