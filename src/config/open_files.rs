//! Raises `RLIMIT_NOFILE` and fits the connection limit within it. The entry point calls this
//! between loading the configuration and starting the broker.

use super::Config;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Descriptors reserved for standard streams, signals and connections that are being rejected.
const RESERVED_FILES: u64 = 112;
/// For a shard's listener, I/O driver and notifiers.
const SHARD_FILES: u64 = 16;

/// Tries to raise the soft open-file limit to the hard limit. Returns the resulting soft limit, or
/// `u64::MAX` if unlimited.
pub fn raise_open_files_limit() -> u64 {
    let limit = getrlimit(Resource::Nofile);
    if limit.current != limit.maximum {
        let raised = Rlimit { current: limit.maximum, maximum: limit.maximum };
        // Containers may forbid this; the effective limit is read back below.
        let _ = setrlimit(Resource::Nofile, raised);
    }
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

impl Config {
    /// Lowers `max_connections`, with a warning, if it needs more than `open_files` descriptors.
    pub fn fit_open_files(&mut self, open_files: u64) {
        let requested = self.server.max_connections;
        let allowed = connections_allowed(requested, open_files, self.server.shards);
        if allowed < requested {
            self.server.max_connections = allowed;
            self.warnings.push(format!(
                "QUEEN_MAX_CONNECTIONS ({requested}) is lowered to {allowed} because the open-file \
                 limit is {open_files}; raise it with `ulimit -n` or LimitNOFILE"
            ));
        }
    }
}

fn connections_allowed(requested: usize, open_files: u64, shards: u16) -> usize {
    assert!(requested > 0);
    let available =
        open_files.saturating_sub(RESERVED_FILES + SHARD_FILES * u64::from(shards)).max(1);
    requested.min(usize::try_from(available).unwrap_or(usize::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserves_descriptors() {
        assert_eq!(connections_allowed(65_536, 1_024, 1), 896);
        assert_eq!(connections_allowed(65_536, 1_024, 32), 400);
        assert_eq!(connections_allowed(500, 1_024, 1), 500);
        assert_eq!(connections_allowed(500, 10, 1), 1);
        assert_eq!(connections_allowed(65_536, u64::MAX, 1), 65_536);
        let mut config = crate::load::tests::load_on(&crate::Host::default(), &[], &[]).unwrap();
        config.server.shards = 1;
        config.fit_open_files(100_000);
        assert!(config.warnings.is_empty());
        config.fit_open_files(1_024);
        assert_eq!(config.server.max_connections, 896);
        assert_eq!(config.warnings.len(), 1);
    }

    #[test]
    fn raises_soft_limit() {
        let raised = raise_open_files_limit();
        let limit = getrlimit(Resource::Nofile);
        assert_eq!(raised, limit.current.unwrap_or(u64::MAX));
        assert!(raised > 0);
    }
}
