//! The machine that a configuration is loaded for.

use std::path::Path;

use super::CgroupLimits;
use super::topology::{ReadFile, Topology, parse_cpu_list, union};

/// Properties of the machine that affect defaults.
#[derive(Clone, Copy)]
pub struct Host<'a> {
    /// The process's affinity mask: non-empty and ascending.
    pub usable_cpus: &'a [usize],
    /// Returns the online CPUs of the cgroup's cpuset, to which a thread can extend that mask.
    pub cpuset: &'a dyn Fn() -> Vec<usize>,
    pub cgroup: CgroupLimits,
    /// The source of the CPU topology.
    pub read_file: ReadFile<'a>,
    /// Reports whether PostgreSQL is installed, or fails if the given directory lacks its binaries.
    /// Called only if embedded PostgreSQL would be used.
    pub has_postgres: &'a dyn Fn(Option<&Path>) -> Result<bool, String>,
}

impl Default for Host<'_> {
    /// A machine with one CPU and no PostgreSQL.
    fn default() -> Self {
        Host {
            cgroup: CgroupLimits::default(),
            usable_cpus: &[0],
            cpuset: &Vec::new,
            read_file: &|_| None,
            has_postgres: &|_| Ok(false),
        }
    }
}

impl Host<'_> {
    pub(super) fn topology(&self) -> Topology {
        Topology::read(self.usable_cpus, self.read_file)
    }

    /// The CPUs to which a thread can be pinned, ascending.
    pub(super) fn allowed_cpus(&self) -> Vec<usize> {
        union(self.usable_cpus, &(self.cpuset)())
    }

    /// Reads a list such as `online` or `isolated` from `/sys/devices/system/cpu`.
    pub(super) fn cpus_that_are(&self, state: &str) -> Vec<usize> {
        let text = (self.read_file)(&format!("/sys/devices/system/cpu/{state}"));
        text.and_then(|text| parse_cpu_list(&text)).unwrap_or_default()
    }

    /// The CPU quota, if it is below the number of usable CPUs. Those CPUs are then shared with
    /// other processes, and busy polling would use up the quota.
    pub(super) fn cpu_quota(&self) -> Option<usize> {
        self.cgroup.cpus.filter(|&cpus| cpus < self.usable_cpus.len())
    }
}
