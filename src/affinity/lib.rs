//! Pins threads to CPUs, and keeps them pinned.
//!
//! An affinity mask can change without notice. Before Linux 6.2, any change of the cgroup's cpuset
//! resets the masks of all its threads, even just enabling the controller, as systemd and the
//! kubelet do. Each pin is therefore recorded, for [`restore_pins`] to apply it again.

mod pin;

use std::collections::{BTreeSet, HashMap};
use std::io;
use std::sync::{LazyLock, Mutex, MutexGuard};
use std::thread::{self, JoinHandle};

use rustix::thread::{CpuSet, Pid, gettid, sched_getaffinity, sched_setaffinity};

use pin::{Change, Pin};

/// The name and pin of each pinned thread of the process.
fn pins() -> MutexGuard<'static, HashMap<Pid, (String, Pin)>> {
    static PINS: LazyLock<Mutex<HashMap<Pid, (String, Pin)>>> = LazyLock::new(Mutex::default);
    PINS.lock().expect("a panic aborts the process")
}

/// Removes the pin of a thread before it exits, because another process may then get its id.
struct RemoveOnExit;

impl Drop for RemoveOnExit {
    fn drop(&mut self) {
        pins().remove(&gettid());
    }
}

thread_local! {
    static REMOVE_ON_EXIT: RemoveOnExit = const { RemoveOnExit };
}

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
        sched_setaffinity(None, &pin::mask(&Vec::from_iter(0..CpuSet::MAX_CPU)))?;
        usable_cpus()
    });
    probe.and_then(|probe| probe.join().expect("a panic aborts the process")).unwrap_or_default()
}

/// Restricts the calling thread to `cpus`, unless that is empty. [`restore_pins`] reports a failure.
///
/// Threads and processes that it spawns inherit the mask, but only those of [`spawn_with_same_pin`]
/// have it restored.
pub fn pin_current_thread(cpus: &[usize]) {
    if !cpus.is_empty() {
        register(Pin::new(cpus));
    }
}

fn register(pin: Pin) {
    pin.apply(gettid());
    // The first access schedules the destructor.
    REMOVE_ON_EXIT.with(|_| ());
    let name = thread::current().name().unwrap_or_default().to_owned();
    pins().insert(gettid(), (name, pin));
}

/// Spawns a thread that calls [`pin_current_thread`] before `run`.
pub fn spawn_pinned(
    name: &str,
    cpus: &[usize],
    run: impl FnOnce() + Send + 'static,
) -> io::Result<JoinHandle<()>> {
    let cpus = cpus.to_vec();
    thread::Builder::new().name(name.into()).spawn(move || {
        pin_current_thread(&cpus);
        run();
    })
}

/// Spawns a thread with the pin of the calling thread, if that has one.
pub fn spawn_with_same_pin(
    name: &str,
    run: impl FnOnce() + Send + 'static,
) -> io::Result<JoinHandle<()>> {
    let pin = pins().get(&gettid()).map(|&(_, pin)| pin);
    thread::Builder::new().name(name.into()).spawn(move || {
        if let Some(pin) = pin {
            register(pin);
        }
        run();
    })
}

/// Pins each thread again whose mask has changed, and returns the number for which that fails.
/// Logs only changes. An intact pin costs one system call, which does not wake its thread.
pub fn restore_pins() -> usize {
    let mut pins = pins();
    let mut restored = BTreeSet::new();
    let mut lost = BTreeSet::new();
    for (&thread, (name, pin)) in pins.iter_mut() {
        let names = match pin.restore(thread) {
            Some(Change::Restored) => &mut restored,
            Some(Change::Lost) => &mut lost,
            None => continue,
        };
        names.insert(name.clone());
    }
    if !restored.is_empty() {
        tracing::info!(threads = ?restored, "threads are pinned again after a change of their CPU affinity");
    }
    if !lost.is_empty() {
        tracing::warn!(threads = ?lost, "cannot pin threads to their CPUs, will retry; extend the cgroup's cpuset, or change QUEEN_PIN");
    }
    pins.values().filter(|(_, pin)| pin.is_lost).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pinning_affects_only_the_calling_thread() {
        let usable = usable_cpus().unwrap();
        for &cpu in &usable {
            let check = move || assert_eq!(usable_cpus().unwrap(), [cpu]);
            spawn_pinned("pinned", &[cpu], check).unwrap().join().unwrap();
        }
        assert_eq!(usable_cpus().unwrap(), usable);
    }

    #[test]
    fn lost_pins_are_counted_until_their_threads_exit() {
        let parent = spawn_pinned("parent", &[CpuSet::MAX_CPU], || {
            let child = spawn_with_same_pin("child", || assert_eq!(restore_pins(), 2));
            child.unwrap().join().unwrap();
            assert_eq!(restore_pins(), 1);
        });
        parent.unwrap().join().unwrap();
        assert_eq!(restore_pins(), 0);
    }
}
