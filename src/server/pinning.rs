//! Reads and sets the CPU affinity of threads.

use std::io;
use std::thread::{self, JoinHandle};

use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

/// Returns the CPUs in the calling thread's affinity mask, in ascending order. Threads inherit the
/// mask, so call this before pinning.
///
/// # Errors
/// `sched_getaffinity` fails, typically because the machine has more CPUs than a [`CpuSet`] can
/// represent.
pub fn usable_cpus() -> io::Result<Vec<usize>> {
    let mask = sched_getaffinity(None)?;
    let cpus: Vec<usize> = (0..CpuSet::MAX_CPU).filter(|&cpu| mask.is_set(cpu)).collect();
    assert!(!cpus.is_empty(), "empty affinity mask");
    Ok(cpus)
}

/// Returns the online CPUs of the cgroup's cpuset, or none if affinity cannot be changed.
///
/// The kernel reduces a requested mask to those CPUs, so a temporary thread requests all of them.
pub fn cpuset() -> Vec<usize> {
    let probe = thread::Builder::new().spawn(|| {
        pin_current_thread(&Vec::from_iter(0..CpuSet::MAX_CPU))?;
        usable_cpus()
    });
    probe.and_then(|probe| probe.join().expect("a panic aborts the process")).unwrap_or_default()
}

/// Restricts the calling thread to `cpus`. Threads and processes that it spawns inherit this.
///
/// # Errors
/// None of the CPUs is available, or `sched_setaffinity` is not permitted.
pub(crate) fn pin_current_thread(cpus: &[usize]) -> io::Result<()> {
    let mut mask = CpuSet::new();
    for &cpu in cpus {
        if cpu >= CpuSet::MAX_CPU {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        mask.set(cpu);
    }
    Ok(sched_setaffinity(None, &mask)?)
}

/// Like [`pin_current_thread`], but only logs a failure. Does nothing if `cpus` is empty.
pub(crate) fn pin_or_warn(cpus: &[usize], thread: &str) {
    if !cpus.is_empty()
        && let Err(err) = pin_current_thread(cpus)
    {
        tracing::warn!("failed to pin the {thread} thread: {err}");
    }
}

/// Spawns a thread that calls [`pin_or_warn`] before `run`.
pub(crate) fn spawn_pinned(
    name: &str,
    cpus: &[usize],
    run: impl FnOnce() + Send + 'static,
) -> io::Result<JoinHandle<()>> {
    let name = name.to_owned();
    let cpus = cpus.to_vec();
    thread::Builder::new().name(name.clone()).spawn(move || {
        pin_or_warn(&cpus, &name);
        run();
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pinning_affects_only_the_calling_thread() {
        let usable = usable_cpus().unwrap();
        for &cpu in &usable {
            let pinned = thread::spawn(move || {
                pin_current_thread(&[cpu]).unwrap();
                usable_cpus().unwrap()
            });
            assert_eq!(pinned.join().unwrap(), [cpu]);
        }
        assert_eq!(usable_cpus().unwrap(), usable);
    }

    #[test]
    fn rejects_nonexistent_cpu() {
        let before = usable_cpus().unwrap();
        assert!(pin_current_thread(&[CpuSet::MAX_CPU]).is_err());
        assert!(pin_current_thread(&[usize::MAX]).is_err());
        assert_eq!(usable_cpus().unwrap(), before);
    }
}
