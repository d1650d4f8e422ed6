//! Stops single threads of a broker.

use std::fs;

use nix::sys::ptrace;
use nix::sys::wait::{WaitPidFlag, waitpid};
use nix::unistd::Pid;

use super::Broker;

/// A stopped thread, which continues when this is dropped.
pub struct Hold(Pid);

impl Drop for Hold {
    fn drop(&mut self) {
        ptrace::detach(self.0, None).unwrap();
    }
}

impl Broker {
    /// Returns once the shard has stopped.
    pub fn hold_shard(&self, shard: u16) -> Hold {
        let thread = self.stop_thread(&format!("shard-{shard}"));
        waitpid(thread, Some(WaitPidFlag::__WALL)).unwrap();
        Hold(thread)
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
