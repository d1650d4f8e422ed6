//! Puts a broker under memory pressure, without any queue that a model would have to know.

use std::sync::Arc;

use queen_ephemeral::registry::QueueRegistry;

/// Takes more than three quarters of the overhead until it is dropped, which leaves room for pushes.
#[derive(Debug)]
pub(crate) struct OverheadShortage {
    registry: Arc<QueueRegistry>,
    bytes: i64,
}

impl OverheadShortage {
    pub(crate) fn start(registry: &Arc<QueueRegistry>) -> OverheadShortage {
        let limit = registry.config().broker_bytes.max(8 << 20) as i64;
        let bytes = limit / 16 * 13;
        registry.overhead().add_storage(bytes);
        OverheadShortage { registry: Arc::clone(registry), bytes }
    }
}

impl Drop for OverheadShortage {
    fn drop(&mut self) {
        self.registry.overhead().add_storage(-self.bytes);
    }
}
