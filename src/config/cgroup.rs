//! Reads the CPU and memory limits of the process's control group (version 1 or 2), on which
//! several defaults depend.

use std::fs;
use std::path::Path;

/// The tightest limits of the control group and its ancestors.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CgroupLimits {
    /// The CPU quota, rounded down to whole CPUs. It may be 0.
    pub cpus: Option<usize>,
    pub memory_bytes: Option<u64>,
}

impl CgroupLimits {
    /// A limit that cannot be read counts as absent.
    pub fn detect() -> CgroupLimits {
        CgroupLimits::read(|path| fs::read_to_string(path).ok())
    }

    fn read(read_file: impl Fn(&Path) -> Option<String>) -> CgroupLimits {
        let mut cpus = Vec::new();
        let mut memory = Vec::new();
        for line in read_file("/proc/self/cgroup".as_ref()).unwrap_or_default().lines() {
            let [_, controllers, group] = Vec::from_iter(line.splitn(3, ':'))[..] else {
                continue;
            };
            // A container may have its group mounted at the root, which is the last ancestor.
            for group in Path::new(group.trim_start_matches('/')).ancestors() {
                let dir = Path::new("/sys/fs/cgroup").join(controllers).join(group);
                let number = |file: &str, index| -> Option<u64> {
                    read_file(&dir.join(file))?.split_whitespace().nth(index)?.parse().ok()
                };
                let quota = number("cpu.max", 0).zip(number("cpu.max", 1));
                let quota =
                    quota.or(number("cpu.cfs_quota_us", 0).zip(number("cpu.cfs_period_us", 0)));
                cpus.extend(quota.and_then(|(quota, period)| quota.checked_div(period)));
                memory.extend(
                    ["memory.max", "memory.high", "memory.limit_in_bytes"]
                        .iter()
                        .filter_map(|file| number(file, 0)),
                );
            }
        }
        CgroupLimits {
            cpus: cpus.into_iter().min().map(|cpus| cpus as usize),
            memory_bytes: memory.into_iter().min(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Config, Host};

    fn read(groups: &str, files: &[(&str, &str)]) -> (Option<usize>, Option<u64>) {
        let limits = CgroupLimits::read(|path| match path.strip_prefix("/sys/fs/cgroup") {
            Ok(path) => files
                .iter()
                .find(|(name, _)| path == Path::new(name))
                .map(|(_, text)| format!("{text}\n")),
            Err(_) => Some(groups.to_owned()),
        });
        (limits.cpus, limits.memory_bytes)
    }

    #[test]
    fn reads_the_tightest_limits() {
        let version_2 = [
            ("a/b/cpu.max", "max 100000"),
            ("a/cpu.max", "250000 100000"),
            ("a/b/memory.max", "900"),
            ("a/memory.max", "700"),
            ("memory.max", "max"),
        ];
        assert_eq!(read("0::/a/b\n", &version_2), (Some(2), Some(700)));
        assert_eq!(read("0::/\n", &version_2), (None, None));
        let version_1 = [
            ("cpu,cpuacct/cpu.cfs_quota_us", "50000"),
            ("cpu,cpuacct/cpu.cfs_period_us", "100000"),
            ("memory/memory.limit_in_bytes", "500"),
        ];
        assert_eq!(
            read("4:memory:/docker/1\n2:cpu,cpuacct:/docker/1\n", &version_1),
            (Some(0), Some(500))
        );
    }

    fn load(cpus: usize, flags: &[&str]) -> Config {
        let host = Host {
            usable_cpus: &Vec::from_iter(0..16),
            cgroup: CgroupLimits { cpus: Some(cpus), memory_bytes: None },
            ..Host::default()
        };
        Config::load(["queen"].iter().chain(flags), |_| None, &host).unwrap()
    }

    #[test]
    fn cpu_defaults_follow_the_quota() {
        for (cpus, flags, (shards, pin, limit_us)) in [
            (16, &[][..], (12, Some(4), 200)),
            (4, &[], (3, None, 0)),
            (0, &[], (1, None, 0)),
            (2, &["--pin=5"], (1, Some(5), 0)),
            (2, &["--shards=4", "--spin-us=9"], (4, None, 9)),
        ] {
            let server = load(cpus, flags).server;
            assert_eq!(
                (server.shards, server.pins[0], server.spin),
                (shards, pin, crate::Spin::Adaptive { limit_us }),
                "{cpus} {flags:?}"
            );
        }
    }
}
