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

use std::time::{Duration, Instant};

use rustix::buffer::spare_capacity;
use rustix::event::epoll;
use rustix::time::{ClockId, Timespec, clock_gettime};

use crate::connection::Connection;
use crate::plan::Plan;

fn main() {
    let arguments = Vec::from_iter(std::env::args().skip(1));
    match Vec::from_iter(arguments.iter().map(String::as_str))[..] {
        ["replay"] => replay(),
        ["fixed", port, bytes] => {
            fixed::serve(port.parse().expect("a port"), bytes.parse().expect("a size"));
        }
        ["has-io-uring"] => println!("{}", fixed::new_ring().is_ok()),
        _ => panic!("usage: replay | fixed PORT REQUEST_BYTES | has-io-uring"),
    }
}

fn replay() {
    let (plan, sockets) = Plan::read();
    let poll = epoll::create(epoll::CreateFlags::empty()).expect("create epoll");
    let mut connections = Vec::new();
    for (index, (socket, first_step)) in sockets.into_iter().enumerate() {
        let data = epoll::EventData::new_u64(index as u64);
        epoll::add(&poll, &socket, data, epoll::EventFlags::IN).expect("register a socket");
        connections.push(Connection::start(&plan, socket, first_step));
    }
    let mut events = Vec::with_capacity(256);
    let mut run_for = |duration| {
        let timeout = Timespec { tv_sec: 0, tv_nsec: 50_000_000 };
        let started = Instant::now();
        let mut operations = 0;
        // A stalled host must not give a rate of zero.
        while started.elapsed() < duration || operations == 0 {
            assert!(started.elapsed() < duration + Duration::from_secs(60), "no response");
            epoll::wait(&poll, spare_capacity(&mut events), Some(&timeout)).expect("wait");
            for event in events.drain(..) {
                operations += connections[event.data.u64() as usize].receive();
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
