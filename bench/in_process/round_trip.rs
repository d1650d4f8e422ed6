//! Measures inter-core round-trip latency between two pinned, busy-polling threads.

use std::hint::spin_loop;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Instant;

use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

use crate::operations::{endpoint_pair, receive_reply, send_request, serve_request};

/// Returns p50 and p99 in nanoseconds, or `None` if fewer than two CPUs are available.
pub(crate) fn round_trip_ns(trips: usize) -> Option<(f64, f64)> {
    let [requester_cpu, responder_cpu] = two_cpus()?;
    let [mut requester, mut responder] = endpoint_pair();
    let done = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            pin(responder_cpu);
            while !done.load(Ordering::Relaxed) {
                if !serve_request(&mut responder) {
                    spin_loop();
                }
            }
        });
        // Use another thread, so that the caller's CPU affinity is unchanged.
        let times = scope.spawn(|| {
            pin(requester_cpu);
            let mut times = Vec::with_capacity(trips);
            for request in 0..trips as u64 {
                let started = Instant::now();
                send_request(&mut requester, request);
                while receive_reply(&mut requester).is_none() {
                    spin_loop();
                }
                times.push(started.elapsed().as_nanos() as u64);
            }
            done.store(true, Ordering::Relaxed);
            times
        });
        let mut times = times.join().expect("requester thread");
        times.sort_unstable();
        let at = |quantile: f64| times[((times.len() - 1) as f64 * quantile) as usize] as f64;
        Some((at(0.5), at(0.99)))
    })
}

fn two_cpus() -> Option<[usize; 2]> {
    let mask = sched_getaffinity(None).ok()?;
    let mut usable = (0..CpuSet::MAX_CPU).filter(|&cpu| mask.is_set(cpu));
    Some([usable.next()?, usable.next()?])
}

fn pin(cpu: usize) {
    let mut mask = CpuSet::new();
    mask.set(cpu);
    sched_setaffinity(None, &mask).expect("CPU is in the affinity mask");
}
