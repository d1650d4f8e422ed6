//! Stops single threads of a broker.

use std::fs;

use nix::libc;
use nix::sys::ptrace;
use nix::sys::wait::{WaitPidFlag, waitpid};
use nix::unistd::Pid;

use super::Broker;
use crate::poll::eventually;

/// The system calls in which an event loop waits.
const EVENT_WAITS: &[libc::c_long] = &[
    libc::SYS_io_uring_enter,
    libc::SYS_epoll_pwait,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_epoll_wait,
];

/// A stopped thread, which continues when this is dropped.
pub struct Hold(Pid);

impl Hold {
    fn waits_for_events(&self) -> bool {
        let state = fs::read_to_string(format!("/proc/{}/syscall", self.0)).unwrap();
        EVENT_WAITS.contains(&state.split(' ').next().unwrap().parse().unwrap())
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        ptrace::detach(self.0, None).unwrap();
    }
}

impl Broker {
    /// Returns once the shard has stopped between two turns. Within a turn it could hold a lock, or owe
    /// another shard its wake-up, and so stop that one too.
    pub fn hold_shard(&self, shard: u16) -> Hold {
        let mut hold = None;
        eventually("the shard waits for events", || {
            let thread = self.stop_thread(&format!("shard-{shard}"));
            waitpid(thread, Some(WaitPidFlag::__WALL)).unwrap();
            hold = Some(Hold(thread)).filter(Hold::waits_for_events);
            hold.is_some()
        });
        hold.unwrap()
    }

    /// Stops the broker's thread with this name, until the test's thread detaches from it.
    pub fn stop_thread(&self, name: &str) -> Pid {
        let tasks = fs::read_dir(format!("/proc/{}/task", self.pid())).unwrap().flatten();
        let mut tasks =
            tasks.map(|task| (fs::read_to_string(task.path().join("comm")), task.file_name()));
        let (_, id) =
            tasks.find(|(comm, _)| comm.as_ref().is_ok_and(|it| it.trim() == name)).expect(name);
        let thread = Pid::from_raw(id.to_str().unwrap().parse().unwrap());
        ptrace::seize(thread, ptrace::Options::empty()).unwrap();
        ptrace::interrupt(thread).unwrap();
        thread
    }
}
