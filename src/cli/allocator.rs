//! Adapts jemalloc, the allocator of the `queen` binary, to a small `QUEEN_MEMORY_BYTES`.
//!
//! By default, an arena keeps freed pages for up to 10 s, and other arenas cannot reuse them. Under
//! overload, these pages can push the broker over a small limit, and the kernel then kills it.

use tikv_jemalloc_ctl::{Access, AsName};

const LARGE_TOTAL_BYTES: u64 = 2 << 30;

/// With 0, large buffers would not be reused, and each would cost page faults.
const SMALL_TOTAL_DECAY_MS: isize = 100;

/// Shortens the decay if the total is small, unless `_RJEM_MALLOC_CONF` has set a lower value. Call
/// it before starting a thread: it sets only the first arena, and the default for new ones.
pub(super) fn fit_to(total_bytes: Option<u64>) {
    if total_bytes.is_some_and(|bytes| bytes < LARGE_TOTAL_BYTES) {
        for key in ["arena.0.dirty_decay_ms\0".name(), "arenas.dirty_decay_ms\0".name()] {
            let shorten = |decay_ms: isize| key.write(decay_ms.min(SMALL_TOTAL_DECAY_MS));
            key.read().and_then(shorten).expect("jemalloc has this setting");
        }
    }
}
