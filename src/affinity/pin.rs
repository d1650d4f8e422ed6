//! The intended affinity mask of one thread.

use rustix::thread::{CpuSet, Pid, sched_getaffinity, sched_setaffinity};

#[derive(Clone, Copy, Debug)]
pub(crate) struct Pin {
    mask: CpuSet,
    /// Whether the last [`Self::restore`] failed.
    pub(crate) is_lost: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Change {
    Restored,
    Lost,
}

pub(crate) fn mask(cpus: &[usize]) -> CpuSet {
    let mut mask = CpuSet::new();
    cpus.iter().filter(|&&cpu| cpu < CpuSet::MAX_CPU).for_each(|&cpu| mask.set(cpu));
    mask
}

impl Pin {
    pub(crate) fn new(cpus: &[usize]) -> Pin {
        Pin { mask: mask(cpus), is_lost: false }
    }

    fn is_applied(&self, thread: Pid) -> bool {
        sched_getaffinity(Some(thread)) == Ok(self.mask)
    }

    /// Returns whether `thread` now has the mask. The system call succeeds even if the cpuset allows
    /// only some of the CPUs.
    pub(crate) fn apply(&self, thread: Pid) -> bool {
        sched_setaffinity(Some(thread), &self.mask).is_ok() && self.is_applied(thread)
    }

    /// Applies the mask unless `thread` has it, and returns the change since the previous call.
    pub(crate) fn restore(&mut self, thread: Pid) -> Option<Change> {
        let was_lost = self.is_lost;
        let is_intact = self.is_applied(thread);
        self.is_lost = !is_intact && !self.apply(thread);
        if self.is_lost {
            return (!was_lost).then_some(Change::Lost);
        }
        // Since Linux 6.2, a lost mask returns by itself once the cpuset allows it.
        (was_lost || !is_intact).then_some(Change::Restored)
    }
}

#[cfg(test)]
mod tests {
    use rustix::thread::gettid;

    use super::*;
    use crate::usable_cpus;

    #[test]
    fn missing_cpu_is_reported_once() {
        let usable = usable_cpus().unwrap();
        let missing = vec![CpuSet::MAX_CPU - 1];
        for cpus in [[&usable[..], &missing[..]].concat(), missing] {
            let mut pin = Pin::new(&cpus);
            assert_eq!(pin.restore(gettid()), Some(Change::Lost));
            assert_eq!(pin.restore(gettid()), None);
            assert!(pin.is_lost);
            assert_eq!(usable_cpus().unwrap(), usable);
        }
    }

    #[test]
    fn mask_that_returns_by_itself_is_reported_once() {
        let mut pin = Pin { is_lost: true, ..Pin::new(&usable_cpus().unwrap()) };
        assert_eq!(pin.restore(gettid()), Some(Change::Restored));
        assert_eq!(pin.restore(gettid()), None);
        assert!(!pin.is_lost);
    }
}
