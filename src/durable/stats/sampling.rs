//! The fields of a response that say how old and how complete its sample is.

use schemars::JsonSchema;
use serde::Serialize;

use crate::query::samples::QueueSample;

/// Present if the figures come from a sample, because the queue or the listing has many partitions.
#[derive(Clone, Copy, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Sampling {
    /// Whole seconds since the sample was started.
    pub(super) stats_age: u64,
    /// Whether some partitions have yet to be counted, so that the figures are too low.
    pub(super) partial: bool,
}

impl Sampling {
    pub(super) fn of(sample: &QueueSample) -> Sampling {
        Sampling { stats_age: sample.started.elapsed().as_secs(), partial: !sample.is_complete }
    }
}
