//! The default of `max_wal_size`, which follows the free disk space.
//!
//! Checkpoints flush all dirty pages and trigger full-page writes. PostgreSQL's 1 GB lasts only
//! seconds under large pushes. A higher value costs disk space and crash recovery time.

use super::VolumeSpace;

const MIN_MB: u64 = 32;
const MAX_MB: u64 = 4_096;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct WalSize {
    mb: u64,
}

impl WalSize {
    /// Takes only an eighth of the free space, because a burst can exceed it a few times over.
    pub(super) fn for_space(space: VolumeSpace) -> WalSize {
        WalSize { mb: ((space.free_bytes >> 20) / 8).clamp(MIN_MB, MAX_MB) }
    }

    /// The free space changes constantly, and each new value costs an `fsync` and a reload. A small
    /// change is therefore applied only if it reaches a limit.
    pub(super) fn should_replace(self, current: WalSize) -> bool {
        let tolerance_mb = if matches!(self.mb, MIN_MB | MAX_MB) { 0 } else { current.mb / 10 };
        self.mb.abs_diff(current.mb) > tolerance_mb
    }

    pub(super) fn render(self) -> String {
        format!("max_wal_size = {}MB\n", self.mb)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn follows_the_free_space_within_limits() {
        for (free_mb, mb) in [(0, 32), (250, 32), (4_000, 500), (1_000_000, 4_096)] {
            let space = VolumeSpace { size_bytes: u64::MAX, free_bytes: free_mb << 20 };
            assert_eq!(WalSize::for_space(space), WalSize { mb });
        }
    }

    #[test]
    fn small_changes_are_ignored_unless_they_reach_a_limit() {
        let changes = |(from, to)| WalSize { mb: to }.should_replace(WalSize { mb: from });
        assert_eq!([(500, 551), (500, 449), (33, 32), (4_095, 4_096)].map(changes), [true; 4]);
        assert_eq!([(500, 550), (500, 450), (32, 33), (4_096, 4_096)].map(changes), [false; 4]);
    }
}
