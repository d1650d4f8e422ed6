//! Delays or fails the system calls of a broker, with `strace`.

use std::fs;

use rustix::process::Signal;

use super::data_dir::signal;
use super::{Broker, BrokerBuilder};

impl BrokerBuilder {
    /// Applies a `fault` such as `error=EINVAL` to every call of `syscall`. The broker's output shows
    /// each call when it begins.
    pub fn with_syscall_fault(self, syscall: &str, fault: &str) -> BrokerBuilder {
        let trace = format!("--trace={syscall}");
        let inject = format!("--inject={syscall}:{fault}");
        // With `-D`, the broker remains the child of the test.
        self.wrapped_in(&["strace", "-D", "-f", "-qq", &trace, &inject])
    }
}

impl Broker {
    /// Ends the fault of [`BrokerBuilder::with_syscall_fault`]. A delayed call then proceeds.
    pub fn end_syscall_fault(&self) {
        let status = fs::read_to_string(format!("/proc/{}/status", self.pid())).unwrap();
        let tracer = status.lines().find_map(|line| line.strip_prefix("TracerPid:")).unwrap();
        let tracer = tracer.trim().parse().unwrap();
        assert_ne!(tracer, 0, "strace is not attached");
        signal(tracer, Signal::KILL);
    }
}
