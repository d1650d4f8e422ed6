//! A load generator that costs less per request than the servers, because it replays prebuilt bytes.
//!
//! `queen-generator replay` reads a plan from `replay.py`, and then a line `WARMUP_S DURATION_S` for each
//! turn. It prints "start" after the warm-up, and then operations per second and the share of the time
//! that it was busy.
//! `queen-generator fixed PORT REQUEST_BYTES` is the server with a fixed response.
//! Both panic on any failure, which ends the measurement.

mod calls;
mod connection;
mod fixed;
mod plan;
mod responses;
mod ring;

use std::os::fd::AsRawFd;
use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};

use crate::connection::Connection;
use crate::plan::Plan;
use crate::ring::{Completion, Ring, SOCKETS_MAX};

fn main() {
    let arguments = Vec::from_iter(std::env::args().skip(1));
    match Vec::from_iter(arguments.iter().map(String::as_str))[..] {
        ["replay"] => replay(),
        ["fixed", port, bytes] => {
            fixed::serve(port.parse().expect("a port"), bytes.parse().expect("a size"));
        }
        ["has-io-uring"] => std::process::exit(Ring::new().is_err().into()),
        _ => panic!("usage: replay | fixed PORT REQUEST_BYTES | has-io-uring"),
    }
}

fn replay() {
    let (plan, sockets) = Plan::read();
    let plan = &*Box::leak(Box::new(plan));
    let mut ring = Ring::new().expect("io_uring");
    // By descriptor.
    let mut connections = Vec::from_iter((0..SOCKETS_MAX).map(|_| None));
    for (socket, first_step) in sockets {
        let slot = &mut connections[socket.as_raw_fd() as usize];
        *slot = Some(Connection::start(plan, socket, first_step, &mut ring));
    }
    let mut completions = Vec::new();
    let mut run_for = |duration| {
        let started = Instant::now();
        let mut operations = 0;
        // A stalled host must not give a rate of zero.
        while started.elapsed() < duration || operations == 0 {
            assert!(started.elapsed() < duration + Duration::from_secs(60), "no response");
            ring.wait(&mut completions);
            for completion in completions.drain(..) {
                let Completion::Received(socket, input, bytes) = completion else {
                    panic!("a connection has failed, or the server has closed it");
                };
                let connection = connections[socket as usize].as_mut().expect("a connection");
                operations += connection.on_received(input, bytes, &mut ring);
            }
        }
        (operations as f64, started.elapsed().as_secs_f64())
    };
    let seconds = |text: &str| Duration::from_secs_f64(text.parse().expect("seconds"));
    for line in std::io::stdin().lines() {
        let line = line.expect("read a turn");
        let (warmup, duration) = line.split_once(' ').expect("two durations");
        run_for(seconds(warmup));
        println!("start");
        let cpu_before_s = cpu_s();
        let (operations, elapsed_s) = run_for(seconds(duration));
        println!("{} {}", operations / elapsed_s, (cpu_s() - cpu_before_s) / elapsed_s);
    }
}

fn cpu_s() -> f64 {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
}
