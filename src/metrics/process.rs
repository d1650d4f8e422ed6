//! Memory and CPU usage, read from /proc.

use std::fs;
use std::time::Duration;

/// `USER_HZ`, which is fixed by the Linux ABI. Querying it through rustix crashes under valgrind.
const TICKS_PER_S: f64 = 100.0;

/// Resource usage of this process. Values that cannot be read are 0.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct ProcessStats {
    pub resident_bytes: u64,
    pub cpu_user_s: f64,
    pub cpu_system_s: f64,
}

impl ProcessStats {
    /// Reads `/proc/self/stat` and `/proc/self/status`; see proc(5).
    pub fn read() -> ProcessStats {
        let stat = fs::read_to_string("/proc/self/stat").unwrap_or_default();
        let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
        ProcessStats::parse(&stat, &status)
    }

    fn parse(stat: &str, status: &str) -> ProcessStats {
        let resident_kib = status.split_once("VmRSS:").map_or(0, |(_, rest)| parse_field(rest, 0));
        // The parenthesised command name may itself contain spaces and parentheses.
        let after_name = stat.rsplit_once(") ").map_or("", |(_, rest)| rest);
        let seconds = |field: usize| {
            let ticks: u64 = parse_field(after_name, field);
            ticks as f64 / TICKS_PER_S
        };
        ProcessStats {
            resident_bytes: resident_kib * 1024,
            cpu_user_s: seconds(11),
            cpu_system_s: seconds(12),
        }
    }
}

/// Returns the CPU time of one of this process's threads, or zero if its `schedstat` is unreadable.
pub(super) fn thread_cpu_time(thread: u64) -> Duration {
    let schedstat = fs::read_to_string(format!("/proc/self/task/{thread}/schedstat"));
    Duration::from_nanos(parse_field(&schedstat.unwrap_or_default(), 0))
}

fn parse_field(text: &str, field: usize) -> u64 {
    text.split_ascii_whitespace().nth(field).and_then(|word| word.parse().ok()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stat_parser_skips_command_name() {
        let stat = "7 (a b) c) S 1 2 3 4 5 6 7 8 9 10 250 50 0 0";
        let stats = ProcessStats::parse(stat, "VmHWM: 200 kB\nVmRSS: 100 kB");
        assert_eq!(stats.cpu_user_s, 2.5);
        assert_eq!(stats.cpu_system_s, 0.5);
        assert_eq!(stats.resident_bytes, 25 * 4096);
    }

    #[test]
    fn unknown_thread_has_zero_cpu_time() {
        assert_eq!(thread_cpu_time(0), Duration::ZERO);
    }

    #[test]
    fn this_process_uses_memory() {
        assert!(ProcessStats::read().resident_bytes > 0);
    }

    #[test]
    fn unparsable_values_are_zero() {
        assert_eq!(ProcessStats::parse("", "x"), ProcessStats::default());
    }
}
