//! Adapts jemalloc, the allocator of the `queen` binary, to a small `QUEEN_MEMORY_BYTES`.
//!
//! Each arena keeps its freed pages for 10 s, and no other can reuse them. Under overload, they
//! can exceed what the budgets leave of a small total, and the kernel then kills the broker.

use tikv_jemalloc_ctl::{Access, AsName};

const LARGE_TOTAL_BYTES: u64 = 2 << 30;

/// With 0, large buffers would not be reused, and each would cost page faults.
const SMALL_TOTAL_DECAY_MS: isize = 100;

/// Makes a broker with a small total return freed pages sooner. Call it before starting a thread:
/// it sets only the first arena, and the default of those that do not exist yet.
pub(super) fn fit_to(total_bytes: Option<u64>) {
    if total_bytes.is_some_and(|bytes| bytes < LARGE_TOTAL_BYTES) {
        for key in ["arena.0.dirty_decay_ms\0".name(), "arenas.dirty_decay_ms\0".name()] {
            let shorten = |decay_ms: isize| key.write(decay_ms.min(SMALL_TOTAL_DECAY_MS));
            key.read().and_then(shorten).expect("jemalloc has this setting");
        }
    }
}
