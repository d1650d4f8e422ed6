//! CPU affinity for the generator and the servers it starts.

use std::io;

use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

use crate::LoadError;

/// Returns this thread's allowed CPUs in ascending order, or an empty list if the query fails.
pub fn usable_cpus() -> Vec<usize> {
    let Ok(mask) = sched_getaffinity(None) else {
        return Vec::new();
    };
    (0..CpuSet::MAX_CPU).filter(|&cpu| mask.is_set(cpu)).collect()
}

/// Pins the current thread. New threads and child processes inherit the affinity.
pub fn pin(cpus: &[usize]) -> Result<(), LoadError> {
    let mut mask = CpuSet::new();
    for &cpu in cpus {
        if cpu >= CpuSet::MAX_CPU {
            return Err(LoadError::Cpu(cpu));
        }
        mask.set(cpu);
    }
    let to_error = |error: rustix::io::Errno| match *cpus {
        [cpu] => LoadError::Cpu(cpu),
        _ => io::Error::from(error).into(),
    };
    sched_setaffinity(None, &mask).map_err(to_error)
}

/// Runs `start` pinned to `cpus`, so that its children inherit them, then pins the current thread
/// to `return_cpu`.
pub fn start_on<T>(
    cpus: &[usize],
    return_cpu: usize,
    start: impl FnOnce() -> Result<T, LoadError>,
) -> Result<T, LoadError> {
    pin(cpus)?;
    let started = start();
    pin(&[return_cpu])?;
    started
}
