//! Tuning appended to `postgresql.conf` when a cluster is created. Operators may edit it
//! afterwards.

use std::fs::OpenOptions;
use std::io::Write;
use std::path::Path;

use super::data_dir::{DataDir, open_nofollow};
use super::error::EmbeddedError;

const BUFFERS_MIN_MB: u64 = 128;
const BUFFERS_MAX_MB: u64 = 512;

/// `shared_buffers` is total memory divided by this, within the limits above.
const MEMORY_DIVISOR: u64 = 8;

pub(super) fn append(dir: &DataDir, cluster: &Path) -> Result<(), EmbeddedError> {
    let path = cluster.join("postgresql.conf");
    let written = open_nofollow(OpenOptions::new().append(true), &path).and_then(|mut file| {
        file.write_all(render(buffers_mb(memory_bytes())).as_bytes())?;
        file.sync_all()
    });
    written.map_err(|err| dir.io_error("writing", &path, err))
}

fn memory_bytes() -> u64 {
    let system = rustix::system::sysinfo();
    // `totalram` is a C long, whose width depends on the platform.
    (system.totalram as u64).saturating_mul(u64::from(system.mem_unit))
}

fn buffers_mb(memory_bytes: u64) -> u64 {
    let share_mb = memory_bytes / MEMORY_DIVISOR / (1024 * 1024);
    share_mb.clamp(BUFFERS_MIN_MB, BUFFERS_MAX_MB)
}

fn render(buffers_mb: u64) -> String {
    format!(
        "
#------------------------------------------------------------------------------
# QUEEN: tuning for durable queues. The broker never overwrites your changes.
#------------------------------------------------------------------------------

# One eighth of RAM, up to {BUFFERS_MAX_MB} MB. A push reads only the tail of its partition, and
# larger values did not improve throughput.
shared_buffers = {buffers_mb}MB
# Once the buffers are full, pushes must evict dirty pages. With 5 million stored messages, large
# pushes ran at 60% of their initial rate with the default background writer, and 87% with this one.
bgwriter_delay = 10ms
bgwriter_lru_maxpages = 1000
bgwriter_lru_multiplier = 4
# Checkpoints flush all dirty pages and trigger full-page writes. The default of 1 GB lasts only
# seconds under large pushes. A higher value costs disk space and crash recovery time.
max_wal_size = 4GB
"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffers_scale_with_memory() {
        assert_eq!(buffers_mb(0), 128);
        assert_eq!(buffers_mb(2 << 30), 256);
        assert_eq!(buffers_mb(1 << 40), 512);
        assert!(memory_bytes() > 1 << 26);
    }
}
